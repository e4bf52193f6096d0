//! What the command line and its helper on a server say to each other, as lines of JSON.
//!
//! During an upgrade the helper is of a later version, so requests and answers may only gain optional fields.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};
use skein_model::{NodeName, NodeNumber, RegionCode};

pub(super) use crate::local_node::CONFIG;

/// The hidden subcommand that runs the helper.
pub(crate) const HELPER_SUBCOMMAND: &str = "server-helper";
/// The first line of the helper. The server's shell may print others before it.
pub(super) const GREETING: &str = "skein server-helper 1";

pub(super) const BINARY: &str = "/usr/local/bin/skein";
pub(super) const ACME_ROOT: &str = "/etc/skein/acme-root.pem";
pub(super) const UNIT: &str = "/etc/systemd/system/skein.service";
pub(super) const MACHINES_UNIT: &str = "/etc/systemd/system/skein-machines.service";
pub(super) const DATA_DIR: &str = "/var/lib/skein";
/// The node's log on a server without systemd.
pub(super) const LOG: &str = "/var/log/skein.log";
/// The first line of a `node.toml` that these commands have written.
pub(super) const HEADING: &str = "# Written by `skein server`. After a change, restart the node.";
/// The port of the API without TLS, on loopback.
pub(super) const LOCAL_API_PORT: u16 = 4280;

/// Each answer is a `Result` with a string as its error.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// The answer is the server's [`Member`], if it has one.
    Inspect,
    /// The answer is the server's clock, in milliseconds since 1970.
    Clock,
    /// Checks that Machines can run. Opens the ports until the next change, and answers probes at those of UDP. From
    /// version 0.4.0 on, it has the last two fields, and the answer lists the `probes` that the server does not reach.
    Listen {
        tcp: Vec<u16>,
        udp: Vec<SocketAddr>,
        name_server: Option<SocketAddr>,
        #[serde(default)]
        probes: Vec<SocketAddr>,
    },
    /// The answer is the address of the interface from which the server reaches this one: itself, unless it is behind NAT.
    LocalAddress(IpAddr),
    /// Connects to the backhaul of a node. The answer is the reason for a failure, if any.
    Reach { node: SocketAddr, authority_sha256: [u8; 32] },
    /// The answer is the URL of the terms of a certificate authority, if it has any.
    Terms { directory: String, root: Option<String> },
    /// Sets up a new node, and answers when it is ready. After a failure the server is as before.
    Install { config: String, acme_root: Option<String> },
    /// Starts the server's node if it does not run, or if `config` replaces its `node.toml`.
    Start { config: Option<String> },
    /// Restarts the node with the helper's binary and units. After a failure it has the earlier ones again.
    Upgrade,
    /// From version 0.4.0 on: stops the node and its Machines, and removes the binary and the units.
    Uninstall { purge: bool },
}

/// The node that a server has. It has no `Debug` output, because it contains a token.
#[derive(Serialize, Deserialize)]
pub(super) struct Member {
    pub(super) name: NodeName,
    pub(super) number: Option<NodeNumber>,
    pub(super) region: RegionCode,
    /// The text of `node.toml`.
    pub(super) config: String,
    /// The certificate of the CA for nodes, as PEM.
    pub(super) authority: String,
    /// The content of `operator.token`.
    pub(super) token: Option<String>,
    /// Whether the node runs, and with the helper's binary and units.
    pub(super) runs_helper_program: bool,
    /// Whether the node can restart without a drain.
    #[serde(default)]
    pub(super) hands_over: bool,
    pub(super) pid: Option<u32>,
}
