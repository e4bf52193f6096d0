//! Turns the changes of a Machine into events for traces and for the app's log.

use serde_json::Value;
use skein_events::{Event, EventKind, SpanRef};
use skein_model::event::Link;
use skein_model::machine::MachineState;
use skein_model::{AppId, MachineId};

use crate::life::Source;

/// What has begun and is not reported yet. Each method returns the events that are complete.
#[derive(Debug)]
pub(super) struct PendingEvents {
    machine: MachineId,
    app: AppId,
    /// Such as `Machine 1234 of shop`.
    subject: String,
    start: Option<Start>,
    /// When the last stop or suspension was ordered, and why.
    stop: Option<(u64, &'static str)>,
    /// The exit that the next start follows.
    exit: Option<Link>,
}

#[derive(Debug)]
struct Start {
    event: Event,
    /// As a remark in parentheses.
    why: &'static str,
    /// The beginning of the present part of the start.
    part_us: u64,
    has_process: bool,
}

/// A change, as the Machines API reports it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Change<'a> {
    pub(super) kind: &'a str,
    /// The state after it.
    pub(super) state: MachineState,
    pub(super) source: Source,
    pub(super) details: Option<&'a Value>,
    pub(super) error: Option<&'a str>,
}

impl PendingEvents {
    pub(super) fn new(machine: MachineId, app: AppId, app_name: &str) -> Self {
        Self {
            machine,
            app,
            subject: format!("Machine {machine} of {app_name}"),
            start: None,
            stop: None,
            exit: None,
        }
    }

    fn event(&self, kind: EventKind, text: impl std::fmt::Display, now_us: u64) -> Event {
        let event = Event::new(skein_events::new_id(), kind, format_args!("{} {text}", self.subject), now_us);
        event.of_app(self.app).of_machine(self.machine)
    }

    /// The start that is under way.
    pub(super) fn start_span(&self) -> Option<SpanRef> {
        self.start.as_ref().map(|start| start.event.id)
    }

    /// The start only takes over a process that kept running while its node restarted.
    pub(super) fn on_adoption(&mut self) {
        self.start = None;
    }

    /// The start has begun earlier, when an update fetched its image as a part of `prepared`.
    pub(super) fn continue_start(&mut self, prepared: &Event) {
        if let Some(start) = &mut self.start {
            start.event.id = prepared.id;
            start.event.start_us = start.event.start_us.min(prepared.start_us);
        }
    }

    pub(super) fn on_change(&mut self, change: Change<'_>, now_us: u64) -> Vec<Event> {
        let Change { kind, state, source, details, error } = change;
        let exit = details.and_then(|details| details.get("exit_event"));
        let mut events = Vec::new();
        if let Some(exit) = exit.filter(|_| state != MachineState::LaunchFailed) {
            events.extend(self.on_exit(exit, now_us));
        }
        if matches!(state, MachineState::LaunchFailed | MachineState::Failed) {
            events.extend(self.end_start("has failed to start", error, now_us));
        } else if state == MachineState::Starting && self.start.is_none() {
            self.begin_start(source, now_us);
        } else if !matches!(state, MachineState::Starting | MachineState::Started) {
            events.extend(self.end_start("was stopped before it was ready", None, now_us));
        }
        if exit.is_some() && state != MachineState::Destroyed {
            return events;
        }
        match (kind, state) {
            ("cordon" | "uncordon", _) => {
                events.push(self.event(EventKind::MachineChange, format_args!("is {kind}ed"), now_us))
            }
            (_, MachineState::Destroyed) => {
                events.push(self.event(EventKind::MachineChange, "is destroyed", now_us))
            }
            ("suspend", MachineState::Suspended) => events.push(self.stopped("suspended", now_us)),
            ("stop", MachineState::Stopped) if self.stop.is_some() => {
                events.push(self.stopped("stopped", now_us))
            }
            ("stop", MachineState::Stopped) => {}
            ("stop" | "suspend" | "restart" | "update" | "destroy", _) => {
                self.stop.get_or_insert((now_us, reason_for_stop(kind, source)));
            }
            _ => {
                let problem = details.and_then(|details| details.get("error")?.as_str());
                let text = format_args!("has a problem ({kind})");
                events.extend(problem.map(|problem| {
                    self.event(EventKind::MachineChange, text, now_us).with_error(Some(problem))
                }));
            }
        }
        events
    }

    fn begin_start(&mut self, source: Source, now_us: u64) {
        let why = match source {
            Source::Proxy => " (autostart, for a request)",
            Source::User | Source::Node => "",
        };
        let mut event = self.event(EventKind::MachineStart, "starts", now_us);
        event.links.extend(self.exit.take().filter(|_| source == Source::Node));
        self.stop = None;
        self.start = Some(Start { event, why, part_us: now_us, has_process: false });
    }

    fn end_start(&mut self, outcome: &str, error: Option<&str>, now_us: u64) -> Option<Event> {
        let Start { event, why, .. } = self.start.take()?;
        let text = format!("{} {outcome}{why}", self.subject);
        Some(Event { text, end_us: now_us.max(event.start_us), ..event }.with_error(error))
    }

    fn stopped(&mut self, state: &str, now_us: u64) -> Event {
        let (ordered_us, why) = self.stop.take().unwrap_or((now_us, ""));
        self.event(EventKind::MachineStop, format_args!("is {state}{why}"), now_us).since(ordered_us)
    }

