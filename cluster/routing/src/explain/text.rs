//! Turns a request record into the text that `skein explain` prints.

use skein_model::NodeLabel;
use skein_model::code::ErrorCode;
use skein_model::udp::FLOW_METHOD;
use skein_model::wire::RefuseReason;

use super::{
    Awaited, CacheEvent, Cached, DecisionRecord, Failed, FailedAttempts, MachineVerdict, RecordedStep,
    Relayed, ReplayFallback, RequestOutcome, RequestRecord, Verdict,
};
use crate::balance::{PassedOver, PickReason};
use crate::replay::Form;
use crate::retry::Failure;

/// The age of data up to which the age is not shown, in milliseconds.
const FRESH_MS: u32 = 1_000;

/// A shorter wait for a link is not shown.
const NOTABLE_LINK_WAIT_US: u32 = 50_000;

/// The text of a record: a heading, the numbered steps, and the outcome. `begun` is the time at which the
/// request's head arrived, as text.
pub fn lines(record: &RequestRecord, begun: &str) -> Vec<String> {
    let RequestRecord { request_id, method, path, steps, .. } = record;
    let region = request_id.region;
    let app = record.app.as_ref().map(|app| format!(" for the app {app}")).unwrap_or_default();
    let edge = record.edge.as_ref().map(|edge| format!(" {edge}")).unwrap_or_default();
    let trace = record.trace_id.map(|id| format!(", trace {id}")).unwrap_or_default();
    let mut lines = vec![
        match &**method {
            FLOW_METHOD => format!("flow {request_id}: {method} {path}{app}"),
            _ => format!("request {request_id}: {method} {path}{app}"),
        },
        format!("at the edge{edge} ({region}), {begun}{trace}"),
    ];
    let mut number = 0;
    let mut numbered = |text: String| {
        number += 1;
        format!("{number:>3}. {text}")
    };
    for step in steps {
        let (first, more) = step_text(step);
        lines.push(numbered(first));
        lines.extend(more.into_iter().map(|line| format!("     {line}")));
    }
    if record.steps_left_out > 0 {
        lines.push(format!("     … {} more steps", record.steps_left_out));
    }
    let outcome = if *method == FLOW_METHOD { flow_text(&record.ended) } else { outcome_text(&record.ended) };
    lines.push(numbered(outcome));
    if record.ended.link_wait_us >= NOTABLE_LINK_WAIT_US {
        let waited = time(record.ended.link_wait_us.into());
        lines.push(format!(
            "     {waited} of this went into waiting for the link to its node; see `skein node check`"
        ));
    }
    lines.extend(
        record.causes.iter().map(|cause| format!("cause: {} (trace {})", cause.text, cause.to.trace_id)),
    );
    lines
}

/// The text of a step: its first line, and the lines below it.
fn step_text(step: &RecordedStep) -> (String, Vec<String>) {
    match step {
        RecordedStep::Decided(decided) => decision_text(decided),
        RecordedStep::Failed(failed) => (failure_text(failed), Vec::new()),
        RecordedStep::Relayed(relayed) => {
            let Relayed { machine, via, via_name, .. } = relayed;
            let via = NodeLabel::new(*via, via_name.as_ref());
            (format!("to {machine} through {via}: the edge can't reach its node"), Vec::new())
        }
        RecordedStep::Queued(queued) => {
            let took = time(queued.took_us.into());
            let end = if queued.turn { "" } else { ", and gave up at the time limit" };
            let more =
                queued.failed_attempts.map(|FailedAttempts { times, machine, failure, is_reserved }| {
                    let plural = if times == 1 { "" } else { "s" };
                    format!(
                        "{times} attempt{plural} meanwhile, the last at {machine}: {}",
                        failure_reason(failure, is_reserved)
                    )
                });
            let text = format!("waited {took} for {}{end}", awaited_text(queued.start));
            (text, more.into_iter().collect())
        }
        RecordedStep::Replayed(replayed) => {
            let machine = replayed.machine;
            let region = replayed.region;
            let text = format!("{machine} ({region}) answered after {}", time(replayed.at_us.into()));
            let form = match replayed.form {
                Form::Header => "",
                Form::Json => " (in JSON)",
            };
            (format!("{text}: replay {} to {}{form}", replayed.hop, replayed.to), Vec::new())
        }
        RecordedStep::NotReplayed(refused) => {
            let why = refused.why.as_deref().map(|why| format!(": {why}")).unwrap_or_default();
            let machine = refused.machine;
            let region = refused.region;
            let code = refused.code;
            let text = format!("{machine} ({region}) answered a replay that is not followed");
            (format!("{text} ({code}){why}"), Vec::new())
        }
        RecordedStep::Cached(cached) => (cache_text(cached), Vec::new()),
        RecordedStep::PreferredUnavailable(unavailable) => (
            format!(
                "{}, which was preferred, is not available: another Machine is used",
                unavailable.machine
            ),
            Vec::new(),
        ),
        RecordedStep::FellBack(fallback) => {
            let ReplayFallback { machine, reason, code, took_us, .. } = fallback;
            let reason = reason.as_str();
            let took = time((*took_us).into());
            let text = format!(
                "the replay failed ({code}, {reason}) after {took}: back to {machine}, which asked for it"
            );
            (text, Vec::new())
        }
    }
}

