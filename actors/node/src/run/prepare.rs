//! The first phase of a start: checks the settings and reads the node's directory. It changes nothing that another
//! process depends on.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context as _;
use folder_tree::Anchor;
use skein_certs::{AcmeConfig, Resolver};
use skein_descriptors as descriptors;
use skein_model::RegionCode;
use skein_model::region::Regions;
use skein_storage::store::Store;
use skein_telemetry::{Priority, Telemetry, TelemetryConfig};
use socket_keeper::KeptSockets;

use super::sockets::Ports;
use crate::bootstrap::FoundIdentity;
use crate::config::NodeConfig;
use crate::{bootstrap, certificates, files, reserve};

/// The checked settings and the state from the node's directory.
pub(super) struct Prepared {
    pub(super) config: NodeConfig,
    /// The data directory as an absolute path, because the init processes of Machines start in another directory.
    pub(super) data_dir: PathBuf,
    pub(super) anchor: Arc<Anchor>,
    /// The ports of the last run.
    pub(super) last_ports: Ports,
    pub(super) sockets: KeptSockets,
    pub(super) acme: AcmeConfig,
    pub(super) resolver: Resolver,
    pub(super) regions: Arc<Regions>,
    pub(super) region: RegionCode,
    /// Whether the disk was full, so that the reserved space was released.
    released: bool,
    /// Log messages about missing or damaged files. They are kept until the log is started.
    file_warnings: Vec<String>,
}

impl Prepared {
    pub(super) fn new(config: NodeConfig) -> anyhow::Result<Self> {
        let data_dir = std::path::absolute(&config.data_dir).context("find `data_dir`")?;
        std::fs::create_dir_all(&data_dir).with_context(|| format!("make {}", data_dir.display()))?;
        let anchor = Arc::new(Anchor::new(&data_dir));
        let released =
            skein_storage::database::release_reserve(&data_dir).context("check the free disk space")?;
        reserve::check_space_for_new_node(&data_dir)?;
        let mut file_warnings = Vec::new();
        let consequence = "ports that the configuration does not set can change";
        let last_ports =
            files::read_or_default(&data_dir.join("ports.json"), consequence, &mut file_warnings)?;
        let acme = certificates::config(&config.acme)?;
        let resolver = Resolver::new(&acme.resolvers)
            .map_err(|error| anyhow::anyhow!("{error}"))
            .context("name servers can't be asked; name some as `resolvers` in the table `acme`")?;
        let regions = Arc::new(Regions::default());
        let region = regions.find(config.region.as_str())?.code;
        let sockets = if config.adopt_grace().is_zero() {
            KeptSockets::default()
        } else {
            KeptSockets::take_over(&data_dir)
        };
        Ok(Self {
            config,
            data_dir,
            anchor,
            last_ports,
            sockets,
            acme,
            resolver,
            regions,
            region,
            released,
            file_warnings,
        })
    }

    /// Starts logging and tracing, and logs the findings of this phase.
    pub(super) fn start_telemetry(&self, found: &FoundIdentity) -> anyhow::Result<Telemetry> {
        let config = &self.config;
        let region = self.region;
        let number = found.identity.number();
        let name = found.identity.name();
        let telemetry = skein_telemetry::init(&TelemetryConfig {
            log: config.log.clone(),
            log_format: config.log_format,
            node: name.to_string(),
            region: region.to_string(),
            otlp: config.otlp.clone(),
            otlp_logs: config.otlp_logs,
            access_log: config.access_log,
            priority: if config.testbed.is_some() { Priority::Normal } else { Priority::Lowest },
        })?;
        tracing::info!(node = %name, %number, %region, descriptors = descriptors::limit(), "node starts");
        if self.released {
            tracing::warn!("the disk is full; the node starts with its reserved space");
        }
        if !found.fresh {
            self.file_warnings.iter().for_each(|line| tracing::warn!("{line}"));
        }
        Ok(telemetry)
    }

    pub(super) fn open_machines(&self, fresh: bool) -> anyhow::Result<Store> {
        let file = self.data_dir.join(bootstrap::MACHINES);
        let store = if fresh { Store::open(&file) } else { Store::open_existing(&file) };
        match store {
            Err(error) if error.is_loss() => Err(error).with_context(|| {
                format!(
                    "this node has no Machines without {}; put a copy of the file back, or give the Machines up with \
                     `skein node recover --machines --data-dir {}`",
                    file.display(),
                    self.data_dir.display()
                )
            }),
            store => Ok(store?),
        }
    }
}
