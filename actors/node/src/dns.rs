//! The node's DNS server and its sockets.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use anyhow::Context as _;
use skein_cluster::ClusterViewReader;
use skein_cluster::backhaul::Peers;
use skein_dns::{Dns, DnsClient, DnsConfig, DnsServer, Sockets, Upstream};
use skein_model::facts::Facts;
use skein_model::sampling::Sampling;
use skein_model::{NetworkId, RegionCode};
use skein_storage::cluster_store::ClusterStore;
use socket_keeper::KeptSockets;

use super::config::DnsSettings;

/// The default of `dns.responses_per_second`.
const RESPONSES_PER_SECOND: u32 = 200;

/// The bound sockets of the DNS server, before it answers queries.
pub(super) struct BoundSockets {
    private: Sockets,
    public: Option<Sockets>,
}

impl BoundSockets {
    /// Binds the sockets. If the configuration leaves the port open, the private socket gets the port of the last run
    /// if that is free.
    pub(super) fn new(settings: &DnsSettings, last_port: u16, kept: &KeptSockets) -> anyhow::Result<Self> {
        let last_address = SocketAddr::new(settings.bind.ip(), last_port);
        let reused = (settings.bind.port() == 0 && last_port != 0)
            .then(|| Sockets::bind_kept(last_address, kept).ok())
            .flatten();
        let private = reused.map_or_else(|| bind(settings.bind, "dns.bind", kept), Ok)?;
        let public = settings.public_bind.map(|at| bind(at, "dns.public_bind", kept)).transpose()?;
        Ok(Self { private, public })
    }

    /// The address of the private socket.
    pub(super) fn local_addr(&self) -> anyhow::Result<SocketAddr> {
        Ok(self.private.local_addr()?)
    }

    /// Passes the sockets to the DNS actor. Queries wait in the kernel until then.
    pub(super) async fn serve(self, server: DnsServer, cluster_store: ClusterStore) {
        let Self { private, public } = self;
        if let Some(public) = public {
            tracing::info!(
                at = public.local_addr().ok().map(tracing::field::display),
                "public DNS for the base domain is served"
            );
            server.serve(public, DnsClient::PUBLIC);
        }
        // Answers depend on the client's network, so this port waits until the default network is known.
        if let Some(network) = default_network(cluster_store).await {
            server.serve(private, DnsClient::Network(network));
        }
    }
}

fn bind(at: SocketAddr, key: &str, kept: &KeptSockets) -> anyhow::Result<Sockets> {
    Sockets::bind_kept(at, kept).with_context(|| {
        format!("DNS can't listen on {at}; is the port in use, or does it need a privilege? Set `{key}` to another address")
    })
}

pub(super) fn server(
    settings: &DnsSettings,
    region: RegionCode,
    sampling: Sampling,
    exports_spans: Arc<AtomicBool>,
    reader: ClusterViewReader,
    peers: Arc<Peers>,
) -> anyhow::Result<Dns> {
    let upstream = match &settings.upstreams {
        Some(servers) if servers.is_empty() => None,
        Some(servers) => Some(Upstream::new(servers)?),
        // A host without a configured resolver can still serve private names.
        None => Upstream::system()
            .inspect_err(|error| tracing::warn!(%error, "queries for public names are refused: there is no upstream DNS server"))
            .ok(),
    };
    let config = DnsConfig {
        upstream,
        forward_zones: settings.forward_zones.clone(),
        servers: settings.servers(),
        authorities: settings.caa.iter().map(|name| name.trim_end_matches('.').to_lowercase()).collect(),
        region: Some(region),
        geo_database: settings.geo_database.clone(),
        responses_per_second: std::num::NonZeroU32::new(
            settings.responses_per_second.unwrap_or(RESPONSES_PER_SECOND),
        ),
        sampling,
        exports_spans,
        ..DnsConfig::default()
    };
    Ok(Dns::new(config, reader, peers))
}

/// The default network of the organization `personal`, once the cluster store has it.
async fn default_network(cluster_store: ClusterStore) -> Option<NetworkId> {
    let mut states = cluster_store.watch();
    let found = states.wait_for(|(_, state)| find_default_network(state).is_some()).await.ok()?.clone();
    find_default_network(&found.1)
}

fn find_default_network(state: &Facts) -> Option<NetworkId> {
    Some(state.network_by_name(state.org_by_slug("personal")?.id, "default")?.id)
}
