//! The events of the simulated world, and the packets between nodes.

use std::sync::Arc;

use skein_model::code::ErrorCode;
use skein_model::machine::MachineConfig;
use skein_model::wire::RefuseReason;
use skein_model::{AppId, ConfigHash, MachineId, NodeNumber, RegionCode};
use skein_routing::autostop::IdleAction;
use skein_routing::autostop::start::Demand;

use crate::demand::DemandKey;
use crate::request::WakeReason;
use crate::schedule::Micros;
use crate::{gossipers, store};

/// A packet between two nodes, except those of gossip and the cluster store.
#[derive(Debug, Clone)]
pub(super) enum Packet {
    Ping(Micros),
    Pong(Micros),
    Open(Preamble),
    Admitted {
        request: u64,
        attempt: u32,
        load: u32,
    },
    Refused {
        request: u64,
        attempt: u32,
        reason: RefuseReason,
        load: u32,
    },
    Head {
        request: u64,
        attempt: u32,
        load: u32,
        instruction: Option<String>,
    },
    Reset {
        request: u64,
        attempt: u32,
        code: ErrorCode,
        reached_app: bool,
    },
    GetConfig(ConfigHash),
    Config(ConfigHash, Arc<MachineConfig>),
    /// Tells an edge that a Machine has a free slot. The edge answers with `SlotFreeAnswer`.
    SlotFree {
        hint: u64,
        app: AppId,
        machine: MachineId,
        load: u32,
    },
    SlotFreeAnswer {
        hint: u64,
        waits: bool,
    },
    Demand(AppId, RegionCode, Demand),
    /// Asks a Machine's owner to start the Machine. The owner answers with `StartAnswer`.
    StartRequest(MachineId),
    StartAnswer {
        machine: MachineId,
        begun: bool,
    },
    /// Asks a Machine's owner to stop the Machine. The owner answers with `StopAnswer`.
    StopRequest {
        round: u64,
        sequence: u32,
        machine: MachineId,
        action: IdleAction,
    },
    StopAnswer {
        round: u64,
        sequence: u32,
        stopped: bool,
    },
}

impl Packet {
    /// Replaces the load that the packet reports, if it reports one.
    pub(super) fn replace_load(&mut self, false_load: u32) {
        if let Self::Admitted { load, .. }
        | Self::Refused { load, .. }
        | Self::Head { load, .. }
        | Self::SlotFree { load, .. } = self
        {
            *load = false_load;
        }
    }
}

/// The message that opens a request at a worker.
#[derive(Debug, Clone)]
pub(crate) struct Preamble {
    pub(super) request: u64,
    pub(super) attempt: u32,
    /// The edge that holds the client's connection.
    pub(super) edge: NodeNumber,
    /// The node to which the receiver must relay the request, if any.
    pub(super) relay_to: Option<NodeNumber>,
    /// The number of nodes that have relayed the request.
    pub(super) hops: u8,
    /// The number of replays before this attempt.
    pub(super) replays: u32,
    pub(super) app: AppId,
    pub(super) machine: MachineId,
    pub(super) post: bool,
    pub(super) takes: Micros,
    pub(super) instruction: Option<String>,
}

/// A scheduled event. The first number after a node is the node's incarnation, except where the variant says
/// otherwise. An event of an earlier incarnation is ignored.
#[derive(Debug, Clone)]
pub(super) enum Event {
    Input(usize),
    /// A request of an [`Input::Load`](crate::input::Input::Load) arrives at its edge.
    ClientRequest {
        edge: NodeNumber,
        app: u8,
        post: bool,
        takes: Micros,
    },
    Gossip(gossipers::Event),
    Store(store::Event),
    Packet {
        from: NodeNumber,
        to: NodeNumber,
        packet: Packet,
    },
    /// A stream over a cut link is sent again, until its connection times out.
    Resend {
        from: NodeNumber,
        to: NodeNumber,
        packet: Packet,
        not_before: Micros,
        since: Micros,
    },
    /// A node folds new facts into its cluster view.
    Fold(NodeNumber, u64),
    Probe(NodeNumber, u64),
    /// A Machine has finished serving a request, which the second number names.
    Served(NodeNumber, u64, u64),
    /// A Machine's process has started or stopped. The number is the incarnation of the Machine.
    ProcessChanged(NodeNumber, MachineId, u64),
    /// Checks whether a peer that a request waits for has become suspect.
    Silent(NodeNumber, u64, u64, u32),
    /// An edge sends a demand report. The flag is set for the first report.
    SendDemand(NodeNumber, u64, DemandKey, bool),
    CheckIdle(NodeNumber, u64),
    /// Checks a Machine that autostop has withdrawn at this time.
    CheckWithdrawal(NodeNumber, MachineId, Micros),
    /// Probes a health check that has failed.
    ProbeCheck(NodeNumber, MachineId),
    /// Publishes a failure of a health check that was held back.
    PublishHealth(NodeNumber, MachineId),
    /// The timeout for an owner's answer to a stop request.
    StopTimeout(NodeNumber, u64, u64, u32),
    RelayConnectTimeout(NodeNumber, u64, (u64, u32)),
    /// The timeout for an edge's answer to a hint.
    HintTimeout(NodeNumber, u64, u64),
    /// Resumes a waiting request, if it is still in the wait with this number. A request that was woken has
    /// no number and is always resumed.
    Resume(NodeNumber, u64, u64, Option<u32>, WakeReason),
    /// The timeout of a request.
    Late(NodeNumber, u64, u64),
    HealAll,
    /// Checks that all views are equal.
    CompareViews,
}

impl Packet {
    pub(super) fn answered_attempt(&self) -> Option<(u64, u32)> {
        match self {
            Self::Admitted { request, attempt, .. }
            | Self::Refused { request, attempt, .. }
            | Self::Head { request, attempt, .. }
            | Self::Reset { request, attempt, .. } => Some((*request, *attempt)),
            Self::Ping(_)
            | Self::Pong(_)
            | Self::Open(_)
            | Self::GetConfig(_)
            | Self::Config(..)
            | Self::SlotFree { .. }
            | Self::SlotFreeAnswer { .. }
            | Self::Demand(..)
            | Self::StartRequest(_)
            | Self::StartAnswer { .. }
            | Self::StopRequest { .. }
            | Self::StopAnswer { .. } => None,
        }
    }
}

impl Event {
    /// Returns the node that must not be paused when the event is handled.
    pub(super) fn node(&self) -> Option<NodeNumber> {
        match self {
            Self::Input(_) | Self::HealAll | Self::CompareViews => None,
            Self::Gossip(event) => Some(event.node()),
            Self::Store(event) => Some(event.node()),
            Self::ClientRequest { edge, .. } => Some(*edge),
            Self::Packet { to, .. } => Some(*to),
            Self::Resend { from, .. } => Some(*from),
            Self::Fold(node, _)
            | Self::Probe(node, _)
            | Self::Served(node, ..)
            | Self::ProcessChanged(node, ..)
            | Self::Silent(node, ..)
            | Self::HintTimeout(node, ..)
            | Self::RelayConnectTimeout(node, ..)
            | Self::SendDemand(node, ..)
            | Self::CheckIdle(node, ..)
            | Self::CheckWithdrawal(node, ..)
            | Self::ProbeCheck(node, _)
            | Self::PublishHealth(node, _)
            | Self::StopTimeout(node, ..)
            | Self::Resume(node, ..)
            | Self::Late(node, ..) => Some(*node),
        }
    }
}
