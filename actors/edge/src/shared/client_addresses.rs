//! The addresses of a client's connection.

use std::net::SocketAddr;

use skein_model::sixpn::{self, FlowAddresses};

/// The addresses of both ends of a client's connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ClientAddresses {
    pub(crate) client: SocketAddr,
    /// The public address and port that the client connected to.
    pub(crate) public: SocketAddr,
    /// Whether the connection's PROXY header names no client, for example because a load balancer opened the
    /// connection for a health check. `client` is then the address of the balancer.
    pub(crate) has_no_client: bool,
    /// Whether the client connected to a local port to which the public one is mapped, as in a testbed.
    pub(crate) is_mapped: bool,
}

impl ClientAddresses {
    /// The connection, if its client is in a private network.
    pub(crate) fn private_connection(self) -> Option<FlowAddresses> {
        let is_private = sixpn::private_address(self.client.ip()).is_some();
        is_private.then_some(FlowAddresses { from: self.client, to: self.public })
    }
}
