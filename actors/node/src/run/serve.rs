//! The last phase of a start: the node begins to serve.

use std::net::TcpListener;
use std::sync::Arc;

use ractor::ActorRef;
use skein_api_types::RunningNodeJson;
use skein_cluster::barrier;
use skein_descriptors::{DescriptorShortage, DescriptorUse};
use skein_supervise::{SupervisorMessage, TaskGroup};
use tokio::time::Instant;

use super::assemble::Assembled;
use super::background_tasks;
use super::cluster::Cluster;
use super::prepare::Prepared;
use super::restart::Handover;
use crate::api_calls::ApiListener;
use crate::catch_up::CatchUp;
use crate::collector::AppNetwork;
use crate::handle::NodeHandle;
use crate::inbound::NodeInbound;
use crate::join::Admission;
use crate::outside_network::NodeServers;
use crate::socks::Socks;
use crate::{
    activity, api_tls, autostop, bootstrap, certificates, dns, files, health, own_address, propagate, public,
    supervised_task,
};

/// Work of the API that runs under the node's supervisor.
pub type ApiTask = Arc<dyn Fn() -> skein_cluster::BoxFuture<'static, ()> + Send + Sync>;

/// The API that a node serves.
pub struct Api {
    pub router: axum::Router,
    /// With their names in the tree of actors.
    pub tasks: Vec<(&'static str, ApiTask)>,
}

/// The sockets that are served in this phase.
pub(super) struct Listeners {
    pub(super) api: TcpListener,
    pub(super) api_tls: Option<TcpListener>,
    pub(super) dns: dns::BoundSockets,
    pub(super) socks: TcpListener,
    pub(super) handover: Handover,
}

/// Serves other nodes, Machines, clients and callers of the API.
pub(super) async fn serve(
    prepared: &Prepared,
    cluster: &Cluster,
    assembled: Assembled,
    listeners: Listeners,
    tasks: &TaskGroup,
    Api { router, tasks: api_tasks }: Api,
) -> anyhow::Result<NodeHandle> {
    let Prepared { config, data_dir, region, .. } = prepared;
    let Cluster { identity, root, links, backhaul, cluster_store, gossip, .. } = cluster;
    let Assembled {
        node,
        record_changes,
        outputs,
        dns_server,
        outside,
        private,
        wireguard,
        autostop,
        socks_secrets,
        telemetry,
    } = assembled;
    let NodeHandle { number, name, reader, edge, .. } = node.clone();
    let Handover { keeper, api_calls } = listeners.handover;
    let router = api_calls.count(router);
    let dns_addr = listeners.dns.local_addr()?;
    let address = config.advertised(backhaul.local_addr());
    // The servers are set only here, so `set` cannot fail.
    let _result = outside.servers.set(NodeServers { edge: edge.clone(), api: router.clone() });
    // The peers are set before the backhaul accepts connections, so that no peer is refused as unknown.
    propagate::apply_nodes(&cluster_store.state(), number, backhaul, links, gossip);
    let admission = Admission {
        cluster_store: cluster_store.clone(),
        catch_up: CatchUp::new(number, cluster_store.clone(), Arc::new(backhaul.clone())),
        data_key: identity.data_key().clone(),
    };
    let inbound = NodeInbound { node: node.clone(), router: router.clone() };
    backhaul.serve(Arc::new(inbound), Arc::new(admission));

    background_tasks::start(root, &node, record_changes, outputs).await?;
    let sources = health::HealthSources {
        cluster_store: node.cluster_store.clone(),
        publish_status: node.publish_status.clone(),
        edge: node.edge.clone(),
        gossip: node.gossip.clone(),
    };
    supervised_task::add(root, "health", move |cancel| health::run(sources.clone(), cancel)).await?;
    let convergence = node.convergence();
    let resolver = node.resolver.clone();
    let data_key = identity.data_key().clone();
    let acme = prepared.acme.clone();
    supervised_task::add(root, "certificates", move |cancel| {
        certificates::run(acme.clone(), convergence.clone(), resolver.clone(), data_key.clone(), cancel)
    })
    .await?;
    let cluster_views = reader.clone();
    supervised_task::add(root, "autostop", move |cancel| {
        autostop::run(autostop.clone(), cluster_views.clone(), cancel)
    })
    .await?;
    let feed = node.activity.clone();
    let sources = node.activity_sources();
    supervised_task::add(root, "activity", move |cancel| {
        activity::run(feed.clone(), sources.clone(), cancel)
    })
    .await?;
    private.serve(root, &reader, edge.clone()).await?;
    if let Some(bind) = config.public_bind {
        let NodeHandle { reader, config, .. } = node.clone();
        supervised_task::add(root, "public ports", move |cancel| {
            public::listen(number, bind, Arc::clone(&config), edge.clone(), reader.clone(), cancel)
        })
        .await?;
    }
    let socks =
        Socks { secrets: socks_secrets, reader, dns: node.dns.clone(), router: node.packet_router.clone() };
    supervised_task::add(root, "socks", move |cancel| {
        socks.clone().serve(listeners.socks.try_clone(), cancel)
    })
    .await?;
    supervised_task::add(root, "telemetry of Machines", move |cancel| telemetry.clone().serve(cancel))
        .await?;
    if cluster.is_founder {
        bootstrap::write_first_entries(cluster_store, identity, config, address).await?;
    }
    bootstrap::remove_marker(data_dir)?;
    crate::operator_token::report_if_lost(data_dir, node.number);
    let token_cluster_store = cluster_store.clone();
    let dir = data_dir.clone();
    supervised_task::add(root, "operator token", move |cancel| {
        crate::operator_token::run(token_cluster_store.clone(), dir.clone(), cancel)
    })
    .await?;
    background_tasks::start_releases(root, &node).await?;
    for (name, task) in api_tasks {
        supervised_task::add(root, name, move |cancel| {
            let task = task();
            async move { cancel.run_until_cancelled(task).await.unwrap_or_default() }
        })
        .await?;
    }
    let entrance = config.entrance(
        number,
        listeners.api_tls.as_ref().map(TcpListener::local_addr).transpose()?,
        wireguard.at.port(),
    );
    if let Some(listener) = listeners.api_tls {
        api_tls::serve(listener, router.clone(), &node, &entrance, api_calls.handed_over.clone(), tasks)?;
    }
    let entrance_cluster_store = cluster_store.clone();
    supervised_task::add(root, "addresses for clients", move |cancel| {
        own_address::publish_entrance(entrance_cluster_store.clone(), entrance.clone(), cancel)
    })
    .await?;

    wait_for_own_cluster_view(&node).await?;
    follow_collector(root, &node).await?;
    for line in config.ignored_keys(&cluster_store.state(), number) {
        tracing::warn!("node.toml: {line}");
    }
    let startup = public::accept_clients_after_startup(
        number,
        node.reader.clone(),
        Arc::new(backhaul.clone()),
        node.edge.clone(),
    );
    let dns = listeners.dns.serve(dns_server, cluster_store.clone());
    let shutdown = tasks.shutdown_token().clone();
    tasks.spawn(async move {
        if shutdown.run_until_cancelled(startup).await.is_some() {
            shutdown.run_until_cancelled(dns).await;
        }
    });
    if !config.adopt_grace().is_zero() {
        let edge = node.edge.clone();
        supervised_task::add(root, "socket keeper", move |cancel| keeper.clone().run(edge.clone(), cancel))
            .await?;
    }
    let api = format!("http://{}", node.record.borrow().api);
    let bound = RunningNodeJson {
        name: name.clone(),
        region: *region,
        pid: std::process::id(),
        metrics: format!("{api}/metrics"),
        api,
        dns: Some(dns_addr.to_string()),
        wireguard: Some(wireguard.at.to_string()),
        data_dir: data_dir.clone(),
    };
    // `bound.json` is written first, so that it no longer names the node's previous process once the API answers.
    files::write(&data_dir.join("bound.json"), &bound)?;
    let socket = tokio::net::TcpListener::from_std(listeners.api)?;
    serve_api(ApiListener { socket, handed_over: api_calls.handed_over }, router, tasks);
    if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Ready]) {
        tracing::warn!(%error, "systemd does not learn that the node serves");
    }
    tracing::info!(node = %name, api = bound.api, "node serves");
    Ok(node)
}

