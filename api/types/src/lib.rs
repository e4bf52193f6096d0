//! The JSON types of the API, which its server and its client share. This file has those of `/skein/v1`, Skein's
//! additions to the Machines API.

pub mod activity;
pub mod actors;
pub mod address_check;
pub mod apps;
pub mod backups;
pub mod certificates;
pub mod collector;
pub mod egress;
pub mod events;
pub mod images;
pub mod ips;
pub mod machines;
pub mod private;
pub mod releases;
pub mod secrets;
pub mod servers;
pub mod session;
pub mod trace;
pub mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use skein_model::fault::LinkRule;
use skein_model::id::{AppName, MachineId, NetworkId, NodeName, NodeNumber, OrgSlug, ProcessGroup};
use skein_model::machine::MachineState;
use skein_model::region::RegionCode;

/// The contents of `cluster.json`, which `skein up --detach --json` also prints.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterJson {
    pub name: String,
    /// The API of the cluster. It works as long as any node is alive.
    pub api: ApiJson,
    /// The URL of the dashboard, with its token; `null` in the files of older versions.
    pub dashboard: Option<String>,
    /// The OTLP receivers for traces.
    pub otlp: OtlpJson,
    /// The path of the PEM file with the certificate authority that clients have to trust.
    pub ca: Option<PathBuf>,
    /// The isolation of Machines: `netns` or `portable`.
    pub isolation: String,
    pub nodes: Vec<RunningNodeJson>,
    /// Only in the output of `skein up`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub apps: UrlsJson,
}

/// The apps that serve HTTP at a public address.
pub type UrlsJson = BTreeMap<AppName, AppUrlsJson>;

/// Where an app is opened. Each URL ends with a slash.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppUrlsJson {
    /// `https` if the app redirects there or has no other, else `http`.
    pub url: String,
    pub http: Option<String>,
    pub https: Option<String>,
    /// In a testbed: the same as `url`, at a port of `localhost` that serves only this app, through any live node.
    pub direct: Option<String>,
    /// A public address that only this app has.
    pub own_address: Option<IpAddr>,
}

impl AppUrlsJson {
    /// Whether clients have to use HTTPS.
    pub fn is_secure(&self) -> bool {
        self.url.starts_with("https:")
    }
}

/// The address of the API and a token for it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiJson {
    /// `http://127.0.0.1:…`.
    pub url: String,
    pub token: String,
}

/// The URLs of the OTLP receivers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OtlpJson {
    /// The gRPC receiver, `http://127.0.0.1:…`.
    pub grpc: String,
    /// The HTTP receiver, `http://127.0.0.1:…`. Traces go to `/v1/traces` below it.
    pub http: String,
}

/// The process and the addresses of a node, which it writes to `bound.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunningNodeJson {
    pub name: NodeName,
    pub region: RegionCode,
    /// The id of the node's process.
    pub pid: u32,
    pub api: String,
    pub metrics: String,
    /// The address of the node's DNS server; `null` in the files of older versions.
    pub dns: Option<String>,
    /// The address of the node's WireGuard gateway; `null` in the files of older versions.
    pub wireguard: Option<String>,
    pub data_dir: PathBuf,
}

/// The DNS server's answer to a question.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DigJson {
    /// The response code as `dig` writes it, for example `NXDOMAIN`.
    pub rcode: String,
    /// One element for each record: an address, or the text of a TXT record.
    pub answers: Vec<String>,
    /// For a public client: the edges that it is sent to.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub edges: Vec<NodeName>,
    /// For a public client: why it gets this answer, in sentences.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub reasons: Vec<String>,
}

/// The [`NodeJson::trouble`] of a node whose cluster view is no longer updated.
pub const STALE_VIEW: &str = "its view of the cluster is not updated";

