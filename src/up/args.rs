//! The options that describe a testbed and its apps, for `skein up` and `skein run`.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use clap::{ArgGroup, Args, ValueEnum};
use serde::{Deserialize, Serialize};
use skein_chaos::ClusterSpec;
use skein_images::{DOCKER_HUB, Mirrors};
use skein_model::isolation::{self, IsolationChoice};
use skein_model::region::{RegionCode, Regions};
use skein_node::config::EgressPool;
use skein_telemetry::collector_url;
use skein_testbed::{AcmeOptions, ClusterName, LaunchOptions, NodeSpec, StoppedTestbed};

use crate::local_authority;

#[derive(Debug, Clone, PartialEq, Default, Args, Serialize, Deserialize)]
#[command(group = ArgGroup::new("project").args(["scenario", "config"]).multiple(true))]
pub(crate) struct ClusterArgs {
    /// A scenario, such as the one of `skein launch`, whose apps and regions the cluster gets
    pub(super) scenario: Option<PathBuf>,
    /// Nodes by region, for example iad:2,lhr,nrt [default: those of the scenario, or the app's primary region and two far from it; iad,lhr,nrt]
    #[arg(long, value_name = "LIST", conflicts_with = "nodes")]
    pub(super) regions: Option<String>,
    /// The number of nodes, distributed over the regions
    #[arg(long, value_name = "N")]
    pub(super) nodes: Option<usize>,
    /// How Machines are isolated from each other [default: auto]
    #[arg(long, value_enum)]
    pub(super) isolation: Option<Isolation>,
    /// Whether latencies between regions are simulated [default: real]
    #[arg(long, value_enum)]
    pub(super) latency: Option<Latency>,
    /// The local port at which the first node serves HTTP [default: one that follows from the cluster's name]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub(super) http_port: Option<u16>,
    /// The same for HTTPS
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub(super) https_port: Option<u16>,
    /// Share of requests that are traced, 0 to 1 [default: all up to 50 a second and node, 1 % of the rest]
    #[arg(long, value_name = "RATIO", value_parser = ratio)]
    pub(super) trace_sample: Option<f64>,
    /// Also sends traces and logs, and the metrics of apps, to this collector, such as http://127.0.0.1:4317 (OTLP over gRPC) or https://collector.example:4318 (over HTTP); may be repeated
    #[arg(long, value_name = "URL", value_parser = collector_url)]
    pub(super) otlp: Vec<String>,
    /// Writes a line for each request to the log of its edge
    #[arg(long)]
    pub(super) access_log: bool,
    /// The ACME directory of the CA from which `skein certs add` orders certificates, such as your own Pebble
    #[arg(long, value_name = "URL", value_parser = directory)]
    pub(super) acme_directory: Option<String>,
    /// Key id of the external account, if the CA requires one
    #[arg(long, value_name = "ID", requires = "acme_directory", requires = "acme_eab_hmac_key")]
    pub(super) acme_eab_kid: Option<String>,
    /// HMAC key of the external account, in base64url
    #[arg(long, value_name = "KEY", requires = "acme_eab_kid")]
    pub(super) acme_eab_hmac_key: Option<String>,
    /// A PEM file with the root certificate of that directory's server
    #[arg(long, value_name = "FILE", requires = "acme_directory")]
    pub(super) acme_root: Option<PathBuf>,
    /// The name server that looks up host names for certificates, such as 127.0.0.1:8053; may be repeated [default: this host's name servers]
    #[arg(long, value_name = "ADDRESS")]
    pub(super) acme_resolver: Vec<SocketAddr>,
    /// Addresses of this host for static egress, as many IPv4 as IPv6 [default: loopback addresses that stand in for them]
    #[arg(long, value_name = "IP,…", value_delimiter = ',')]
    pub(super) egress_addresses: Vec<IpAddr>,
    /// Pulls the images of a registry from this URL instead; may be repeated [default registry: docker.io]
    #[arg(long, value_name = "[REGISTRY=]URL", value_parser = mirror)]
    pub(super) registry_mirror: Vec<(String, String)>,
    /// Starts the cluster without the sample app
    #[arg(long)]
    pub(super) no_demo: bool,
    /// Deploys this app instead of the sample app, one Machine per node, or the apps of this scenario in its regions.
    /// May be repeated: each app is then deployed from the directory of its file, in this order
    #[arg(short, long, value_name = "FILE")]
    pub(super) config: Vec<PathBuf>,
    /// Sets the secrets of this file, with lines NAME=VALUE, before the first deploy: for all apps, or for one; may be repeated
    #[arg(long, value_name = "[APP=]FILE", requires = "project")]
    pub(super) secrets: Vec<String>,
    /// Gives the app a private address (Flycast) instead of public ones
    #[arg(long, requires = "project")]
    pub(super) flycast: bool,
}

pub(crate) fn mirror(text: &str) -> Result<(String, String), String> {
    let (registry, url) =
        text.split_once('=').filter(|(name, _)| !name.contains('/')).unwrap_or((DOCKER_HUB, text));
    let mirror = (registry.to_owned(), url.to_owned());
    Mirrors::try_from(BTreeMap::from([mirror.clone()])).map(|_| mirror)
}

/// How Machines are isolated from each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
pub(crate) enum Isolation {
    /// Network namespaces where this host can make them, plain processes elsewhere
    Auto,
    /// Network namespaces
    Netns,
    /// Plain processes
    Portable,
}

/// Whether latencies between regions are simulated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
pub(crate) enum Latency {
    /// RTT = 4 ms + km/75
    Real,
    /// No delay is added
    None,
}