async fn follow_collector(root: &ActorRef<SupervisorMessage>, node: &NodeHandle) -> anyhow::Result<()> {
    let NodeHandle { collector, number, reader, peers, packet_router, edge, .. } = node.clone();
    collector.use_network(AppNetwork { own: number, reader, peers, router: packet_router, edge });
    supervised_task::add(root, "collector", move |cancel| collector.clone().run(cancel)).await?;
    Ok(())
}

/// Waits until the node is in its own cluster view. Before that, the API would find no place for a Machine.
async fn wait_for_own_cluster_view(node: &NodeHandle) -> anyhow::Result<()> {
    let own = node.convergence().own_versions().await?;
    let deadline = Instant::now() + barrier::ANSWER_TIMEOUT;
    if let Err(error) = barrier::wait_until_seen(&node.reader, &[own], deadline).await {
        tracing::warn!(%error, "the API begins with an incomplete cluster view");
    }
    Ok(())
}

/// Serves the API until the node shuts down.
fn serve_api(listener: ApiListener, router: axum::Router, tasks: &TaskGroup) {
    let shutdown = tasks.shutdown_token().clone();
    tasks.spawn(async move {
        let on_accept = |stream: &mut tokio::net::TcpStream| {
            if !DescriptorUse::Api.may_keep(&*stream) {
                DescriptorShortage::log("a connection to the API was closed");
                // After the shutdown the server reads the end of the stream and closes the connection. An error means
                // that the client has already disconnected.
                let _gone = socket2::SockRef::from(&*stream).shutdown(std::net::Shutdown::Both);
            }
        };
        if let Err(error) = skein_http::serve(listener, router, on_accept, shutdown).await {
            tracing::error!(%error, "the API ended");
        }
    });
}
