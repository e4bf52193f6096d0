//! The messages of `GET /skein/v1/events`, a stream of server-sent events for live views of the cluster.
//!
//! The first event, `state`, has all rows. Each further event, `changes`, has the rows that changed; a row that no
//! longer exists is `null`. After a `state` event, the receiver forgets all earlier rows.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use skein_model::event::{AppLabel, Event, EventKind, SpanRef, TraceKind};
use skein_model::id::{AppName, MachineId, NodeName, NodeNumber, OrgId, OrgSlug};
use skein_model::machine::MachineState;
use skein_model::region::RegionCode;

use crate::activity::{RequestSummary, Sums};

/// Rows by key. `null` means a row that no longer exists.
pub type Rows<K, V> = BTreeMap<K, Option<V>>;

/// A message of the stream. Fields without content are left out.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct EventJson {
    /// The time of the message, in milliseconds since 1970 on the answering node's clock.
    pub at_ms: u64,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub regions: Rows<RegionCode, RegionRow>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub nodes: Rows<NodeNumber, NodeRow>,
    /// The apps that the caller can see.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub apps: Rows<AppName, AppRow>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub machines: Rows<MachineId, MachineRow>,
    /// The links between regions. The key is the codes of both regions in alphabetical order, such as `iad-lhr`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub links: Rows<String, LinkRow>,
    /// Requests that ended since the last message: all of them if there are few, and a sample otherwise. The first
    /// message has the most recent requests.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub requests: Vec<RequestSummary>,
    /// What has happened since the last message. The first message has the most recent events.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub events: Vec<EventRow>,
    /// The traffic of the last period. A new period begins about once a second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub traffic: Option<TrafficJson>,
}

/// An event of a node, without its error, which may quote an app's output.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventRow {
    #[serde(flatten)]
    pub id: SpanRef,
    pub kind: EventKind,
    /// When it ended, in milliseconds since 1970.
    pub at_ms: u64,
    pub text: String,
    pub failed: bool,
    /// The other nodes that it is about.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<NodeName>,
    /// The app's organization, in the reports between nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub org_id: Option<OrgId>,
}

impl EventRow {
    pub fn new(event: &Event, app: Option<&AppLabel>) -> Self {
        Self {
            id: event.id,
            kind: event.kind,
            at_ms: event.end_us / 1_000,
            text: event.text.clone(),
            failed: event.error.is_some(),
            nodes: event.nodes.clone(),
            org_id: app.map(|app| app.org_id),
        }
    }

    /// Whether every organization may see it. They all see the nodes.
    pub fn is_public(&self) -> bool {
        matches!(self.kind.trace_kind(), TraceKind::Node | TraceKind::Election)
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RegionRow {
    /// The city.
    pub name: String,
    /// Degrees north.
    pub latitude: f64,
    /// Degrees east.
    pub longitude: f64,
}

/// A node, from the point of view of the answering node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRow {
    pub name: NodeName,
    pub region: RegionCode,
    /// Whether gossip counts the node as alive.
    pub alive: bool,
    pub draining: bool,
    /// Whether the node does not answer most of the others.
    pub silent: bool,
    /// Whether the node leads the cluster store.
    pub leader: bool,
    /// Why the node cannot follow the cluster store or update its cluster view; `null` when there is no problem.
    pub trouble: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<skein_model::disk::DiskReport>,
    /// Whether DNS and anycast send clients to the node, and why not, in words.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub clients: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppRow {
    pub org: Option<OrgSlug>,
    /// The number of its latest release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub release: Option<u32>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineRow {
    pub app: Option<AppName>,
    pub node: NodeNumber,
    pub state: MachineState,
    /// Whether the Machine's health checks pass.
    pub healthy: bool,
    pub cordoned: bool,
    /// The soft limit of the first service, in requests or connections in flight; `null` for a Machine without
    /// services.
    pub soft_limit: Option<u32>,
    /// The hard limit of the first service; `null` if there is none.
    pub hard_limit: Option<u32>,
}

/// The links between the nodes of two regions.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LinkRow {
    /// The round trip in milliseconds.
    pub rtt_ms: f64,
    /// The number of links, in both directions.
    pub links: u32,
    /// The number of links whose other end does not answer.
    pub silent: u32,
    /// The share of packets that were lost in the last seconds, 0 to 1.
    pub loss: f64,
    /// The Mbit/s of the last period, in both directions together.
    #[serde(default)]
    pub mbit: f64,
}

/// The requests that ended in a period of time.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct TrafficJson {
    /// The length of the period in milliseconds.
    pub period_ms: u64,
    /// The apps with requests. Only the busiest are listed.
    pub apps: BTreeMap<AppName, TrafficRow>,
    /// The nodes whose edges received the requests. Empty unless the caller has the operator's token.
    pub nodes: BTreeMap<NodeNumber, TrafficRow>,
    /// All requests of the cluster if the caller has the operator's token, and otherwise the sum of `apps`.
    pub total: TrafficRow,
    /// The number of requests in flight at each Machine, in its busiest service. Idle Machines are left out.
    pub in_flight: BTreeMap<MachineId, u32>,
}

/// Numbers of requests and their latency.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct TrafficRow {
    pub requests: u64,
    /// The number of requests that were answered with a status of 500 or more.
    pub errors: u64,
    /// The median latency in milliseconds; `null` without requests.
    pub p50_ms: Option<f64>,
    /// The latency that 95 % of the requests did not exceed, in milliseconds.
    pub p95_ms: Option<f64>,
}

impl From<&Sums> for TrafficRow {
    fn from(sums: &Sums) -> Self {
        Self {
            requests: sums.requests(),
            errors: sums.errors,
            p50_ms: sums.quantile_ms(0.5),
            p95_ms: sums.quantile_ms(0.95),
        }
    }
}
