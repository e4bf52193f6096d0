//! The endpoints of tunnels: this node's key, and the keys and addresses of the remote sides.

use std::fmt;
use std::net::SocketAddr;

use boringtun::x25519::{PublicKey, StaticSecret};
use imbl::{OrdMap, OrdSet};
use skein_model::NodeNumber;
use skein_model::key::WireGuardEndpoint;
use skein_model::sixpn::FIRST_PEER;

/// The private key of a node.
#[derive(Clone)]
pub struct MeshSecret(pub(crate) StaticSecret);

impl fmt::Debug for MeshSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("MeshSecret")
    }
}

impl MeshSecret {
    /// Creates the key from 32 secret bytes.
    pub fn new(secret: [u8; 32]) -> Self {
        Self(StaticSecret::from(secret))
    }

    pub fn public(&self) -> [u8; 32] {
        PublicKey::from(&self.0).to_bytes()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TunnelRemote {
    /// Another node.
    Node(NodeNumber),
    /// A user's laptop, by its number, which is at least [`FIRST_PEER`].
    Laptop(u32),
}

/// Set in the indexes of tunnels to users' laptops, and clear in those of tunnels to nodes. An index has 24
/// bits: boringtun uses the other 8 bits of the receiver index in datagrams to number the sessions of the
/// tunnel.
const LAPTOP_BIT: u32 = 1 << 23;

impl TunnelRemote {
    pub(crate) fn index(self) -> u32 {
        match self {
            Self::Node(node) => node.0,
            Self::Laptop(number) => (number - FIRST_PEER) | LAPTOP_BIT,
        }
    }

    pub(crate) fn of_index(index: u32) -> Self {
        if index & LAPTOP_BIT == 0 {
            Self::Node(NodeNumber(index))
        } else {
            Self::Laptop((index & !LAPTOP_BIT) + FIRST_PEER)
        }
    }
}

/// The key and the address of the remote side of a tunnel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TunnelEndpoint {
    /// Its public key (Curve25519).
    pub key: [u8; 32],
    /// The address on which it listens; `None` if it may connect from any address.
    pub address: Option<SocketAddr>,
}

impl From<WireGuardEndpoint> for TunnelEndpoint {
    fn from(end: WireGuardEndpoint) -> Self {
        Self { key: end.key, address: Some(end.at) }
    }
}

/// The remote sides that may have a tunnel to this node. A clone shares its memory, so that one change is cheap
/// even with thousands of peers.
#[derive(Debug, Clone, Default)]
pub(crate) struct KnownEndpoints {
    pub(crate) endpoints: OrdMap<TunnelRemote, TunnelEndpoint>,
    by_key: OrdSet<([u8; 32], TunnelRemote)>,
}

impl KnownEndpoints {
    /// Replaces or removes the endpoint of a remote side.
    pub(crate) fn set(&mut self, remote: TunnelRemote, endpoint: Option<TunnelEndpoint>) {
        if let Some(previous) = self.endpoints.remove(&remote) {
            self.by_key.remove(&(previous.key, remote));
        }
        if let Some(endpoint) = endpoint {
            self.endpoints.insert(remote, endpoint);
            self.by_key.insert((endpoint.key, remote));
        }
    }

    /// The remote side with this key. If several have it, it belongs to the first one.
    pub(crate) fn with_key(&self, key: [u8; 32]) -> Option<TunnelRemote> {
        let (found, remote) = self.by_key.get_next(&(key, TunnelRemote::Node(NodeNumber(0))))?;
        (*found == key).then_some(*remote)
    }
}