fn cache_text(cached: &Cached) -> String {
    let Cached { what, of, more, .. } = cached;
    let for_key = if of.is_empty() { String::new() } else { format!(" for {of}") };
    match what {
        CacheEvent::TargetUnavailable => {
            format!("the cached replay of {of} led to no Machine ({more}) and was removed")
        }
        CacheEvent::Bypassed => format!("the client bypassed the replay cache of {of}"),
        CacheEvent::Cached => format!("the replay was cached for {of}, {more}"),
        CacheEvent::NotCached => format!("the replay was not cached{for_key}: {more}"),
        CacheEvent::Invalidated => "the cached replays of such requests were removed at all edges".to_owned(),
        CacheEvent::NotInvalidated => format!("the cached replays of such requests were kept: {more}"),
    }
}

fn awaited_text(start: Option<Awaited>) -> String {
    let Some(Awaited { region, machine, or_room }) = start else { return "room".to_owned() };
    let or = if or_room { "room, or for " } else { "" };
    match (machine, region) {
        (Some(machine), _) => format!("{or}{machine} to start"),
        (None, Some(region)) => format!("{or}a Machine in {region} to start"),
        (None, None) => format!("{or}a Machine to start"),
    }
}

fn decision_text(decided: &DecisionRecord) -> (String, Vec<String>) {
    let machine_count = decided.machines.len() + decided.more as usize;
    let total = match machine_count {
        0 => "the app has no Machine".to_owned(),
        1 => "of 1 Machine".to_owned(),
        _ => format!("of {machine_count} Machines"),
    };
    let by = decided.by.as_ref().map(|by| format!("by the replay cache of {}: to {}", by.of, by.to));
    let mut more = Vec::from_iter(by);
    if decided.is_hedge {
        more.push(
            "sent once more, because the first Machine seems to hang; the first answer wins".to_owned(),
        );
    }
    let mut chosen = None;
    for judged in &decided.machines {
        let MachineVerdict { machine, .. } = judged;
        let details = details(judged);
        match judged.verdict {
            Verdict::Chosen => chosen = Some(format!("{machine} ({details})")),
            Verdict::Worse(worse) => more.push(format!("not {machine} ({details}): {}", worse.as_str())),
            Verdict::PassedOver(why) => {
                more.push(format!("not {machine} ({details}): {}", passed_over_text(why)))
            }
        }
    }
    // The chosen Machine was removed from the list, because it belongs to an organization that the caller
    // cannot see.
    let hidden = chosen.is_none() && decided.code.is_none() && decided.reason.is_some();
    let others = decided.more.saturating_sub(u32::from(hidden));
    if others > 0 {
        more.push(format!("not {others} others, which are not listed"));
    }
    let reason = decided.reason.map(|reason| format!(": {}", pick_text(reason))).unwrap_or_default();
    let first = match (chosen, decided.code) {
        (Some(chosen), _) => format!("{total}, chose {chosen}{reason}"),
        (None, Some(code)) if machine_count == 0 => format!("{total} ({code})"),
        (None, Some(code)) => format!("{total}, none can take the request now ({code})"),
        (None, None) if hidden => format!("{total}, chose one that is not listed{reason}"),
        (None, None) => format!("{total}, chose none"),
    };
    (first, more)
}

fn pick_text(reason: PickReason) -> &'static str {
    match reason {
        PickReason::Only => "the only one that can take the request",
        PickReason::PreferredRegion => "in the preferred region",
        PickReason::Nearest => "nearest",
        PickReason::AboveSoft => "least loaded, since all in its region are at their soft limit",
        PickReason::SeemsFull => "all seem to be at their hard limit, so its node decides",
        PickReason::LastResort => "it may not answer, but there is no better one",
    }
}

fn passed_over_text(why: PassedOver) -> &'static str {
    match why {
        PassedOver::Unhealthy => "its checks fail",
        PassedOver::Draining => "its node drains",
        PassedOver::Unconfigured => "the edge does not have its configuration yet",
        PassedOver::Tried => "already tried",
        PassedOver::NotStarted(_) | PassedOver::Cordoned | PassedOver::NoService | PassedOver::NotAsked => {
            why.as_str()
        }
    }
}

