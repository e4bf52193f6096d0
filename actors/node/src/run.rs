//! Runs a node from start to end. A [`Node`] goes through these phases:
//!
//! | phase | file |
//! |---|---|
//! | checks the settings and the data directory, binds the sockets | `prepare.rs`, `sockets.rs` |
//! | connects the node to its cluster: backhaul, cluster store, gossip | `cluster.rs` |
//! | starts the private network, the Machines and the edge | `services.rs` |
//! | publishes the cluster views, and makes the handle for the API | `assemble.rs` |
//! | serves nodes and clients | `serve.rs`, `background_tasks.rs` |
//! | waits for a cause to shut down, and stops the components | `shutdown.rs`, `restart.rs` |

mod assemble;
mod background_tasks;
mod cluster;
mod prepare;
mod restart;
mod serve;
mod services;
mod shutdown;
mod sockets;

use anyhow::Context as _;
use skein_cluster::published_view;
use skein_descriptors as descriptors;
use skein_events::EventKind;
use skein_model::build::Build;
use skein_model::cluster_view::ClusterView;
use skein_supervise::TaskGroup;
use skein_telemetry::{Collectors, Telemetry};
use tokio::runtime::{Builder, Runtime};

use self::assemble::{Assembled, assemble};
use self::cluster::Cluster;
use self::prepare::Prepared;
use self::restart::Handover;
use self::serve::Listeners;
pub use self::serve::{Api, ApiTask};
use self::services::Services;
use self::shutdown::{ShutdownCause, Signals, stop};
use self::sockets::Sockets;
use super::api_calls::ApiCalls;
use super::collector::CollectorWatch;
use super::config::NodeConfig;
use super::events::Events;
use super::founding::FoundingRecord;
use super::handle::NodeHandle;
use super::keeper::Keeper;
use super::removed::Removed;
use super::{bootstrap, cores, files};

/// Creates the runtime of a node, with the configured number of threads.
///
/// # Errors
/// When the system can't create it.
pub fn runtime(config: &NodeConfig) -> anyhow::Result<Runtime> {
    if config.threads.is_some_and(|threads| threads.get() == 1) {
        cores::single()
    } else {
        Builder::new_multi_thread().enable_all().build().context("start the runtime")
    }
}

/// A node that has joined its cluster and started its parts, and does not serve yet.
pub struct Node {
    prepared: Prepared,
    telemetry: Telemetry,
    cluster: Cluster,
    signals: Signals,
    tasks: TaskGroup,
    listeners: Listeners,
    assembled: Assembled,
}

impl Node {
    /// # Errors
    /// When the node can't start. The message names the cause and what to do next.
    pub async fn start(config: NodeConfig, build: &Build) -> anyhow::Result<Self> {
        let raised = descriptors::raise_limit();
        let founding = FoundingRecord::of(&config)?;
        if let Some(founding) = &founding {
            founding.wait_for_data().await?;
        }
        let prepared = Prepared::new(config)?;
        let sockets = Sockets::bind(&prepared.config, prepared.last_ports, &prepared.sockets)?;
        let mut ports = sockets.ports()?;

        let address = prepared.config.advertised(sockets.backhaul.local_addr()?);
        let found = bootstrap::obtain_identity(&prepared.config, address).await?;
        Removed::check(&prepared.data_dir, &found.identity)?;
        let telemetry = prepared.start_telemetry(&found)?;
        if let Err(error) = raised {
            tracing::warn!(%error, "the limit of open files can't be raised");
        }
        if let Some(Err(error)) = founding.map(|founding| founding.write(&found.identity)) {
            tracing::warn!(
                error = format!("{error:#}"),
                "it can't be recorded that this server has founded a cluster; remove `bootstrap` from the configuration, \
                 or the node founds another one whenever it finds `data_dir` empty"
            );
        }
        let store = prepared.open_machines(found.fresh)?;
        let Sockets { api, api_tls, backhaul, dns, wireguard, socks } = sockets;
        let exporter = telemetry.exporter().clone();
        let otlp = ports.bind_otlp(prepared.last_ports, &prepared.sockets)?;
        let is_new = found.fresh;
        let cluster = Cluster::join(&prepared, found, backhaul).await?;
        let name = cluster.identity.name();
        let data_key = cluster.identity.data_key().clone();
        let collector =
            CollectorWatch::new(name.clone(), exporter.clone(), cluster.cluster_store.clone(), data_key);
        if let Err(error) = collector.update() {
            tracing::warn!(error = format!("{error:#}"), "the node starts without the cluster's collector");
        }
        let events = Events::start(name.clone(), cluster.cluster_store.watch(), exporter, &prepared.data_dir);
        let news = if is_new { "has joined the cluster" } else { "has started" };
        skein_events::emit(skein_events::event(EventKind::NodeChange, format!("{name} {news}")));
        files::write(&prepared.data_dir.join("ports.json"), &ports)?;

        // Until here a signal ends the process at once, also while a join waits for other nodes. From here on the node has
        // Machines and clients, so it finishes its start and then shuts down in order.
        let signals = Signals::listen().context("listen for signals")?;
        let (publisher, reader) = published_view::channel(ClusterView::default());
        let tasks = TaskGroup::new();
        let socks_port = socks.local_addr()?.port();
        let cgroups = services::control_groups(&prepared.config);
        let keeper = Keeper {
            sockets: prepared.sockets.clone(),
            cgroups: cgroups.clone(),
            backhaul: cluster.backhaul.clone(),
            reader: reader.clone(),
        };
        let inputs = services::Inputs { store, wireguard, socks_port, otlp, cgroups, events, collector };
        let services = Services::start(&prepared, &cluster, inputs, &reader, &tasks).await?;

        let assembled =
            assemble(&prepared, &cluster, services, build, api.local_addr()?, (publisher, reader), &tasks)
                .await?;
        let listeners = Listeners {
            api,
            api_tls,
            dns,
            socks,
            handover: Handover { keeper, api_calls: ApiCalls::default() },
        };
        Ok(Self { prepared, telemetry, cluster, signals, tasks, listeners, assembled })
    }

    pub fn handle(&self) -> NodeHandle {
        self.assembled.node.clone()
    }

    /// Serves until a signal, the end of standard input (with `exit_with_stdin`), the node's removal from the cluster,
    /// a second process with its identity, the replacement of its data directory, or a background task that keeps
    /// failing ends it.
    ///
    /// # Errors
    /// When the node can't serve, or when anything but a signal or the end of standard input has ended it.
    pub async fn serve(self, api: Api) -> anyhow::Result<()> {
        let Self { prepared, telemetry, cluster, signals, tasks, listeners, assembled } = self;
        let handover = listeners.handover.clone();
        let node = serve::serve(&prepared, &cluster, assembled, listeners, &tasks, api).await?;

        let cause = ShutdownCause::wait(signals, &prepared.config, &node, &cluster.root).await?;
        // The private network ends before the last flush. A removed node no longer reaches it.
        if cause != ShutdownCause::Removed && node.events.exporter().has(Collectors::Inside) {
            node.events.flush(Collectors::Inside).await;
        }
        stop(cause, &node, &handover, &cluster.root, &tasks).await;
        if let Err(error) = skein_cluster::disk::blocking(|| node.events.save()) {
            tracing::warn!(%error, "the last events are not saved");
        }
        if cause == ShutdownCause::Restart {
            telemetry.shutdown_within(restart::FLUSH_TIMEOUT);
        } else {
            telemetry.shutdown();
        }
        cause.result(&node)
    }
}