    fn on_exit(&mut self, exit: &Value, now_us: u64) -> Vec<Event> {
        if exit["requested_stop"] == true {
            return vec![self.stopped("stopped", now_us)];
        }
        let how = match (exit["exit_code"].as_i64(), exit["signal"].as_i64()) {
            _ if exit["oom_killed"] == true => "because memory ran out".to_owned(),
            (_, Some(signal @ 1..)) => format!("by signal {signal}"),
            (Some(code @ 0..), _) => format!("with code {code}"),
            _ => "without a status".to_owned(),
        };
        let error = (exit["exit_code"] != 0).then(|| format!("exited {how}"));
        let event = self
            .event(EventKind::MachineExit, format_args!("has exited {how}"), now_us)
            .with_error(error.as_ref());
        self.exit = Some(Link { to: event.id, text: format!("its exit {how}") });
        let start = self.end_start("has ended before it was ready", error.as_deref(), now_us);
        start.into_iter().chain([event]).collect()
    }

    /// The process runs, or runs again after a suspension.
    pub(super) fn on_process(&mut self, now_us: u64) -> Option<Event> {
        let start = self.start.as_ref().filter(|start| !start.has_process)?;
        let event = self.event(EventKind::MachineProcess, format_args!("is starting{}", start.why), now_us);
        let event = event.since(start.part_us).child_of(start.event.id);
        if let Some(start) = &mut self.start {
            start.part_us = now_us;
            start.has_process = true;
        }
        Some(event)
    }

    /// The Machine is started and healthy.
    pub(super) fn on_ready(&mut self, now_us: u64) -> Vec<Event> {
        let Some(start) = &self.start else { return Vec::new() };
        let readiness = self.event(EventKind::MachineReadiness, "listens, and its checks pass", now_us);
        let readiness = readiness.since(start.part_us).child_of(start.event.id);
        let outcome = format!("is ready after {} ms", now_us.saturating_sub(start.event.start_us) / 1_000);
        [readiness].into_iter().chain(self.end_start(&outcome, None, now_us)).collect()
    }

    /// The process has not begun to accept connections in time.
    pub(super) fn on_not_listening(&mut self, error: &str, now_us: u64) -> Option<Event> {
        self.end_start("does not listen", Some(error), now_us)
    }

    /// A check has begun to fail with this output, or passes after it has failed.
    pub(super) fn on_check(&self, name: &str, failure: Option<&str>, now_us: u64) -> Event {
        let text = if failure.is_some() {
            format!("fails its check {name}")
        } else {
            format!("passes its check {name} again")
        };
        self.event(EventKind::MachineCheck, text, now_us).with_error(failure)
    }
}

fn reason_for_stop(kind: &str, source: Source) -> &'static str {
    match (kind, source) {
        (_, Source::Proxy) => " (autostop, because it was idle)",
        ("update", _) => " (for an update)",
        ("restart", _) => " (for a restart)",
        (_, Source::User) => " (by the API)",
        (_, Source::Node) => " (by its node)",
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pending_events() -> PendingEvents {
        PendingEvents::new(MachineId::from_bits(1), AppId(ulid::Ulid(1)), "shop")
    }

    fn change(kind: &str, state: MachineState, source: Source) -> Change<'_> {
        Change { kind, state, source, details: None, error: None }
    }

    fn texts(events: &[Event]) -> Vec<&str> {
        events.iter().map(|event| event.text.split_once(" of shop ").unwrap().1).collect()
    }

    #[test]
    fn start_has_its_parts_and_no_error() {
        let mut pending_events = pending_events();
        let mut events =
            pending_events.on_change(change("start", MachineState::Starting, Source::Proxy), 1_000);
        events.extend(pending_events.on_process(3_000));
        events.extend(pending_events.on_change(change("start", MachineState::Started, Source::Node), 3_000));
        events.extend(pending_events.on_ready(9_000));
        events.extend(pending_events.on_ready(10_000));

        let why = "(autostart, for a request)";
        assert_eq!(
            texts(&events),
            [
                &format!("is starting {why}"),
                "listens, and its checks pass",
                &format!("is ready after 8 ms {why}")
            ]
        );
        let times: Vec<_> = events.iter().map(|event| (event.start_us, event.end_us)).collect();
        assert_eq!(times, [(1_000, 3_000), (3_000, 9_000), (1_000, 9_000)]);
        assert!(events[..2].iter().all(|part| part.parent == Some(events[2].id.span_id)));
        assert!(events.iter().all(|event| event.error.is_none()));
    }

    #[test]
    fn crash_fails_the_start_quotes_no_output_and_leads_to_the_next_start() {
        let mut pending_events = pending_events();
        pending_events.on_change(change("start", MachineState::Starting, Source::User), 1);
        let details =
            json!({"exit_event": {"exit_code": 42, "signal": -1, "error": "it last wrote: hunter2"}});
        let exit = Change { details: Some(&details), ..change("exit", MachineState::Stopped, Source::Node) };
        let events = pending_events.on_change(exit, 2);
        pending_events.on_change(change("start", MachineState::Starting, Source::Node), 3);

        assert_eq!(texts(&events), ["has ended before it was ready", "has exited with code 42"]);
        assert!(events.iter().all(|event| event.error.as_deref() == Some("exited with code 42")));
        assert_eq!(pending_events.on_ready(4)[1].links[0].to, events[1].id);
    }

    #[test]
    fn stop_lasts_from_its_order_and_names_who_gave_it() {
        let mut pending_events = pending_events();
        pending_events.on_change(change("stop", MachineState::Stopping, Source::Proxy), 5);
        let details = json!({"exit_event": {"requested_stop": true, "exit_code": 130}});
        let events = pending_events.on_change(
            Change { details: Some(&details), ..change("exit", MachineState::Stopped, Source::Node) },
            8,
        );
        assert_eq!(texts(&events), ["is stopped (autostop, because it was idle)"]);
        assert_eq!((events[0].start_us, &events[0].error), (5, &None));
    }
}
