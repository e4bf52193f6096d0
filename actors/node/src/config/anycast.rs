//! Table `anycast` of `node.toml`. `docs/guides/nearest-edge.md` lists the keys.

use std::path::PathBuf;

use ipnet::IpNet;
use serde::{Deserialize, Deserializer, Serialize};

/// Table `anycast`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AnycastSettings {
    /// The networks that are announced. By default those from which the cluster takes the addresses of apps.
    #[serde(deserialize_with = "prefixes")]
    pub prefixes: Vec<IpNet>,
    /// The control socket of BIRD.
    pub bird_socket: PathBuf,
    /// How long a drain waits for routers after it has withdrawn the route, in milliseconds.
    pub withdraw_ms: u32,
}

impl Default for AnycastSettings {
    fn default() -> Self {
        Self { prefixes: Vec::new(), bird_socket: "/run/bird/bird.ctl".into(), withdraw_ms: 5_000 }
    }
}

/// The server takes all addresses of a prefix for its own, so a short one would cut it off from the internet.
fn prefixes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<IpNet>, D::Error> {
    let prefixes = Vec::<IpNet>::deserialize(deserializer)?;
    match prefixes
        .iter()
        .find(|prefix| prefix.prefix_len() < prefix.max_prefix_len() / 8 * 2 || prefix.trunc() != **prefix)
    {
        Some(bad) => Err(serde::de::Error::custom(format!(
            "{bad} is no prefix of your own, such as \"198.51.100.0/24\""
        ))),
        None => Ok(prefixes),
    }
}
