//! The judge of a Machine's health, for releases and for the commands that start one Machine.

use std::time::Duration;

use skein_api_types::machines::UNREACHABLE;
use skein_api_types::releases::Condition;
use skein_model::machine::{
    ImageRef, MachineConfig, MachineEvent, MachineJson, MachineState as State, RestartPolicy,
};

/// How long a Machine may take to become healthy, unless `wait_timeout` is set.
pub const DEFAULT_WAIT: Duration = Duration::from_secs(300);
/// The least time that checks have after their `grace_period`, unless `wait_timeout` is set.
const AFTER_GRACE: Duration = Duration::from_secs(15);
/// A Machine that has crashed within this time counts as failing, also while its next process runs.
const RECENT_CRASH_MS: u64 = 10_000;

/// Continues a sentence about a Machine.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Unhealthy {
    #[error("does not run: {0}")]
    Ended(String),
    #[error("is not healthy after {seconds} s: {reason}; {key} allows more time")]
    Late { seconds: u64, reason: String, key: &'static str },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// With what it waits for.
    Pending(String),
    Healthy,
    /// Its process has exited with code 0, and nothing waits for it.
    Done,
    /// It does not listen, and may do other work than its file says.
    Deaf(String),
    /// Autostop has stopped it before it was healthy.
    Asleep,
    /// A call has stopped it before it was healthy, or it is a standby.
    Stopped,
    Failed(Unhealthy),
}

/// What a Machine has to show.
#[derive(Debug, Clone, Copy)]
pub struct Demands {
    pub within: Duration,
    /// The setting that `within` comes from.
    pub key: &'static str,
    /// It must run this long, and half of that after it is healthy.
    pub smoke_time: Duration,
    pub must_listen: bool,
}

/// Follows one start of a Machine. Times count from the beginning of the watch.
#[derive(Debug)]
pub struct Watch {
    demands: Demands,
    began: Duration,
    /// The present run, and since when it is known.
    run: Option<(u64, Duration)>,
    healthy_since: Option<Duration>,
    was_healthy: bool,
}

impl Watch {
    pub fn new(demands: Demands) -> Self {
        Self { demands, began: Duration::ZERO, run: None, healthy_since: None, was_healthy: false }
    }

    /// `is_routed` tells whether edges know that the Machine accepts connections.
    pub fn observe(&mut self, machine: &MachineJson, is_routed: bool, now: Duration) -> Verdict {
        if machine.host_status == UNREACHABLE {
            return self.wait("its node does not answer".to_owned(), now);
        }
        if let Some(verdict) = self.judge_exits(machine).or_else(|| self.judge_rest(machine)) {
            return verdict;
        }
        // The node has its own limits for a transfer that stalls, and for the stop of the old process.
        let is_stopping =
            matches!(machine.state, State::Updating | State::Restarting) && exits(machine).is_empty();
        if machine.pull.is_some() || is_stopping {
            self.began = now;
        }
        if machine.state != State::Started {
            let crash = exits(machine).first().map(|exit| format!(" after {}", exit.reason));
            return self.wait(format!("it is {}{}", machine.state, crash.unwrap_or_default()), now);
        }
        self.run.take_if(|(run, _)| *run != run_of(machine));
        let (_, running_since) = *self.run.get_or_insert((run_of(machine), now));
        let check = machine.checks.iter().find(|check| check.status != "passing");
        match (&machine.error, check) {
            (Some(reason), None) if !self.demands.must_listen => return Verdict::Deaf(reason.clone()),
            (Some(reason), _) => return self.wait(reason.clone(), now),
            (None, Some(check)) => {
                return self
                    .wait(format!("check {} does not pass: {}", check.name, check.output.trim()), now);
            }
            (None, None) if !is_routed => return self.wait("it accepts no connections".to_owned(), now),
            (None, None) => self.was_healthy = true,
        }
        let smoke_time = if may_crash(&machine.config) { self.demands.smoke_time } else { Duration::ZERO };
        let healthy_time = now - *self.healthy_since.get_or_insert(now);
        if now - running_since >= smoke_time && healthy_time >= smoke_time / 2 {
            return Verdict::Healthy;
        }
        Verdict::Pending("it has just started".to_owned())
    }

    fn judge_exits(&self, machine: &MachineJson) -> Option<Verdict> {
        let exits = exits(machine);
        let last = exits.first()?;
        let is_server = !machine.config.services.is_empty();
        // A server may exit when it is idle.
        if last.code == 0 && (!is_server || self.was_healthy) {
            return Some(Verdict::Done);
        }
        // As on the platform, the restart policy gets one try, unless clients may have met the crash.
        let has_another_try = exits.len() == 1 && last.restarts && !(is_server && self.was_healthy);
        (!has_another_try).then(|| Verdict::Failed(Unhealthy::Ended(last.reason.clone())))
    }

