//! The third phase of a start: creates the private network, the Machines and the edge of the node.

use std::net::{TcpListener, UdpSocket};
use std::sync::{Arc, Mutex};

use anyhow::Context as _;
use skein_cluster::certificates::ClusterCertificates;
use skein_cluster::identity::DataKey;
use skein_cluster::{ClusterViewReader, local};
use skein_dns::{Dns, DnsServer};
use skein_edge::{Edge, EdgeConfig, TicketSecret};
use skein_images::{Images, ImagesConfig};
use skein_machine::autostop::{AutostopConfig, DemandReceiver, LocalAutostop};
use skein_machine::cgroups::Cgroups;
use skein_machine::isolation::ChosenIsolation;
use skein_machine::privileged::Secrets;
use skein_machine::{
    ApiSockets, AppSecrets, InitProgram, Machines, MachinesConfig, OWN_PROGRAM, ProxyUrls, TrustedApps,
    VolumeApps,
};
use skein_model::AppId;
use skein_model::facts::Facts;
use skein_model::isolation::{Isolation, IsolationChoice};
use skein_model::sampling::Sampling;
use skein_storage::store::Store;
use skein_supervise::TaskGroup;
use skein_wireguard::KernelPaths;

use super::cluster::Cluster;
use super::prepare::Prepared;
use crate::autostop::Autostop;
use crate::collector::CollectorWatch;
use crate::config::NodeConfig;
use crate::egress::Egress;
use crate::events::Events;
use crate::faults::InjectedFaults;
use crate::machine_api::MachineApiSockets;
use crate::machine_network::RoutedMachines;
use crate::machine_telemetry::{MachineTelemetry, OwnMachines};
use crate::moves::RecordedMoves;
use crate::namespace_helper::{HubNamespaces, obtain_tcp_namespace};
use crate::outside_network::OutsideConnector;
use crate::private::PrivateNetwork;
use crate::socks::SocksSecrets;
use crate::stall::Stall;
use crate::trusted_roots::TrustedRoots;
use crate::udp_flows::nat::Nat;
use crate::{autostop, dns, machine_api, outside_address, secrets};

/// The services of the node. No client and no other node can reach them yet.
pub(super) struct Services {
    pub(super) dns: (Dns, DnsServer),
    pub(super) outside: OutsideConnector,
    pub(super) private: PrivateNetwork,
    pub(super) isolation: Isolation,
    pub(super) machines: Machines,
    pub(super) images: Images,
    pub(super) edge: Edge,
    pub(super) autostop: (AutostopConfig, Autostop, DemandReceiver),
    /// The credentials with which Machines use the SOCKS proxy.
    pub(super) socks_secrets: SocksSecrets,
    pub(super) faults: InjectedFaults,
    pub(super) events: Events,
    pub(super) telemetry: MachineTelemetry,
    pub(super) collector: CollectorWatch,
}

/// What the earlier phases have opened for the services.
pub(super) struct Inputs {
    pub(super) store: Store,
    pub(super) wireguard: UdpSocket,
    /// The port of the SOCKS proxy for Machines.
    pub(super) socks_port: u16,
    /// The socket for the telemetry of Machines.
    pub(super) otlp: TcpListener,
    pub(super) cgroups: Option<Cgroups>,
    pub(super) collector: CollectorWatch,
    pub(super) events: Events,
}

