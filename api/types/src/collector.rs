//! The collector to which all nodes send their telemetry.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use skein_model::{AppName, OrgSlug};

/// Viewers colour spans by their service, so each node gets a name of its own.
pub const DEFAULT_SERVICE_NAME: &str = "skein-{node}";

/// The body of `PUT /skein/v1/collector`.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SetCollector {
    pub url: String,
    /// The `service.name` of nodes, with `{node}` and `{region}`.
    pub service_name: Option<String>,
    pub headers: BTreeMap<String, String>,
    /// The organization of the app. It has to be named if others than the operator can deploy there.
    pub org: Option<OrgSlug>,
    /// Whether a name in `.internal` belongs to the servers' own network, and not to an app.
    pub is_outside: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CollectorJson {
    pub url: String,
    /// `None` for a host outside the cluster.
    pub app: Option<AppName>,
    pub service_name: String,
}