    fn judge_rest(&self, machine: &MachineJson) -> Option<Verdict> {
        if matches!(machine.state, State::Failed | State::LaunchFailed | State::Destroying | State::Destroyed)
        {
            let reason = machine.error.clone().unwrap_or_else(|| format!("it is {}", machine.state));
            return Some(Verdict::Failed(Unhealthy::Ended(reason)));
        }
        let is_standby = !machine.config.standbys().is_empty();
        if !(matches!(machine.state, State::Stopped | State::Suspended)
            || is_standby && machine.state == State::Created)
        {
            return None;
        }
        let stop = machine.events.iter().find(|event| is_order(event) || event.kind == "stop");
        match stop.map(|event| event.source.as_str()) {
            _ if self.was_healthy => Some(Verdict::Healthy),
            Some("proxy") => Some(Verdict::Asleep),
            // Its node shuts down, and starts it again when it is back.
            Some(NODE) if !is_standby => None,
            Some(_) | None => Some(Verdict::Stopped),
        }
    }

    fn wait(&mut self, reason: String, now: Duration) -> Verdict {
        self.healthy_since = None;
        if now - self.began > self.demands.within {
            return Verdict::Failed(Unhealthy::Late {
                seconds: self.demands.within.as_secs(),
                reason,
                key: self.demands.key,
            });
        }
        Verdict::Pending(reason)
    }
}

/// The time that the Machine's checks need at least.
pub fn grace_time(config: &MachineConfig) -> Duration {
    let checks = config.services.iter().flat_map(|service| &service.checks).chain(config.checks.values());
    let longest = checks.filter_map(|check| check.grace_period).map(|period| period.0).max();
    longest.unwrap_or_default().saturating_add(AFTER_GRACE)
}

/// The sample app and external servers have no process that could end by itself.
fn may_crash(config: &MachineConfig) -> bool {
    config.has_command() || (!config.image.is_empty() && !ImageRef::parse(&config.image).is_builtin())
}

pub(crate) fn condition(machine: &MachineJson, now_ms: u64) -> Condition {
    let crash = exits(machine).into_iter().next().filter(|exit| exit.code != 0);
    let is_one_job =
        machine.config.restart.policy == Some(RestartPolicy::No) && machine.config.services.is_empty();
    let is_ill = crash.as_ref().is_some_and(|crash| now_ms.saturating_sub(crash.at_ms) < RECENT_CRASH_MS)
        || (machine.error.is_some() && (machine.start_ms > 0 || machine.state != State::Started))
        || machine.checks.iter().any(|check| check.status == "critical");
    #[expect(clippy::wildcard_enum_match_arm, reason = "the other states have no process")]
    match machine.state {
        State::Starting | State::Started | State::Restarting | State::Updating if is_ill => {
            Condition::Failing
        }
        State::Starting | State::Started | State::Restarting | State::Updating => Condition::Running,
        State::Suspending | State::Suspended => Condition::Suspended,
        State::Failed | State::LaunchFailed => Condition::Failing,
        State::Stopped if crash.is_some() && !is_one_job => Condition::Failing,
        _ => Condition::Resting,
    }
}

/// Whether the last process has ended although nobody has stopped it, and its restart policy starts no other.
pub(crate) fn has_ended_by_itself(machine: &MachineJson) -> bool {
    matches!(machine.state, State::Stopped | State::Destroying | State::Destroyed)
        && exits(machine).first().is_some_and(|exit| !exit.restarts)
}

/// A number that changes with each start: its time on the Machine's node, or 0 before the first.
pub(crate) fn run_of(machine: &MachineJson) -> u64 {
    machine.events.iter().find(|event| event.status == "starting").map_or(0, |event| event.timestamp)
}

/// The end of a process that nobody has asked for.
pub(crate) struct Exit {
    pub(crate) code: i64,
    pub(crate) reason: String,
    pub(crate) at_ms: u64,
    restarts: bool,
}

/// The source of the events that a node causes by itself.
const NODE: &str = "flyd";

fn is_order(event: &MachineEvent) -> bool {
    matches!(event.kind.as_str(), "launch" | "update" | "restart")
        || (matches!(event.kind.as_str(), "start" | "stop" | "suspend") && event.source != NODE)
}

/// The exits since the Machine was last told to start or to stop, the newest first.
pub(crate) fn exits(machine: &MachineJson) -> Vec<Exit> {
    let exit = |event: &MachineEvent| {
        let exit = event.request.as_ref()?.get("exit_event").filter(|exit| exit["requested_stop"] != true)?;
        let code = exit["exit_code"].as_i64()?;
        let error = exit["error"].as_str().filter(|error| !error.is_empty());
        let reason = error.map_or_else(|| format!("its process exited with code {code}"), str::to_owned);
        Some(Exit { code, reason, at_ms: event.timestamp, restarts: exit["restarting"] == true })
    };
    machine.events.iter().take_while(|event| !is_order(event)).filter_map(exit).collect()
}

#[cfg(test)]
mod tests;
