//! The kinds of events and of traces.

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EventKind {
    Scenario,
    ScenarioStep,
    /// An expectation of a scenario, and whether it has held.
    Verdict,
    /// The beginning of a fault.
    FaultInjection,
    /// A fault from its injection to its healing.
    Fault,
    Release,
    ReleaseStep,
    /// From the order to start until the Machine can get requests.
    MachineStart,
    /// From a registry, or from other nodes.
    ImagePull,
    ImageUnpack,
    /// The part of a start until the process runs.
    MachineProcess,
    /// The part of a start until the process listens and its checks pass.
    MachineReadiness,
    /// A check has begun to fail, or passes again.
    MachineCheck,
    /// A stop or a suspension that was ordered.
    MachineStop,
    /// A process has ended by itself.
    MachineExit,
    /// Any other change, such as a cordon.
    MachineChange,
    /// The proxy has failed a request. Its span is that of the request.
    ProxyError,
    /// A peer has stopped answering.
    NodeSuspect,
    /// Gossip counts a peer as dead.
    NodeDead,
    /// From the suspicion or death of a peer to its return.
    NodeAbsence,
    /// A node starts, drains or is removed.
    NodeChange,
    Election,
    ActorRestart,
    CertificateOrder,
    Backup,
    /// A kind that a later version has added.
    #[serde(other)]
    Unknown,
}

impl EventKind {
    /// The name of its span.
    pub fn name(self) -> &'static str {
        self.properties().0
    }

    pub fn trace_kind(self) -> TraceKind {
        self.properties().1
    }

    fn properties(self) -> (&'static str, TraceKind) {
        match self {
            Self::Scenario => ("scenario", TraceKind::Scenario),
            Self::ScenarioStep => ("scenario step", TraceKind::Scenario),
            Self::Verdict => ("verdict", TraceKind::Scenario),
            Self::FaultInjection => ("fault injection", TraceKind::Fault),
            Self::Fault => ("fault", TraceKind::Fault),
            Self::Release => ("release", TraceKind::Release),
            Self::ReleaseStep => ("release step", TraceKind::Release),
            Self::MachineStart => ("machine start", TraceKind::Machine),
            Self::ImagePull => ("image pull", TraceKind::Image),
            Self::ImageUnpack => ("image unpack", TraceKind::Image),
            Self::MachineProcess => ("machine process", TraceKind::Machine),
            Self::MachineReadiness => ("machine readiness", TraceKind::Machine),
            Self::MachineCheck => ("machine check", TraceKind::Machine),
            Self::MachineStop => ("machine stop", TraceKind::Machine),
            Self::MachineExit => ("machine exit", TraceKind::Machine),
            Self::MachineChange => ("machine change", TraceKind::Machine),
            Self::ProxyError => ("proxy error", TraceKind::Request),
            Self::NodeSuspect => ("node suspect", TraceKind::Node),
            Self::NodeDead => ("node dead", TraceKind::Node),
            Self::NodeAbsence => ("node absence", TraceKind::Node),
            Self::NodeChange => ("node change", TraceKind::Node),
            Self::Election => ("election", TraceKind::Election),
            Self::ActorRestart => ("actor restart", TraceKind::Actor),
            Self::CertificateOrder => ("certificate order", TraceKind::Certificate),
            Self::Backup => ("backup", TraceKind::Backup),
            Self::Unknown => ("event", TraceKind::Other),
        }
    }

    /// The source that an app's log names for the event, as on Fly.io; `None` if the log does not show it.
    pub fn log_source(self) -> Option<&'static str> {
        if self == Self::ProxyError {
            Some("proxy")
        } else if self == Self::MachineCheck {
            Some("health")
        } else if self.trace_kind() == TraceKind::Machine && self != Self::MachineReadiness {
            Some("runner")
        } else {
            None
        }
    }

    /// Whether the dashboard lists the event. It leaves out the parts of other events, and has a view for requests.
    pub fn is_listed(self) -> bool {
        let is_part = matches!(
            self,
            Self::ScenarioStep
                | Self::Verdict
                | Self::ReleaseStep
                | Self::MachineProcess
                | Self::MachineReadiness
        );
        !is_part && !matches!(self.trace_kind(), TraceKind::Request | TraceKind::Image)
    }
}

/// What a trace is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TraceKind {
    Request,
    /// A TCP connection without HTTP.
    Connection,
    /// The datagrams of a UDP client.
    Flow,
    Dns,
    Fault,
    Scenario,
    Release,
    Machine,
    Image,
    Node,
    Election,
    Actor,
    Certificate,
    Backup,
    /// A trace that an app has begun.
    Other,
}

impl TraceKind {
    pub const ALL: [Self; 15] = [
        Self::Request,
        Self::Connection,
        Self::Flow,
        Self::Dns,
        Self::Fault,
        Self::Scenario,
        Self::Release,
        Self::Machine,
        Self::Image,
        Self::Node,
        Self::Election,
        Self::Actor,
        Self::Certificate,
        Self::Backup,
        Self::Other,
    ];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Request => "request",
            Self::Connection => "connection",
            Self::Flow => "flow",
            Self::Dns => "dns",
            Self::Fault => "fault",
            Self::Scenario => "scenario",
            Self::Release => "release",
            Self::Machine => "machine",
            Self::Image => "image",
            Self::Node => "node",
            Self::Election => "election",
            Self::Actor => "actor",
            Self::Certificate => "certificate",
            Self::Backup => "backup",
            Self::Other => "other",
        }
    }
}