/// The Machine's region, round trip and load, and the age of this data.
fn details(judged: &MachineVerdict) -> String {
    let region = judged.region;
    let Some(facts) = judged.facts else { return region.to_string() };
    let hard = facts.hard.map(|hard| format!(", hard limit {hard}")).unwrap_or_default();
    let age = match facts.age_ms {
        0..=FRESH_MS => String::new(),
        u32::MAX => ", never confirmed".to_owned(),
        age => format!(", as of {} ago", time(u64::from(age) * 1_000)),
    };
    format!(
        "{region}, {} away, {} in flight, soft limit {}{hard}{age}",
        time(facts.rtt_us.into()),
        facts.load,
        facts.soft
    )
}

fn failure_text(failed: &Failed) -> String {
    let Failed { machine, region, code, is_reserved, .. } = failed;
    let load = failed.load.map(|load| format!(" ({load} in flight)")).unwrap_or_default();
    let description = match failed.failure {
        Failure::Refused(reason) => format!("refused: {}{load}", refusal_text(reason, *is_reserved)),
        Failure::Unreachable => "was not reached: its node did not answer".to_owned(),
        Failure::Broken { reached_app, .. } => {
            let effect = match (failed.stale, reached_app) {
                (true, _) if *code == ErrorCode::PU03 => "another path may reach it",
                (true, _) => "an idle connection was closed, which is not a fault of the Machine",
                (false, true) => "the app may have seen the request",
                (false, false) => "the app has not seen the request",
            };
            format!("failed: {}; {effect}", short_help(*code))
        }
    };
    format!("{machine} ({region}) {description} ({code}, after {})", time(failed.took_us.into()))
}

/// A short description of a failed attempt.
fn failure_reason(failure: Failure, is_reserved: bool) -> &'static str {
    match failure {
        Failure::Refused(reason) => refusal_text(reason, is_reserved),
        Failure::Unreachable => "its node did not answer",
        Failure::Broken { code, .. } => short_help(code),
    }
}

fn refusal_text(reason: RefuseReason, is_reserved: bool) -> &'static str {
    match reason {
        RefuseReason::Full if is_reserved => "the free slot is reserved for another edge, whose turn it is",
        RefuseReason::Full => "at its hard limit",
        RefuseReason::Stopped => "not started",
        RefuseReason::Unknown => "not on that node",
        RefuseReason::Cordoned => "cordoned",
        RefuseReason::Unhealthy => "its checks fail",
        RefuseReason::NoService => "no service on the port",
        RefuseReason::Draining => "its node drains",
        RefuseReason::Connect(code) => short_help(code),
        RefuseReason::LinkFull => "the link to its node is full",
        RefuseReason::Hops => "too many hops",
        RefuseReason::Unreachable => "the relaying node can't reach its node",
    }
}

/// What happened, without the advice on what to do.
fn short_help(code: ErrorCode) -> &'static str {
    let help = code.help();
    help.split(';').next().unwrap_or(help)
}

/// The outcome of the choice for a UDP flow.
fn flow_text(ended: &RequestOutcome) -> String {
    match (&ended.code, ended.machine) {
        (None, Some(machine)) => format!("the client's datagrams go to {machine}"),
        (code, _) => {
            let code = code.as_deref().map(|code| format!(" ({code})")).unwrap_or_default();
            format!("no Machine can serve the client{code}: its datagrams are dropped")
        }
    }
}

fn outcome_text(ended: &RequestOutcome) -> String {
    let took = time(ended.took_us);
    let Some(status) = ended.status else {
        return format!("the client disconnected after {took}, before the response began");
    };
    // The edge's own responses have an error text. A code alone means that the edge ended a Machine's response early.
    let responder = match (&ended.why, ended.machine) {
        (None, Some(machine)) => machine.to_string(),
        _ => "the edge itself".to_owned(),
    };
    let code = ended.code.as_deref().map(|code| format!(" {code}")).unwrap_or_default();
    let why = ended.why.as_deref().map(|why| format!(": {why}")).unwrap_or_default();
    let cut = if ended.complete { "" } else { ", cut off" };
    format!("{responder} answered {status}{code} ({} bytes in {took}{cut}){why}", ended.sent)
}

/// A duration with its unit: in milliseconds, with one decimal below 10 ms, and from 10 s on in seconds.
fn time(us: u64) -> String {
    match us {
        0 => "0 ms".to_owned(),
        1..10_000 => format!("{:.1} ms", us as f64 / 1e3),
        10_000..10_000_000 => format!("{} ms", us / 1_000),
        _ => format!("{} s", us / 1_000_000),
    }
}