/// A node, from the point of view of the node that answers the request.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NodeJson {
    pub number: NodeNumber,
    pub name: NodeName,
    pub region: RegionCode,
    /// Whether gossip counts the node as alive.
    pub alive: bool,
    pub draining: bool,
    /// Whether the node is suspect: it does not respond to the answering node.
    pub suspect: bool,
    /// The node's role in the cluster store: `leader`, `voter` or `learner`.
    pub registry: String,
    /// Why the node cannot follow the cluster store or trust its copy of it, and refuses API tokens; or [`STALE_VIEW`].
    /// Absent when there is no problem.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trouble: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<skein_model::disk::DiskReport>,
    /// Absent below format level 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub room: Option<skein_model::room::Room>,
    pub machines: usize,
    /// The round trip from the answering node, in milliseconds.
    pub rtt_ms: f64,
    /// The address of the node's API. The port is 0 if it is unknown.
    pub api: SocketAddr,
    /// The address at which clients reach the API with TLS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub api_tls: Option<SocketAddr>,
    /// Whether DNS and anycast send clients to the node, and why not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub edge: Option<skein_model::edges::EdgeAvailability>,
    #[serde(flatten)]
    pub build: skein_model::build::Build,
}

impl NodeJson {
    pub fn is_voter(&self) -> bool {
        matches!(self.registry.as_str(), "leader" | "voter")
    }

    /// Whether the node reports that its cluster view is no longer updated.
    pub fn is_stale(&self) -> bool {
        self.trouble.as_deref() == Some(STALE_VIEW)
    }
}

/// The status of the node that answers the request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusJson {
    pub node: NodeName,
    pub region: RegionCode,
    pub cluster: String,
    /// The domain below which every app is available, at `<app>.<base domain>`.
    #[serde(default)]
    pub base_domain: String,
    /// The isolation of Machines: `netns` or `portable`.
    pub isolation: String,
    pub version: String,
    pub snapshot: u64,
    /// The index of the last cluster store entry that the node applied.
    pub applied: u64,
    pub leader: Option<NodeNumber>,
    pub voters: Vec<NodeNumber>,
    /// Whether the request was made with the operator's token.
    #[serde(default)]
    pub operator: bool,
    /// The certificates that have expired or expire within two weeks, of the apps that the caller can see.
    #[serde(default)]
    pub expiring: Vec<certificates::ExpiringJson>,
    /// The architecture of the node's images, such as `amd64`. `None` until every node has a version that stores images.
    #[serde(default)]
    pub image_architecture: Option<String>,
    /// Whether every node has a binary that stores releases.
    #[serde(default)]
    pub has_releases: bool,
    /// Whether secrets, restarts and moves are releases too, and a release can be partial or cancelled.
    #[serde(default)]
    pub has_rollouts: bool,
    /// Whether the cluster replaces the Machines of removed nodes, and records every change of their volumes.
    #[serde(default)]
    pub remembers_machines: bool,
    /// What the apps that the caller can see have lost with removed nodes.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub missing: BTreeMap<AppName, releases::MissingJson>,
    /// Their Machines that share a server needlessly.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub crowded: BTreeMap<AppName, Vec<releases::CrowdedJson>>,
    /// The id of the node's host, if the cluster has no other.
    #[serde(default)]
    pub computer: Option<String>,
    /// What is wrong with the cluster's backups. Only the operator gets it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_trouble: Option<String>,
}

/// A Machine, as the cluster view of the answering node has it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeenMachineJson {
    pub id: MachineId,
    pub app: Option<AppName>,
    /// `None` from a node of an earlier version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<ProcessGroup>,
    pub node: NodeNumber,
    pub region: RegionCode,
    pub state: MachineState,
    /// Whether the Machine's health checks pass.
    pub healthy: bool,
    pub cordoned: bool,
    /// When the Machine's state last changed, in milliseconds since 1970 on the clock of the Machine's node.
    pub changed_ms: u64,
    /// When the answering node received the Machine's current record, in milliseconds since 1970 on its own clock. A
    /// record is sent for each change, for example of the state, the health or the load.
    pub seen_ms: u64,
    /// Whether the answering node has the Machine's configuration. Without it, the node routes no requests to
    /// the Machine.
    pub configured: bool,
    /// Whether the Machine stands for an existing server.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub external: bool,
    /// The private network of its app.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<NetworkId>,
}

