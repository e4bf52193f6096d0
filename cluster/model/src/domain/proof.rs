//! What a check of the DNS records of a host name has found. The cluster store stores these results.

use serde::{Deserialize, Serialize};

/// How it was proven that a host name belongs to an app.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Proof {
    /// The name has an IPv6 address of the app, shared addresses where those suffice, or in a testbed a loopback address.
    /// Also stands for names below the cluster's base domain, which need no proof.
    Address,
    /// `_acme-challenge` is delegated to the app. This proof does not allow imported certificates.
    Delegation,
    /// A TXT record at `_fly-ownership` names the app or its organization.
    Text,
    /// The operator confirmed that the name belongs to the app, in a cluster whose names are not in public DNS.
    Operator,
}

/// Which DNS settings of a host name are correct. Each field corresponds to one of
/// `Validation` in the API.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Configured {
    /// A certificate authority that connects to port 443 of the name reaches an edge.
    pub alpn: bool,
    /// `_acme-challenge` is delegated to the name that the cluster serves for this host name.
    pub dns: bool,
    /// A certificate authority that connects to port 80 of the name reaches an edge, possibly through a
    /// proxy.
    pub http: bool,
    /// A TXT record at `_fly-ownership` names the app or its organization.
    pub text: bool,
}