pub(crate) fn directory(text: &str) -> Result<String, String> {
    let https = text.starts_with("https://").then(|| text.to_owned());
    https.ok_or_else(|| "a URL that begins with https:// is needed".into())
}

fn ratio(text: &str) -> Result<f64, String> {
    let ratio = text.parse::<f64>().ok().filter(|ratio| (0.0..=1.0).contains(ratio));
    ratio.ok_or_else(|| "a share from 0 to 1 is needed".into())
}

impl ClusterArgs {
    /// The files that describe the apps.
    pub(super) fn files(&self) -> Vec<PathBuf> {
        self.scenario.iter().chain(&self.config).cloned().collect()
    }

    /// Takes from the `cluster` of a scenario what no option says.
    pub(super) fn with_defaults(mut self, cluster: &ClusterSpec) -> Self {
        if self.regions.is_none() && self.nodes.is_none() {
            let by_region = cluster.nodes.chunk_by(|one, other| one.region == other.region);
            let counts = by_region.map(|nodes| format!("{}:{}", nodes[0].region, nodes.len()));
            self.regions = Some(Vec::from_iter(counts).join(","));
        }
        if !cluster.real_latency {
            self.latency.get_or_insert(Latency::None);
        }
        self.isolation = self.isolation.or(match cluster.isolation.as_str() {
            "netns" => Some(Isolation::Netns),
            "portable" => Some(Isolation::Portable),
            _ => None,
        });
        self
    }

    /// The nodes of the testbed. Those of a stopped one can't be changed.
    pub(super) fn nodes(
        &self,
        primary: Option<RegionCode>,
        kept: Option<&StoppedTestbed>,
    ) -> anyhow::Result<Vec<NodeSpec>> {
        let regions = Regions::default();
        let nodes = match (self.nodes, &self.regions, kept) {
            (Some(count), _, _) => skein_testbed::by_count(count, &regions)?,
            (None, Some(list), _) => skein_testbed::by_regions(list, &regions)?,
            (None, None, Some(kept)) => kept.nodes.clone(),
            (None, None, None) => skein_testbed::default_nodes(primary, &regions)?,
        };
        let Some(kept) = kept else { return Ok(nodes) };
        let names: Vec<&str> = kept.nodes.iter().map(|node| node.name.as_str()).collect();
        ensure!(
            nodes.len() == names.len() && nodes.iter().all(|node| kept.nodes.contains(node)),
            "it has the nodes {}; leave out --regions and --nodes",
            names.join(", ")
        );
        Ok(kept.nodes.clone())
    }

    /// A stopped testbed keeps its isolation, on which the owners of its volumes depend.
    pub(super) fn isolation(&self, kept: Option<&StoppedTestbed>) -> anyhow::Result<IsolationChoice> {
        let kept = kept.map(|kept| kept.isolation);
        Ok(match (self.isolation.unwrap_or(Isolation::Auto), kept) {
            (Isolation::Auto, None) => IsolationChoice::Auto,
            (Isolation::Netns, None)
            | (Isolation::Auto | Isolation::Netns, Some(isolation::Isolation::Netns)) => {
                IsolationChoice::Netns
            }
            (Isolation::Portable, None)
            | (Isolation::Auto | Isolation::Portable, Some(isolation::Isolation::Portable)) => {
                IsolationChoice::Portable
            }
            (_, Some(kept)) => anyhow::bail!("it has the isolation {kept}; leave out --isolation"),
        })
    }

    /// The keys of `node.toml` that these options set.
    fn given_keys(&self) -> Vec<&'static str> {
        let keys = [
            ("latency", self.latency.is_some()),
            ("trace_sample", self.trace_sample.is_some()),
            ("access_log", self.access_log),
            ("registry_mirrors", !self.registry_mirror.is_empty()),
            ("egress_addresses", !self.egress_addresses.is_empty()),
            ("local_http_port", self.http_port.is_some()),
            ("local_https_port", self.https_port.is_some()),
        ];
        keys.into_iter().filter_map(|(key, is_given)| is_given.then_some(key)).collect()
    }

    pub(super) fn launch_options(
        &self,
        (name, state_root): (&ClusterName, &Path),
        nodes: Vec<NodeSpec>,
        isolation: isolation::Isolation,
        resumes: bool,
    ) -> anyhow::Result<LaunchOptions> {
        let root = self.acme_root.as_ref().map(std::path::absolute);
        EgressPool::try_from(self.egress_addresses.clone()).map_err(anyhow::Error::msg)?;
        Ok(LaunchOptions {
            name: name.clone(),
            nodes,
            exe: std::env::current_exe().context("find this binary")?,
            upgrade_from: None,
            prepare: skein_descriptors::restore_limits,
            latency: match self.latency {
                None | Some(Latency::Real) => skein_testbed::Latency::Real,
                Some(Latency::None) => skein_testbed::Latency::None,
            },
            isolation,
            trace_sample: self.trace_sample,
            otlp: self.otlp.clone(),
            access_log: self.access_log,
            acme: AcmeOptions {
                directory: self.acme_directory.clone(),
                eab_kid: self.acme_eab_kid.clone(),
                eab_hmac_key: self.acme_eab_hmac_key.clone(),
                root: root.transpose().context("find the CA's root")?,
                resolvers: self.acme_resolver.clone(),
            },
            registry_mirrors: self.registry_mirror.iter().cloned().collect(),
            egress_addresses: self.egress_addresses.clone(),
            log: None,
            holds_latency: true,
            web_ports: [self.http_port, self.https_port],
            authority: Some(local_authority::directory(state_root)?),
            resume: resumes.then(|| self.given_keys()),
        })
    }
}
