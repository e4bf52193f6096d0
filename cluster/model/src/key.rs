//! Keys and values of the gossip state: what each node tells all others about itself and its Machines.
//!
//! A key or version that this build does not know is skipped and counted, and is not an error. Readers
//! support a new field one version before writers use it.

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::id::{MachineId, NodeName, NodeNumber};
use crate::region::RegionCode;

/// A key of a node's gossip state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum GossipKey {
    /// `node`: a [`NodeRecord`].
    Node,
    /// `trouble`: a string that says why the node cannot follow the cluster store or update its cluster view. Present
    /// only while the problem lasts.
    Trouble,
    /// `edge`: a [`crate::edges::EdgeReport`], from format level 3.
    Edge,
    /// `disk`: a [`crate::disk::DiskReport`], from format level 4.
    Disk,
    /// `room`: a [`crate::room::Room`], from format level 5.
    Room,
    /// `m/<Machine id>`: a [`crate::record::MachineRecord`].
    Machine(MachineId),
}

/// A key that this build does not know.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("gossip key {0:?} is not known here")]
pub struct UnknownKey(pub String);

impl fmt::Display for GossipKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node => f.write_str("node"),
            Self::Trouble => f.write_str("trouble"),
            Self::Disk => f.write_str("disk"),
            Self::Room => f.write_str("room"),
            Self::Edge => f.write_str("edge"),
            Self::Machine(id) => write!(f, "m/{id}"),
        }
    }
}

impl FromStr for GossipKey {
    type Err = UnknownKey;
    fn from_str(text: &str) -> Result<Self, UnknownKey> {
        let unknown = || UnknownKey(text.chars().take(80).collect());
        match text.split_once('/') {
            None if text == "node" => Ok(Self::Node),
            None if text == "trouble" => Ok(Self::Trouble),
            None if text == "disk" => Ok(Self::Disk),
            None if text == "room" => Ok(Self::Room),
            None if text == "edge" => Ok(Self::Edge),
            Some(("m", id)) => id.parse().map(Self::Machine).map_err(|_| unknown()),
            _ => Err(unknown()),
        }
    }
}

/// A node's description of itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    pub number: NodeNumber,
    pub name: NodeName,
    pub region: RegionCode,
    pub backhaul: SocketAddr,
    pub api: SocketAddr,
    /// Whether the node is draining: it admits no new requests and finishes those in flight.
    pub draining: bool,
    /// [`Build::to_record`](crate::build::Build::to_record).
    pub build: String,
    /// The node's end of the private network between nodes, or `None` for builds without it.
    pub wireguard: Option<WireGuardEndpoint>,
}

crate::formats! { NodeRecord: "node record", }

/// The WireGuard endpoint at which a node receives packets from Machines of other nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WireGuardEndpoint {
    /// The address of the endpoint.
    pub at: SocketAddr,
    /// The public key (Curve25519).
    pub key: [u8; 32],
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn machine_keys_round_trip(bits: u64) {
            let key = GossipKey::Machine(MachineId::from_bits(bits));
            prop_assert_eq!(key.to_string().parse::<GossipKey>().unwrap(), key);
        }

        #[test]
        fn parsing_arbitrary_text_never_panics(text in ".{0,40}") {
            if let Ok(key) = text.parse::<GossipKey>() { prop_assert_eq!(key.to_string(), text); }
        }
    }
}
