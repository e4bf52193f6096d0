//! Queries between nodes, and their answers.

use std::net::IpAddr;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::invalidation::Invalidation;
use crate::codec;
use crate::event::Period;
use crate::facts::AddressPair;
use crate::id::{AppId, ConfigHash, HostName, MachineId, NodeNumber};
use crate::image::Digest;
use crate::isolation::Isolation;
use crate::region::RegionCode;

/// A query from one node to another. Add new variants at the end: a node that does not know a variant
/// answers with an error.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Query {
    Api(ApiCall),
    /// The configuration with this hash, as JSON. The answer is empty if the hash is unknown.
    Config(ConfigHash),
    /// A Raft message or a proposal for the Raft leader, in the cluster store's own encoding.
    ClusterStore(#[serde(with = "codec::byte_string")] Vec<u8>),
    /// The receiving node's gossip version and applied cluster store index. The answer is a [`NodeVersions`].
    Version,
    /// The node answers when it has seen all these versions, or after a timeout.
    Barrier(Vec<NodeVersions>),
    /// An empty query that measures the round-trip time.
    Ping,
    /// A Machine that refused a request of the receiving node's edge has a free slot. The answer is a `bool`:
    /// whether a request waits for it.
    SlotFree(FreeSlot),
    /// The routing decisions of the node's edge for a request, looked up by request id or trace id. The
    /// answer is a `RequestRecord` of `skein-routing` as JSON, or empty if the request is unknown.
    Explain(String),
    /// An edge's demand for Machines of an app in the receiving node's region. The receiving node decides
    /// which Machines to start there. The answer is empty. The demand expires quickly, so the edge repeats it
    /// while requests wait.
    Demand {
        app: AppId,
        /// The public port.
        port: u16,
        region: RegionCode,
        /// Number of requests at this edge that wait for a start.
        waiting: u32,
        /// Number of requests from this edge in flight at the app's Machines in the region.
        in_flight: u32,
    },
    /// Asks the receiving node to start this Machine, because of traffic for its app.
    Start(MachineId),
    /// Asks the receiving node to stop or suspend this Machine, which appears to be surplus.
    StopIdle {
        machine: MachineId,
        /// Whether to suspend the Machine, if possible, instead of stopping it.
        suspend: bool,
    },
    /// Cached replays that the node's edge must drop. The answer is empty.
    InvalidateReplays(Vec<Invalidation>),
    /// The challenge for a host name that the asking edge does not know. The answer is a
    /// [`Challenge`](crate::facts::Challenge), or empty if there is none.
    Challenge(HostName),
    /// The address at which the asking node listens, according to the cluster store. The answer is a
    /// [`SocketAddr`](std::net::SocketAddr), or empty if the cluster store does not know the node.
    ListenAddress,
    /// The newest format level that the node's binary reads, as a `u32`. Binaries of the first version do
    /// not know this query and answer with an error.
    Level,
    /// The static egress addresses of the node's server. The answer is an [`EgressOffer`].
    EgressOffer,
    /// What the receiving node did since the last such query of the asking node. The answer is a
    /// `NodeReport` of `skein-api-types` as JSON.
    Activity,
    /// From format level 3 on, a part of a blob of an image. The answer has `length` bytes.
    Blob {
        digest: Digest,
        offset: u64,
        length: u32,
    },
    /// From format level 3 on, work on images. The request and the answer are JSON of `skein-images`.
    Images(String),
    /// From format level 3 on, work for backups and for copies of volumes, in the encoding of `skein-backups`.
    Backups(#[serde(with = "codec::byte_string")] Vec<u8>),
    /// From format level 3 on, a part of an archive that [`Self::Backups`] has made. The answer has `length` bytes.
    Archive {
        name: u64,
        offset: u64,
        length: u32,
    },
    /// From format level 3 on, the keys that the cluster is about to use. The answer is empty, and comes when they are
    /// on the node's disk.
    OfferKeys(ClusterKeys),
    /// From format level 3 on, the keys that the node uses. The answer is a [`ClusterKeys`].
    Keys,
    /// The node's wall clock. The answer has the microseconds since 1970 in eight bytes, most significant first.
    Clock,
    /// From format level 4 on, a call on a directory of backups, in the encoding of `skein-backups`.
    BackupDirectory(#[serde(with = "codec::byte_string")] Vec<u8>),
    /// From format level 4 on. The answer has the [`VolumeSizes`](crate::disk::VolumeSizes) of the app on the node.
    VolumeSizes(AppId),
    /// From format level 4 on: the sender restarts, so requests for it wait for its next connection. The answer is empty.
    Restarting,
    /// From format level 4 on. The answer has the latest events of these Machines, as JSON.
    MachineEvents(Vec<MachineId>),
    /// From format level 5 on. The answer has the [`DependencyFault`](crate::event::DependencyFault)s of these Machines in
    /// that time, as JSON.
    DependencyFaults(Vec<MachineId>, Period),
    /// From format level 6 on: the sender will restart within this many milliseconds, so requests prefer other nodes. The
    /// answer is empty.
    Leaving(u32),
}

/// A data key, and the CA for nodes whose key it encrypts.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterKeys {
    pub data_key: [u8; 32],
    /// The certificate, in DER.
    pub authority: Vec<u8>,
}

impl std::fmt::Debug for ClusterKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ClusterKeys(…)")
    }
}

