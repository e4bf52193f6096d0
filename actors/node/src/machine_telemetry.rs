//! Connects the receiver for the telemetry of Machines to this node. A Machine with a network of its own is known by
//! its interface, and any other by a secret that it sends to a port on loopback.

use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use skein_cluster::LocalReader;
use skein_cluster::identity::DataKey;
use skein_descriptors::{DescriptorShortage, DescriptorUse};
use skein_machine::TelemetryReceiver;
use skein_model::{MachineId, NodeName, RegionCode};
use skein_progress as progress;
use skein_storage::cluster_store::ClusterStore;
use skein_telemetry::{Collectors, Exporter, MACHINE_HEADER, Receiver, Sender, Senders};
use tokio_util::sync::CancellationToken;

use crate::machine_secrets::MachineSecrets;

/// How long SDKs in a testbed collect spans. By their default of 5 s, `skein trace` would lack them.
const TESTBED_BATCH_DELAY_MS: u32 = 200;

/// The Machines of this node.
pub(super) struct OwnMachines {
    pub(super) node: NodeName,
    pub(super) region: RegionCode,
    pub(super) local: LocalReader,
    pub(super) cluster_store: ClusterStore,
}

struct KnownSenders {
    exporter: Exporter,
    machines: OwnMachines,
    secrets: MachineSecrets,
}

impl std::fmt::Debug for KnownSenders {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("KnownSenders")
    }
}

impl Senders for KnownSenders {
    fn sender(&self, machine: MachineId) -> Option<Sender> {
        let OwnMachines { node, region, local, cluster_store } = &self.machines;
        let app = cluster_store.state().app_label(local.load().get(&machine)?.app)?;
        Some(Sender { app, machine, region: *region, node: node.clone() })
    }

    fn check_secret(&self, secret: &str) -> Option<MachineId> {
        let (machine, password) = secret.split_once('.')?;
        self.secrets.check(machine, password)
    }

    fn is_foreign_name(&self, sender: &Sender, name: &str) -> bool {
        let facts = self.machines.cluster_store.state();
        let mut of_nodes =
            facts.nodes().map(|node| self.exporter.service_name_of(node.name.as_str(), node.region.as_str()));
        of_nodes.any(|service| service.eq_ignore_ascii_case(name))
            || facts.app_by_name(name).is_some_and(|app| app.org != sender.app.org_id)
    }
}

/// The receiver of a node. It serves Machines while the node has a collector.
#[derive(Debug, Clone)]
pub(super) struct MachineTelemetry {
    pub(super) receiver: Receiver,
    exporter: Exporter,
    secrets: MachineSecrets,
    listener: Arc<TcpListener>,
}

impl MachineTelemetry {
    pub(super) fn new(
        exporter: Exporter,
        listener: TcpListener,
        machines: OwnMachines,
        data_key: &DataKey,
    ) -> Self {
        // Machines that outlive a restart keep these secrets, also when the cluster's key is replaced.
        let secrets = MachineSecrets::new(&data_key.only_first(), "skein OTLP");
        let senders = KnownSenders { exporter: exporter.clone(), machines, secrets: secrets.clone() };
        let receiver = Receiver::new(exporter.clone(), Arc::new(senders));
        Self { exporter, receiver, secrets, listener: Arc::new(listener) }
    }

    /// What Machines are told.
    pub(super) fn for_machines(&self, is_testbed: bool) -> std::io::Result<TelemetryReceiver> {
        let secrets = self.secrets.clone();
        let exporter = self.exporter.clone();
        Ok(TelemetryReceiver {
            has_collector: Arc::new(move || exporter.has(Collectors::All)),
            loopback: self.listener.local_addr()?,
            header: Arc::new(move |machine| {
                format!("{MACHINE_HEADER}={machine}.{}", secrets.password(machine))
            }),
            batch_delay_ms: is_testbed.then_some(TESTBED_BATCH_DELAY_MS),
        })
    }

    /// Serves the port on loopback until cancelled.
    pub(super) async fn serve(self, cancel: CancellationToken) {
        let listener = match self.listener.try_clone().and_then(tokio::net::TcpListener::from_std) {
            Ok(listener) => listener,
            Err(error) => return tracing::error!(%error, "the receiver for the telemetry of Machines failed"),
        };
        progress::succeeded();
        while let Some(accepted) = cancel.run_until_cancelled(listener.accept()).await {
            progress::record(&accepted);
            match accepted {
                Ok((stream, _)) if !DescriptorUse::Client.may_keep(&stream) => {
                    DescriptorShortage::log("a Machine's connection for telemetry was closed");
                }
                Ok((stream, _)) => {
                    if !self.receiver.serve(stream, None) && self.exporter.has(Collectors::All) {
                        progress::failed("too many connections for telemetry are open");
                    }
                }
                Err(error) => {
                    tracing::debug!(%error, "accepting a connection for telemetry failed");
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            }
        }
    }
}
