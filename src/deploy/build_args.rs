//! The options of `skein deploy` for a build, and the architectures that it is for.

use std::collections::BTreeSet;
use std::path::PathBuf;

use clap::Args;
use skein_api_types::NodeJson;
use skein_images::is_tag;
use skein_images::manifest::own_architecture;
use skein_model::machine::MachineJson;

use crate::app_arg::pair;

/// It has no `Debug` output of its own, because it contains secrets.
#[derive(Clone, Default, Args)]
pub(crate) struct BuildArgs {
    /// An argument of the Dockerfile, besides those of [build.args]; may be repeated
    #[arg(long = "build-arg", value_name = "NAME=VALUE", value_parser = pair)]
    pub(super) args: Vec<(String, String)>,
    /// A secret for `RUN --mount=type=secret,id=NAME`; may be repeated
    #[arg(long = "build-secret", value_name = "NAME=VALUE", conflicts_with_all = ["copy", "external"])]
    secrets: Vec<String>,
    /// The Dockerfile [default: that of [build], or Dockerfile in the directory]
    #[arg(long, value_name = "FILE")]
    pub(super) dockerfile: Option<PathBuf>,
    /// The patterns of files that stay out of the image [default: that of [build], or .dockerignore]
    #[arg(long, value_name = "FILE")]
    pub(super) ignorefile: Option<PathBuf>,
    /// The stage of the Dockerfile
    #[arg(long, value_name = "STAGE")]
    pub(super) build_target: Option<String>,
    /// Runs every step of the build again
    #[arg(long)]
    pub(super) no_cache: bool,
    /// Makes the image, and deploys nothing
    #[arg(long, conflicts_with = "external")]
    pub(super) build_only: bool,
    /// With --build-only: stores the image in the cluster, and prints its name
    #[arg(long, num_args = 0..=1, require_equals = true, default_value = "false", default_missing_value = "true", action = clap::ArgAction::Set)]
    pub(super) push: bool,
    /// The tag of the image, as in registry.fly.io/APP:TAG
    #[arg(long, value_name = "TAG")]
    pub(super) image_label: Option<String>,
}

impl std::fmt::Debug for BuildArgs {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("BuildArgs")
    }
}

impl BuildArgs {
    /// Whether an option shows that the user wants the Dockerfile to be built.
    pub(super) fn asks_for_build(&self) -> bool {
        self.dockerfile.is_some() || self.build_target.is_some() || !self.secrets.is_empty() || self.no_cache
    }

    /// The messages do not repeat a value.
    pub(super) fn secrets(&self) -> anyhow::Result<Vec<(String, String)>> {
        let is_name =
            |name: &str| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
        let parse = |text: &String| pair(text).ok().filter(|(name, _)| is_name(name));
        let secrets: Option<Vec<_>> = self.secrets.iter().map(parse).collect();
        secrets.ok_or_else(|| {
            anyhow::anyhow!(
                "--build-secret: write NAME=VALUE, with letters, digits, `.`, `_` and `-` in the name"
            )
        })
    }

    pub(super) fn label(&self) -> anyhow::Result<Option<&str>> {
        let label = self.image_label.as_deref().filter(|label| !label.is_empty());
        anyhow::ensure!(
            label.is_none_or(is_tag),
            "--image-label: a tag has up to 128 letters, digits, dots, dashes and underscores"
        );
        Ok(label)
    }
}

/// The fewest architectures with which the Machines that exist keep running, and each of the `regions` can have one. That
/// of this host is preferred, because a build for another one needs an emulator. `usual` is for nodes of earlier
/// versions, which do not tell theirs.
pub(super) fn architectures(
    nodes: &[NodeJson],
    existing: &[MachineJson],
    regions: &[String],
    usual: &str,
) -> BTreeSet<String> {
    let of_node = |node: &NodeJson| node.build.architecture.clone().unwrap_or_else(|| usual.to_owned());
    let has_machine =
        |node: &&NodeJson| existing.iter().any(|machine| machine.node.as_ref() == Some(&node.name));
    let mut chosen: BTreeSet<String> = nodes.iter().filter(has_machine).map(of_node).collect();
    let offered_in = |region: &String| {
        let is_there =
            |node: &&NodeJson| region.is_empty() || node.region.as_str().eq_ignore_ascii_case(region);
        nodes.iter().filter(|node| node.alive && !node.draining).filter(is_there).map(of_node).collect()
    };
    let mut offers: Vec<BTreeSet<String>> = regions.iter().map(offered_in).collect();
    offers.sort_by_key(BTreeSet::len);
    for offered in offers {
        if offered.is_disjoint(&chosen) {
            chosen.extend(offered.get(own_architecture()).or(offered.first()).cloned());
        }
    }
    if chosen.is_empty() {
        chosen.insert(usual.to_owned());
    }
    chosen
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn image_is_built_for_the_fewest_architectures() {
        let own = own_architecture();
        let node = |(number, (region, architecture)): (usize, (&str, &str))| {
            serde_json::from_value(json!({
                "number": number, "name": format!("{region}-{number}"), "region": region, "alive": true, "draining": false,
                "suspect": false, "registry": "voter", "machines": 0, "rtt_ms": 0, "api": "[::1]:1",
                "architecture": architecture,
            }))
            .unwrap()
        };
        let nodes = [("iad", own), ("iad", "a"), ("lhr", "a"), ("nrt", own)];
        let nodes: Vec<NodeJson> = nodes.into_iter().enumerate().map(node).collect();
        for (regions, expected) in [("iad", vec![own]), ("iad lhr", vec!["a"]), ("lhr nrt", vec!["a", own])] {
            let regions: Vec<String> = regions.split(' ').map(str::to_owned).collect();
            assert_eq!(Vec::from_iter(architectures(&nodes, &[], &regions, "other")), expected);
        }
    }
}