impl Services {
    pub(super) async fn start(
        prepared: &Prepared,
        cluster: &Cluster,
        Inputs { store, wireguard, socks_port, otlp, cgroups, events, collector }: Inputs,
        reader: &ClusterViewReader,
        tasks: &TaskGroup,
    ) -> anyhow::Result<Self> {
        let Prepared { config, data_dir, regions, region, .. } = prepared;
        let Cluster { identity, backhaul, cluster_store, gossip, .. } = cluster;
        let number = identity.number();
        let name = identity.name();
        let (local_publisher, local_reader) = local::channel();
        let isolation = isolation(config.isolation).await?;
        let sampling = sampling(config);
        let exporter = events.exporter().clone();
        let dns = dns::server(
            &config.dns,
            config.region,
            sampling,
            exporter.takes_spans(),
            reader.clone(),
            backhaul.proximity(),
        )?;
        if config.allow_faults {
            dns.remember_names();
        }
        let senders = OwnMachines {
            node: name.clone(),
            region: *region,
            local: local_reader.clone(),
            cluster_store: cluster_store.clone(),
        };
        let telemetry = MachineTelemetry::new(exporter, otlp, senders, identity.data_key());
        let dns_server = DnsServer::start(&cluster.root, dns.clone()).await?;
        let egress = Egress {
            own: number,
            cluster_store: cluster_store.clone(),
            backhaul: backhaul.clone(),
            pool: config.egress_addresses.pairs().into(),
            isolation,
            nat: Nat::new(tasks.clone()),
            records: Arc::default(),
            problems: Default::default(),
        };
        egress.check_pool();
        let outside = OutsideConnector {
            egress: egress.clone(),
            own: number,
            dns: dns.clone(),
            reader: reader.clone(),
            peers: backhaul.proximity(),
            regions: Arc::clone(regions),
            local: local_reader.clone(),
            tasks: tasks.clone(),
            servers: Arc::default(),
            has_public_ports: config.public_bind.is_some(),
            telemetry: telemetry.receiver.clone(),
        };
        let api_sockets = MachineApiSockets {
            roots: TrustedRoots::new(data_dir.join(machine_api::DIRECTORY)),
            cluster_store: cluster_store.clone(),
            directory: data_dir.join(machine_api::DIRECTORY),
            data_key: identity.data_key().clone(),
            servers: Arc::clone(&outside.servers),
        };
        // Machines that outlive a restart keep these secrets, which are of use only on this server.
        let socks_secrets = SocksSecrets::new(&identity.data_key().only_first());
        let proxy_secrets = socks_secrets.clone();
        let has_hubs = config.kernel_forwarding && isolation == Isolation::Netns;
        let kernel = KernelPaths {
            tcp: obtain_tcp_namespace(config, isolation, &prepared.sockets).await,
            hubs: has_hubs.then(|| Box::new(HubNamespaces) as _),
        };
        let private =
            PrivateNetwork::new(wireguard, identity, cluster.table.clone(), outside.clone(), kernel, tasks)
                .await?;
        let mut init = InitProgram::new(OWN_PROGRAM, data_dir);
        for path in &config.hide_from_machines {
            init.hidden.push(std::path::absolute(path).context("find `hide_from_machines`")?);
        }
        let facts = cluster_store.clone();
        let data_key = identity.data_key().clone();
        let app_secrets = move |app| app_secrets(&data_key, &facts.state(), app);
        let facts = cluster_store.clone();
        let volume_app = move |id| {
            facts.state().volume(&id).filter(|volume| volume.node == number).map(|volume| volume.app)
        };
        let facts = cluster_store.clone();
        let trusts = config.trust();
        let is_trusted = move |app| {
            let facts = facts.state();
            facts.app(app).and_then(|app| facts.org(app.org)).is_some_and(|org| trusts(&org.slug))
        };
        let images = Images::open(ImagesConfig {
            node: number,
            directory: data_dir.join("images"),
            cluster_store: cluster_store.clone(),
            backhaul: backhaul.clone(),
            reader: reader.clone(),
            mirrors: config.registry_mirrors.clone(),
            check_address: outside_address::check,
        })
        .context("create the directories of images")?;
        let machines = Machines::start(
            MachinesConfig {
                secrets: AppSecrets(Arc::new(app_secrets)),
                volume_apps: Some(VolumeApps(Arc::new(volume_app))),
                moves: Some(Arc::new(RecordedMoves(cluster_store.clone()))),
                exe: init,
                images: Some(images.clone()),
                host_processes: config.host_processes,
                trusted_apps: TrustedApps(Arc::new(is_trusted)),
                sizes: config.machines,
                cgroups,
                isolation,
                egress: Some(Arc::new(egress)),
                router: Arc::clone(&private.filtering) as Arc<_>,
                api: Some(ApiSockets(Arc::new(move |machine, app| {
                    skein_cluster::disk::blocking(|| api_sockets.open(machine, app))
                }))),
                adopt_grace: config.adopt_grace(),
                holds_stored: true,
                proxy: Some(ProxyUrls(Arc::new(move |machine| proxy_secrets.url(machine, socks_port)))),
                telemetry: Some(telemetry.for_machines(config.testbed.is_some())?),
                ..MachinesConfig::new(number, name.clone(), *region, data_dir.clone(), store.clone())
            },
            local_publisher,
        )
        .await
        .context("start the Machines")?;
        let autostop_config = autostop::config(config, number, *region);
        let (demands, demand_receiver) = skein_machine::autostop::demands();
        let owner = LocalAutostop::new(machines.clone(), reader.clone(), autostop_config.interval);
        let autostop = Autostop::new(number, demands, owner, backhaul.clone());
        let certificates = Arc::new(ClusterCertificates::new(identity.data_key().clone()));
        let faults = InjectedFaults {
            store,
            cluster_store: cluster_store.clone(),
            gossip: gossip.clone(),
            dns: dns_server.clone(),
            machines: machines.clone(),
            certificates: Arc::clone(&certificates),
            stall: Stall::new(cluster.cores.handles()),
            publish_status: Arc::default(),
            current: Mutex::default(),
            are_allowed: config.allow_faults,
        };
        let edge = Edge::new(
            EdgeConfig {
                starts: Some(Arc::new(autostop.clone())),
                sampling,
                follow_ups: Some(events.follow_ups()),
                cores: cluster.cores.handles(),
                proxy_protocol_from: config.proxy_protocol_from.clone(),
                tickets: Some(TicketSecret::new(identity.data_key().clone())),
                certificates: Some(certificates),
                hold_clients: true,
                sockets: prepared.sockets.clone(),
                spool_dir: config.data_dir.clone(),
                machine_network: Some(Arc::new(RoutedMachines {
                    router: private.router.clone(),
                    allows_faults: config.allow_faults,
                    local: local_reader.clone(),
                })),
                ..config.edge.apply(EdgeConfig::new(number, name.clone(), *region))
            },
            reader.clone(),
            local_reader,
            backhaul.clone(),
            backhaul.proximity(),
            Arc::clone(regions),
        );
        let autostop = (autostop_config, autostop, demand_receiver);
        let dns = (dns, dns_server);
        Ok(Self {
            dns,
            outside,
            private,
            isolation,
            machines,
            images,
            edge,
            autostop,
            socks_secrets,
            faults,
            events,
            telemetry,
            collector,
        })
    }
}

