//! The cluster's model: ids, the facts of the cluster store, the cluster view, and the formats that nodes store and
//! exchange.
//!
//! The crate opens no sockets, spawns no tasks and reads no clock. The current time and a source of
//! randomness ([`Random`]) are parameters, so the same code runs in a node, in property tests and in the simulator.
//!
//! Every node has two roles. As an *edge*, it receives the requests of clients and chooses a Machine for each. As a
//! *worker*, it runs Machines, and admits or refuses the requests that edges send to them.

pub mod age;
pub mod app_faults;
pub mod attr;
pub mod build;
pub mod cluster_view;
pub mod code;
pub mod codec;
pub mod collector;
pub mod dependency_use;
pub mod disk;
pub mod domain;
pub mod edge_tracker;
pub mod edges;
pub mod event;
pub mod facts;
pub mod fault;
pub mod id;
pub mod image;
pub mod invariants;
pub mod isolation;
pub mod key;
pub mod latency;
pub mod load;
pub mod local_ports;
pub mod machine;
pub mod node_faults;
mod node_label;
pub mod policy;
pub mod proxy_header;
pub mod record;
pub mod region;
pub mod relay;
pub mod room;
pub mod sampling;
pub mod service;
pub mod sixpn;
pub mod slot_reservations;
pub mod suspicion;
pub mod tls;
pub mod udp;
pub mod wire;

// The tests of this crate cannot link `skein-testing`: its fixtures would have the types of a second copy of this crate.
#[cfg(test)]
extern crate self as skein_model;
#[cfg(test)]
#[path = "../../testing/src/lib.rs"]
pub mod testing;

pub use id::{
    AppId, AppName, ConfigHash, HostName, MachineId, NetworkId, NetworkName, NodeName, NodeNumber, OrgId,
    OrgSlug, PeerName, PolicyId, ProcessGroup, RequestId, SecretName, SnapshotId, TokenId, TraceId,
    VersionId, VolumeId, VolumeName,
};
pub use node_label::NodeLabel;
pub use random::Random;
pub use region::RegionCode;
pub use skein_random as random;
