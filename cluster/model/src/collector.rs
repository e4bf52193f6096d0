//! The collectors of telemetry, as nodes report them and the operator names them.

use serde::{Deserialize, Serialize};

/// Whether the telemetry of a node reaches one of its collectors.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CollectorStatus {
    /// The scheme, host and port. The rest of a URL may hold a secret.
    pub origin: String,
    /// Whether it is the collector of the cluster, and not one of the node's own settings.
    pub is_shared: bool,
    #[serde(flatten)]
    pub state: CollectorState,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "snake_case")]
pub enum CollectorState {
    /// The node has had nothing to send that the collector takes.
    Unused,
    /// The first request has not ended.
    Pending,
    Receiving,
    Failing {
        cause: String,
    },
}

/// The label of a private host name that stands for an app, in lower case: `jaeger` of `iad.jaeger.internal`.
pub fn app_label(host: &str) -> Option<String> {
    let host = host.trim_end_matches('.').to_ascii_lowercase();
    let name = host.strip_suffix(".internal").or_else(|| host.strip_suffix(".flycast"))?;
    name.rsplit('.').next().map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_private_names_stand_for_apps() {
        for host in ["jaeger.internal", "IAD.Jaeger.Internal.", "jaeger.flycast"] {
            assert_eq!(app_label(host).as_deref(), Some("jaeger"));
        }
        assert_eq!([app_label("jaeger.internal.example"), app_label("internal")], [None, None]);
    }
}
