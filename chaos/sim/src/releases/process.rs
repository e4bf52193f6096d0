//! A model of a Machine: it takes time to start and to stop, and crashes with bad code or a bad secret.

use serde_json::{Value, json};
use skein_model::machine::{MachineEvent, MachineJson, MachineState};
use skein_releases::Role;

/// The value of a variable or a secret with which a process crashes.
pub(super) const BAD: &str = "bad";
/// The code of a process that ends by itself.
pub(super) const JOB: &str = "job";
const JOB_MS: u64 = 2_000;
const STEP_MS: u64 = 200;
/// How long a release command runs.
const COMMAND_MS: u64 = 5_000;
const MAX_CRASHES: u32 = 3;
const MAX_EVENTS: usize = 10;

#[derive(Debug, Clone)]
pub(super) struct Machine {
    pub(super) json: MachineJson,
    /// The secret with which its process has started.
    pub(super) secret: String,
    /// When it leaves its present state.
    pub(super) due_ms: u64,
    /// Whether it gets no process yet, because its node has booted.
    pub(super) is_held: bool,
    crashes: u32,
}

impl Machine {
    pub(super) fn new(json: MachineJson) -> Self {
        Self { json, secret: String::new(), due_ms: u64::MAX, is_held: false, crashes: 0 }
    }

    pub(super) fn code(&self) -> &str {
        &self.json.config.env["CODE"]
    }

    pub(super) fn is_healthy(&self) -> bool {
        self.json.state == MachineState::Started && self.code() != BAD && self.secret != BAD
    }

    fn is_command(&self) -> bool {
        Role::of(&self.json.config) == Role::Command
    }

    pub(super) fn runs(&self) -> bool {
        !matches!(self.json.state, MachineState::Created | MachineState::Stopping | MachineState::Stopped)
    }

    pub(super) fn add_event(&mut self, kind: &str, source: &str, request: Option<Value>, timestamp: u64) {
        let status = self.json.state.to_string();
        self.json.events.insert(
            0,
            MachineEvent {
                id: String::new(),
                kind: kind.to_owned(),
                status,
                source: source.to_owned(),
                timestamp,
                request,
            },
        );
        self.json.events.truncate(MAX_EVENTS);
    }

    pub(super) fn order(&mut self, kind: &str, state: MachineState, now_ms: u64) {
        self.json.state = state;
        self.crashes = 0;
        self.due_ms = now_ms + STEP_MS;
        self.add_event(kind, "user", None, now_ms);
    }

    /// `secret` is the one that its node knows. Returns whether a job has run to its end.
    pub(super) fn advance(&mut self, secret: &str, now_ms: u64) -> bool {
        let mut has_ended = false;
        while self.due_ms <= now_ms {
            if self.is_held && self.runs() {
                self.due_ms = u64::MAX;
                break;
            }
            let mut exit = None;
            self.json.state = if matches!(self.json.state, MachineState::Restarting | MachineState::Updating)
            {
                secret.clone_into(&mut self.secret);
                MachineState::Starting
            } else if self.json.state == MachineState::Starting {
                MachineState::Started
            } else if self.json.state == MachineState::Started && (self.is_command() || self.code() == JOB) {
                has_ended = !self.is_command();
                exit = Some(json!({"exit_event": {"exit_code": 0}}));
                MachineState::Stopped
            } else if self.json.state == MachineState::Started {
                self.crashes += 1;
                exit =
                    Some(json!({"exit_event": {"exit_code": 1, "restarting": self.crashes < MAX_CRASHES}}));
                if self.crashes < MAX_CRASHES { MachineState::Restarting } else { MachineState::Stopped }
            } else {
                MachineState::Stopped
            };
            let is_stopped = self.json.state == MachineState::Stopped;
            self.add_event(
                if exit.is_some() || is_stopped { "exit" } else { "start" },
                "flyd",
                exit,
                self.due_ms,
            );
            self.due_ms = if self.is_healthy() && self.is_command() {
                self.due_ms + COMMAND_MS
            } else if self.is_healthy() && self.code() == JOB {
                self.due_ms + JOB_MS
            } else if self.is_healthy() || is_stopped {
                u64::MAX
            } else {
                self.due_ms + STEP_MS
            };
        }
        has_ended
    }
}
