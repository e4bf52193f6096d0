//! The cluster layer of a node: identity, connections to other nodes, gossip, and the published cluster view.
//!
//! The decisions are in `skein-model`. This crate does the I/O, keeps the state, and publishes it as
//! an immutable cluster view that readers load without a lock.

pub mod admission;
pub mod backhaul;
pub mod barrier;
pub mod bulk;
pub mod certificate_time;
pub mod certificates;
pub mod configs;
pub mod disk;
pub mod echo;
pub mod gossip;
pub mod identity;
pub mod interface;
pub mod join;
mod key_pair;
pub mod link;
pub mod local;
pub mod mesh;
pub mod metrics;
pub mod packet_batch;
pub mod publish;
pub mod published_view;
pub mod sealed;
pub mod server_errors;
pub mod sockets;
pub mod startup;
pub mod statics;
pub mod supervision;
pub mod token;

pub use backhaul::{
    Backhaul, BackhaulConfig, DuplicateProcess, FrameStream, Inbound, JoinPolicy, PeerRecord, Peers,
};
pub use gossip::{Gossip, GossipConfig, GossipTransport, Members};
pub use identity::{Authority, Identity};
pub use link::LinkTable;
pub use local::{Destination, LastExit, LocalMachine, LocalPublisher, LocalReader, OwnAddresses, Upstream};
pub use published_view::{ClusterViewPublisher, ClusterViewReader};
pub use sockets::NamespaceSockets;
pub use supervision::{BoxFuture, TaskSupervisor, Tasks};