/// The body of `POST /skein/v1/testbed/nodes`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AddNodeJson {
    pub region: String,
}

/// A line of an app's log: output of a Machine, or an event.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogLineJson {
    /// When the line was written (RFC 3339).
    pub timestamp: String,
    pub app: String,
    /// `None` only for an error of the proxy that no Machine was involved in.
    pub instance: Option<MachineId>,
    pub region: RegionCode,
    pub node: NodeName,
    /// `stdout` or `stderr`; for an event `runner`, `health` or `proxy`.
    pub stream: String,
    /// The line without its line ending.
    pub message: String,
    /// A sequence number that grows with each line of the node.
    pub number: u64,
}

impl LogLineJson {
    /// Who wrote the line, as `fly logs` shows it, such as `app[1234]` or `proxy[1234]`.
    pub fn author(&self) -> String {
        let source = if matches!(self.stream.as_str(), "stdout" | "stderr") { "app" } else { &self.stream };
        format!("{source}[{}]", self.instance.map(|machine| machine.to_string()).unwrap_or_default())
    }
}

/// A request for the local address at which an app can be reached (`skein endpoint`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointRequest {
    pub app: AppName,
    /// The public port; 80 by default.
    #[serde(default = "port_80")]
    pub port: u16,
    /// Only return the address at this node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeName>,
    /// Only return the address at the node that the anycast proxy would choose for a client in this region.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// `tcp` (default) or `udp`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub protocol: Option<String>,
    /// Whether connections begin with a PROXY protocol header that contains the client's address, as those of
    /// the testbed's anycast proxy do.
    #[serde(rename = "told", default, skip_serializing_if = "std::ops::Not::not")]
    pub with_proxy_header: bool,
}

fn port_80() -> u16 {
    80
}

/// The certificate authority for apps.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthorityJson {
    /// The CA's certificate in PEM format, which clients have to trust.
    pub pem: String,
}

/// The local address at which a public address and port of a node can be reached.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointJson {
    pub node: NodeName,
    pub region: RegionCode,
    /// The public address.
    pub public: IpAddr,
    pub port: u16,
    /// The local address, `ip:port`.
    pub connect: SocketAddr,
    /// The address at which the node itself serves the public port (`public_bind`); `[::]:80` means all
    /// addresses of its server. Only the shared address has it, because clients reach the app there by its
    /// host name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public_bind: Option<SocketAddr>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrgJson {
    pub slug: OrgSlug,
    pub name: String,
    pub id: String,
}

/// An API token. The field `token` is only present in the response to the request that creates the token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenJson {
    /// The token's public id.
    pub id: String,
    pub name: String,
    /// The token's organization; `null` for a token of the whole cluster.
    pub org: Option<OrgSlug>,
    /// Whether the token only allows reading.
    pub read_only: bool,
    /// When the token was created (RFC 3339).
    pub created_at: String,
    /// When the token expires (RFC 3339).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<String>,
    /// The only app that the token gives access to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub app: Option<AppName>,
    /// The secret, which is shown once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
}

/// The request that creates an organization.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreateOrg {
    pub slug: OrgSlug,
    /// The organization's name. The slug is used if this is empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
}

/// Whether the apps of an organization may replay requests to its apps on other networks. The field name is
/// that of flyctl's output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CrossNetworkReplays {
    pub allow_all_cross_network_replays: bool,
}

/// Organizations to add to, or to remove from, the list of organizations that may replay requests to another
/// one. Either all of them are changed or none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplaySources {
    /// The slugs of the organizations, without duplicates.
    pub slugs: Vec<OrgSlug>,
}

/// The request that creates an API token. Unknown fields are refused: a misspelled `read_only` would create a
/// token that can write.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CreateToken {
    /// The token's organization. Absent for a token of the whole cluster, which only the operator can create.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub org: Option<OrgSlug>,
    /// Whether the token only allows reading.
    pub read_only: bool,
    pub name: String,
    /// The only app that the token gives access to. The token belongs to the app's organization.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub app: Option<AppName>,
    /// How long the token is valid, in seconds; at least 1. It never outlives the token that creates it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl_seconds: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CreateJoinToken {
    /// How many nodes can join with the token; at least 1.
    pub uses: u32,
    /// How long the token is valid, in seconds; at least 1.
    pub ttl_seconds: u64,
}