impl Query {
    /// Whether the query may be forwarded through an intermediate node.
    pub fn relay_policy(&self) -> RelayPolicy {
        match self {
            Self::Ping
            | Self::Restarting
            | Self::Leaving(_)
            | Self::ListenAddress
            | Self::EgressOffer
            | Self::OfferKeys(_)
            | Self::Keys
            | Self::Clock => RelayPolicy::Never,
            Self::StopIdle { .. }
            | Self::SlotFree(_)
            | Self::Activity
            | Self::ClusterStore(_)
            | Self::Backups(_)
            | Self::BackupDirectory(_)
            | Self::VolumeSizes(_)
            | Self::Images(_) => RelayPolicy::Instead,
            Self::Api(call) if call.method != "GET" => RelayPolicy::Instead,
            Self::Api(_)
            | Self::Config(_)
            | Self::Blob { .. }
            | Self::Archive { .. }
            | Self::Version
            | Self::Barrier(_)
            | Self::Explain(_)
            | Self::MachineEvents(_)
            | Self::DependencyFaults(..)
            | Self::Demand { .. }
            | Self::Start(_)
            | Self::InvalidateReplays(_)
            | Self::Challenge(_)
            | Self::Level => RelayPolicy::Beside,
        }
    }
}

/// Whether a query may be forwarded through an intermediate node when the direct link is down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RelayPolicy {
    /// Never: the query is about the direct link or connections over it, or carries the cluster's keys.
    Never,
    /// Only instead of the direct link, since the query has side effects and must not arrive twice.
    Instead,
    /// In parallel with the direct link, since a duplicate does no harm.
    Beside,
}

/// What a node offers for static egress addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EgressOffer {
    /// The configured addresses from which connections can leave now.
    pub pairs: Vec<AddressPair>,
    /// The configured addresses that no interface of the server has.
    pub missing: Vec<IpAddr>,
    /// The isolation of the node's Machines. Only those with networks of their own can use the addresses.
    pub isolation: Isolation,
}

/// A worker's hint that a Machine has a free slot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FreeSlot {
    pub app: AppId,
    pub machine: MachineId,
    /// Index of the service in the Machine's configuration.
    pub service: u16,
    /// Number of requests in flight at the Machine.
    pub load: u32,
}

/// The versions of the cluster state that a node has reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeVersions {
    pub node: NodeNumber,
    /// Generation of the node's gossip state.
    pub generation: u64,
    /// Version of the node's gossip state.
    pub version: u64,
    /// Index of the last cluster store entry that the node applied.
    pub applied: u64,
}

/// An API call that is forwarded to the owning node. It includes the API token, which the owning node checks
/// again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiCall {
    pub method: String,
    /// Path and query.
    pub target: String,
    pub headers: Vec<(String, Bytes)>,
    pub body: Bytes,
}

/// The response to an [`ApiCall`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiAnswer {
    pub status: u16,
    pub headers: Vec<(String, Bytes)>,
    pub body: Bytes,
}

crate::formats! {
    ClusterKeys: "keys of the cluster",
    EgressOffer: "offer of egress addresses",
    NodeVersions: "version of a node's state",
    ApiAnswer: "answer of the API",
}
