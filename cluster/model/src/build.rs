//! Which binary a node runs.

use serde::{Deserialize, Serialize};

/// The newest format level among the binaries that publish only their version.
const LAST_UNSTATED_LEVEL: u32 = 3;

/// Each field is absent if it is not known.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Build {
    pub version: Option<String>,
    /// The newest format level that the binary reads.
    pub format_level: Option<u32>,
    pub commit: Option<String>,
    /// By the name that images use, such as `amd64`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub architecture: Option<String>,
}

impl Build {
    /// The text in the node's record, such as `0.4.0 3 1a2b3c4d amd64`.
    pub fn to_record(&self) -> String {
        let level = self.format_level.map(|level| level.to_string());
        [&self.version, &level, &self.commit, &self.architecture]
            .map(|word| word.as_deref().unwrap_or_default())
            .join(" ")
    }

    /// Reads that text, of a node in a cluster whose format level is `cluster_level`.
    pub fn from_record(text: &str, cluster_level: u32) -> Self {
        let word = |index| text.split(' ').nth(index).filter(|word| !word.is_empty());
        // Every node reads the level of its cluster.
        let implied_level = (cluster_level == LAST_UNSTATED_LEVEL).then_some(cluster_level);
        Self {
            version: word(0).map(str::to_owned),
            format_level: word(1).and_then(|level| level.parse().ok()).or(implied_level),
            commit: word(2).map(str::to_owned),
            architecture: word(3).map(str::to_owned),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn build_is_read_from_its_record() {
        for commit in [None, Some("1a2b3c4d".to_owned())] {
            let build = Build {
                version: Some("0.5.0".into()),
                format_level: Some(4),
                commit,
                architecture: Some("arm64".into()),
            };
            assert_eq!(Build::from_record(&build.to_record(), 3), build);
        }
    }

    #[test]
    fn level_of_an_earlier_release_is_known_only_if_the_cluster_implies_it() {
        let earlier = Build { version: Some("0.1.0".into()), ..Build::default() };
        assert_eq!(Build::from_record("0.1.0", 2), earlier);
        assert_eq!(Build::from_record("0.1.0", 3), Build { format_level: Some(3), ..earlier });
    }
}