impl Default for CreateJoinToken {
    fn default() -> Self {
        Self { uses: 1, ttl_seconds: 3600 }
    }
}

/// A join token, which is shown once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinTokenJson {
    /// The token, for `skein node run --join`.
    pub token: String,
    /// The id by which the token is listed and revoked. Earlier versions send none.
    #[serde(default)]
    pub id: String,
}

/// A join token that can still be used, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedJoinTokenJson {
    /// The id by which the token is revoked.
    pub id: String,
    /// How many more nodes can join with the token.
    pub uses_left: u32,
    /// When the token was created, in RFC 3339.
    pub created_at: String,
    /// When the token expires, in RFC 3339.
    pub expires_at: String,
}

/// The network faults of a node's links.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct LinksJson {
    /// The faults that were added, one rule per peer. Links to other peers only have the simulated latency.
    pub rules: Vec<LinkJson>,
}

/// The faults of the link to one peer. Unknown fields are refused: a misspelled fault would do nothing.
// According to serde's documentation, `deny_unknown_fields` cannot be combined with `flatten`. It works when the
// flattened field is a struct, and a test checks that.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LinkJson {
    pub peer: NodeName,
    #[serde(flatten)]
    pub rule: LinkRule,
}

/// Responses of the API at one time.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SnapshotJson {
    /// The time in milliseconds since 1970.
    pub taken_ms: u64,
    pub responses: BTreeMap<String, Value>,
    /// The paths that could not be read, for example because a node did not answer.
    #[serde(default)]
    pub missing: BTreeSet<String>,
}

/// A header of responses to calls that have changed nothing, and for which another node has a better answer.
pub const ASK_ANOTHER_NODE: &str = "skein-ask-another-node";

/// The `Upgrade` header of calls that continue as a plain byte stream.
pub const STREAM_PROTOCOL: &str = "skein-stream";

/// The header by which the response of `/skein/v1/connect` confirms the parameter `framed`.
pub const FRAMED_HEADER: &str = "skein-framed";

/// The body of every error response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorJson {
    /// The message for users: what happened and what to do next.
    pub error: String,
    /// A code for programs, which the Machines API calls `status`.
    #[serde(rename = "status", default, skip_serializing_if = "Option::is_none")]
    pub code: Option<String>,
}

#[cfg(test)]
mod tests {
    use serde::de::DeserializeOwned;

    use super::egress::AllocateEgress;
    use super::private::CreatePeer;
    use super::*;

    fn error_of<T: DeserializeOwned + std::fmt::Debug>(json: &str) -> String {
        serde_json::from_str::<T>(json).unwrap_err().to_string()
    }

    #[test]
    fn requests_that_grant_something_refuse_unknown_members() {
        for (error, member) in [
            (error_of::<CreateToken>(r#"{"readonly": true}"#), "readonly"),
            (error_of::<CreateJoinToken>(r#"{"use": 1}"#), "use"),
            (error_of::<CreatePeer>(r#"{"name": "a", "public_key": "k", "net": "blue"}"#), "net"),
            (error_of::<AllocateEgress>(r#"{"region": "iad", "machin": "0123456789abcd"}"#), "machin"),
        ] {
            assert!(error.starts_with(&format!("unknown field `{member}`")), "{error}");
        }
    }

    #[test]
    fn misspelled_link_fault_is_refused() {
        let link: LinkJson = serde_json::from_str(r#"{"peer": "iad-1", "loss": 0.5, "cut": true}"#).unwrap();
        assert_eq!((link.rule.loss, link.rule.cut), (0.5, true));
        let error = error_of::<LinkJson>(r#"{"peer": "iad-1", "los": 0.5}"#);
        assert!(error.starts_with("unknown field `los`"), "{error}");
    }
}
