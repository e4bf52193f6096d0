//! A testbed inside the process of another command. The testbed ends with that process, even if the process is killed.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::Context as _;
use skein_api_types::ClusterJson;
use skein_machine::OWN_PROGRAM;
use skein_machine::isolation::choose;
use skein_model::AppName;
use skein_model::isolation::IsolationChoice;
use skein_testbed::{
    AcmeOptions, ApiProxy, ClusterName, Home, Latency, LaunchOptions, NodeSpec, Progress, Testbed,
    TestbedError,
};

use super::traced_faults::TracedFaults;
use super::{demo, descriptors};
use crate::deploy::Deploy;

/// The maximum number of running testbeds whose names differ only in the added number.
const MAX_CLUSTERS: u32 = 100;
/// An address of this host at which no name server answers. Such a testbed orders no certificates.
const NO_RESOLVER: ([u8; 4], u16) = ([127, 0, 0, 1], 9);

/// A running testbed.
pub(crate) struct EmbeddedCluster {
    testbed: Testbed,
    faults: TracedFaults,
    _api_proxy: ApiProxy,
}

/// What to launch.
pub(crate) struct EmbeddedOptions {
    /// The name. If a testbed of this name runs already, a number is added.
    pub(crate) name: &'static str,
    pub(crate) nodes: Vec<NodeSpec>,
    pub(crate) latency: Latency,
    /// Whether the latency applies only from [`EmbeddedCluster::begin_latency`] on.
    pub(crate) holds_latency: bool,
    pub(crate) isolation: IsolationChoice,
    /// The binary that each node runs until its first restart; `None` for this binary.
    pub(crate) upgrade_from: Option<PathBuf>,
    /// The collectors besides the testbed's own.
    pub(crate) otlp: Vec<String>,
    /// The URLs that are asked instead of registries, by the names of the registries.
    pub(crate) registry_mirrors: BTreeMap<String, String>,
    pub(crate) progress: Progress,
}

pub(crate) fn prepare_process() -> anyhow::Result<()> {
    descriptors::close_all_on_exec().context("keep the launcher's open files from the nodes")?;
    skein_descriptors::raise_limit().context("raise the limit of open files")?;
    skein_testbed::adopt_orphans().context("become the parent of dead nodes' remaining processes")
}

impl EmbeddedCluster {
    /// Launches a testbed without apps. Returns when every node sees all nodes.
    pub(crate) async fn launch(home: &Home, options: EmbeddedOptions) -> anyhow::Result<Self> {
        let EmbeddedOptions {
            name,
            nodes,
            latency,
            holds_latency,
            isolation,
            upgrade_from,
            otlp,
            registry_mirrors,
            progress,
        } = options;
        let chosen = choose(isolation, OWN_PROGRAM.as_ref()).await;
        let isolation = chosen.map_err(|error| anyhow::anyhow!("{error}; {}", error.remedy()))?.isolation;
        for number in 1..=MAX_CLUSTERS {
            let name = if number == 1 { name.to_owned() } else { format!("{name}-{number}") };
            let name: ClusterName = name.parse()?;
            if home.cluster(&name).holder().is_some() || home.cluster(&name).is_kept() {
                continue;
            }
            let options = LaunchOptions {
                name,
                nodes: nodes.clone(),
                exe: std::env::current_exe().context("find this binary")?,
                upgrade_from: upgrade_from.clone(),
                prepare: skein_descriptors::restore_limits,
                latency,
                isolation,
                trace_sample: None,
                otlp: otlp.clone(),
                access_log: false,
                acme: AcmeOptions { resolvers: vec![NO_RESOLVER.into()], ..AcmeOptions::default() },
                registry_mirrors: registry_mirrors.clone(),
                egress_addresses: Vec::new(),
                log: None,
                holds_latency,
                web_ports: [None; 2],
                authority: None,
                resume: None,
            };
            match Testbed::launch(home, options, progress.clone()).await {
                // Another command has taken the name in the meantime.
                Err(TestbedError::Lock(skein_testbed::LockError::Held { .. })) => {}
                Err(error) => return Err(error.into()),
                Ok(testbed) => {
                    let faults = TracedFaults::new(&testbed, &otlp)?;
                    let api_proxy = ApiProxy::serve(&testbed, faults.router())?;
                    if !otlp.is_empty() {
                        super::collectors::warn(&testbed.describe()).await?;
                    }
                    return Ok(Self { testbed, faults, _api_proxy: api_proxy });
                }
            }
        }
        anyhow::bail!("{MAX_CLUSTERS} clusters named {name} run already; `skein down --name {name}` ends one")
    }

    /// The addresses and the token of the testbed.
    pub(crate) fn describe(&self) -> ClusterJson {
        self.testbed.describe()
    }

    /// Deploys an app. Returns when every node can route requests to each Machine.
    pub(crate) async fn deploy(&self, deploy: Deploy) -> anyhow::Result<AppName> {
        demo::deploy(&self.describe(), deploy).await
    }

    pub(crate) async fn begin_latency(&self) -> anyhow::Result<()> {
        Ok(self.testbed.begin_distances().await?)
    }

    /// Ends all processes in order.
    pub(crate) async fn stop(self) -> anyhow::Result<StoppedCluster> {
        drop(self.faults);
        self.testbed.end_processes().await?;
        Ok(StoppedCluster(self.testbed))
    }
}

/// A testbed of which only the files are left.
pub(crate) struct StoppedCluster(Testbed);

impl StoppedCluster {
    pub(crate) fn remove(self) -> anyhow::Result<()> {
        Ok(self.0.release_directory()?)
    }
}