fn sampling(config: &NodeConfig) -> Sampling {
    let configured = config.trace_sample.map(|ratio| Sampling { per_second: 0, ratio, follows_client: true });
    configured.or_else(skein_telemetry::sampling_of_environment).unwrap_or_default()
}

/// The secrets of an app for its Machines. An app that this node does not know yet counts as a tenant's.
fn app_secrets(key: &DataKey, facts: &Facts, app: AppId) -> Secrets {
    Secrets {
        values: secrets::environment(key, facts.secrets_of(app)),
        changed_by_tenant: facts.secrets_changed_by_tenant(app).iter().map(ToString::to_string).collect(),
        has_tenant: facts.app(app).is_none_or(|app| facts.is_tenant(app.org)),
    }
}

/// Takes the node's control group, and logs whether that worked. The nodes of a testbed share that of their launcher.
pub(super) fn control_groups(config: &NodeConfig) -> Option<Cgroups> {
    let claimed = Cgroups::claim();
    match &claimed {
        Ok(_) => tracing::info!("the sizes of Machines are enforced"),
        Err(why) if config.machines.is_default() => {
            tracing::info!(%why, "the sizes of Machines are not enforced")
        }
        Err(why) => tracing::warn!(%why, "the table `machines` of node.toml is not enforced"),
    }
    claimed.ok()
}

/// Chooses the isolation of Machines, and logs the choice.
async fn isolation(choice: IsolationChoice) -> anyhow::Result<Isolation> {
    let ChosenIsolation { isolation, reason } =
        match skein_machine::isolation::choose(choice, OWN_PROGRAM.as_ref()).await {
            Ok(chosen) => chosen,
            Err(error) => {
                let remedy = error.remedy();
                return Err(anyhow::Error::new(error).context(format!(
                    "Machines can't have namespaces here; {remedy}, or set `isolation` to \"portable\""
                )));
            }
        };
    tracing::info!(%isolation, why = reason, "isolation of Machines");
    Ok(isolation)
}
