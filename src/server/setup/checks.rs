//! What is checked before a server gets a node.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use skein_api_client::Client;
use skein_api_types::servers::ServerSettingsJson;
use skein_cluster::clock;
use skein_cluster::identity::{certificate_from_pem, cluster_id, sha256};
use tokio::net::TcpStream;

use crate::out;
use crate::server::config::{ServerArgs, any_like};
use crate::server::protocol::{DATA_DIR, LOCAL_API_PORT, Member, Request};
use crate::server::ssh::Helper;

/// The greatest difference between the clocks of the server and of this computer, in milliseconds.
const MAX_CLOCK_MS: u64 = 10_000;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The smallest MTU that links between servers may have.
const MIN_MTU: u16 = 1_280;

/// Checks the clock, the namespaces, and that the ports are free and reached from this computer. They stay open.
pub(super) async fn server(helper: &mut Helper, args: &ServerArgs, address: IpAddr) -> anyhow::Result<()> {
    let (destination, before_ms) = (&args.destination, clock::unix_ms());
    let server_ms: u64 = helper.ask(&Request::Clock).await?;
    let off_ms = server_ms.abs_diff(server_ms.max(before_ms).min(clock::unix_ms()));
    ensure!(
        off_ms <= MAX_CLOCK_MS,
        "the clocks of {destination} and of this computer differ by {} s; run `timedatectl set-ntp true` where it is wrong",
        off_ms / 1_000
    );
    let udp =
        [args.backhaul_port, args.wireguard_port].map(|port| SocketAddr::new(any_like(address), port)).into();
    helper.ask::<()>(&Request::Listen { tcp: vec![80, 443, args.api_port, LOCAL_API_PORT], udp }).await?;
    let public = args.public_addresses(address)[0];
    let reach = async |port| {
        tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect((public, port))).await?.map(drop)
    };
    let (api, http, https) = tokio::join!(reach(args.api_port), reach(80), reach(443));
    api.with_context(|| {
        format!(
            "this computer does not reach TCP port {} of {public}, for the API; open it in the server's firewall, or name \
             the server's public address with --advertise or --public-address",
            args.api_port
        )
    })?;
    for (port, error) in
        [(80, http), (443, https)].into_iter().filter_map(|(port, result)| Some((port, result.err()?)))
    {
        out::note(&format!(
            "warning: this computer does not reach TCP port {port} of {public} ({error}); open it for clients"
        ));
    }
    Ok(())
}

/// Checks that the server and every live node reach each other, in both directions.
pub(super) async fn network(
    helper: &mut Helper,
    client: &Client,
    args: &ServerArgs,
    address: IpAddr,
    shared: &ServerSettingsJson,
) -> anyhow::Result<()> {
    let (destination, nodes) = (&args.destination, client.nodes().await?);
    let live: Vec<_> = shared
        .nodes
        .iter()
        .filter(|(name, _)| nodes.iter().any(|node| node.name == *name && node.alive))
        .collect();
    let mut probes = Vec::new();
    for (name, _) in &live {
        for port in [args.backhaul_port, args.wireguard_port] {
            probes.push((name, port, client.probe(name, SocketAddr::new(address, port))));
        }
    }
    for (name, port, probe) in probes {
        let Some(mtu) = probe.await?.mtu else {
            bail!(
                "{name} does not reach UDP port {port} of {address}; open it for the other nodes in every firewall of {destination}"
            );
        };
        ensure!(
            mtu >= MIN_MTU,
            "the path from {name} to {address} carries packets of about {mtu} bytes; it needs an MTU of {MIN_MTU}"
        );
    }
    let authority_sha256 =
        sha256(&certificate_from_pem(&shared.authority).context("read the cluster's authority")?);
    for (name, node) in live {
        if let Some(error) =
            helper.ask::<Option<String>>(&Request::Reach { node: *node, authority_sha256 }).await?
        {
            bail!(
                "{destination} does not reach {name} at UDP port {} of {} ({error}); open it for {address} in the firewalls of both",
                node.port(),
                node.ip()
            );
        }
    }
    Ok(())
}

/// Checks that the node on a server is one of this cluster.
pub(in crate::server) fn membership(
    destination: &str,
    member: &Member,
    shared: &ServerSettingsJson,
) -> anyhow::Result<()> {
    let [own, other] = [&shared.authority, &member.authority]
        .map(|pem| certificate_from_pem(pem).map(|der| cluster_id(&der)));
    let (name, next) =
        (&member.name, format!("to use the server anyway, stop that node and remove {DATA_DIR} there"));
    ensure!(own == other, "{destination} belongs to another cluster, as its node {name}; {next}");
    ensure!(
        shared.nodes.iter().any(|(other, _)| other == name),
        "{destination} has the node {name}, which was removed; {next}"
    );
    Ok(())
}
