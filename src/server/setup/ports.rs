//! Tests every port that a new server needs, and names all closed ones at once.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use skein_api_client::Client;
use skein_api_types::servers::ServerSettingsJson;
use skein_cluster::echo;
use skein_cluster::identity::{certificate_from_pem, sha256};
use skein_model::NodeName;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::out;
use crate::server::config::{DNS_PORT, ServerArgs, any_like};
use crate::server::protocol::{LOCAL_API_PORT, Request};
use crate::server::ssh::{Firewall, Helper, Server};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The smallest MTU that links between servers may have.
const MIN_MTU: u16 = 1_280;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Port {
    Tcp(u16),
    Udp(u16),
}

impl Port {
    async fn is_reached(self, ip: IpAddr) -> bool {
        match self {
            Self::Tcp(port) => matches!(
                tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect((ip, port))).await,
                Ok(Ok(_))
            ),
            Self::Udp(port) => matches!(echo::path_mtu((ip, port).into()).await, Ok(Some(_))),
        }
    }
}

impl std::fmt::Display for Port {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Tcp(port) => write!(f, "TCP port {port}"),
            Self::Udp(port) => write!(f, "UDP port {port}"),
        }
    }
}

/// The cluster that a server is about to join.
pub(super) struct Members<'a> {
    pub(super) client: &'a Client,
    pub(super) shared: &'a ServerSettingsJson,
    /// How `ssh` reaches them, as far as that is known.
    pub(super) destinations: BTreeMap<NodeName, String>,
}

#[derive(Default)]
struct Findings {
    lines: BTreeSet<String>,
    /// By the server, as `ssh` names it.
    closed: BTreeMap<String, BTreeSet<Port>>,
    /// Whether the node could not work.
    is_fatal: bool,
}

/// The ports stay open until the server is changed.
pub(super) async fn check(
    helper: &mut Helper,
    args: &ServerArgs,
    address: IpAddr,
    members: Option<Members<'_>>,
) -> anyhow::Result<()> {
    let local: IpAddr = helper.ask(&Request::LocalAddress(address)).await?;
    let listen = Request::Listen {
        tcp: vec![80, 443, args.api_port, LOCAL_API_PORT],
        udp: [args.backhaul_port, args.wireguard_port].map(|port| (any_like(address), port).into()).into(),
        name_server: args.name_server.then_some((local, DNS_PORT).into()),
        probes: members.iter().flat_map(|members| &members.shared.wireguard).map(|(_, port)| *port).collect(),
    };
    let unreached: Option<Vec<SocketAddr>> = helper.ask(&listen).await?;
    let mut wanted = vec![
        (Port::Tcp(args.api_port), "the API"),
        (Port::Tcp(80), "clients"),
        (Port::Tcp(443), "clients"),
        (Port::Udp(args.wireguard_port), "the private network"),
    ];
    if args.name_server && unreached.is_some() {
        wanted.extend([Port::Tcp(DNS_PORT), Port::Udp(DNS_PORT)].map(|port| (port, "the name server")));
    }
    wanted.extend(members.is_none().then_some((Port::Udp(args.backhaul_port), "further servers")));
    let mut findings = Findings::default();
    findings.test_from_here(args, args.public_addresses(address)[0], wanted).await;
    if let Some(members) = members {
        let nodes = members.client.nodes().await?;
        let is_alive = |name: &NodeName| nodes.iter().any(|node| node.name == *name && node.alive);
        let live = Vec::from_iter(members.shared.nodes.iter().filter(|(name, _)| is_alive(name)));
        findings.test_from_members(members.client, &live, args, address).await?;
        let authority = certificate_from_pem(&members.shared.authority).context("read the cluster's CA")?;
        let mut add = |name: &NodeName, at: SocketAddr, reason: &str| {
            let port = Port::Udp(at.port());
            let line =
                format!("{} does not reach {name} at {port} of {} ({reason})", args.destination, at.ip());
            findings.add(line, members.destinations.get(name), port, true);
        };
        for (name, node) in live {
            let error: Option<String> =
                helper.ask(&Request::Reach { node: *node, authority_sha256: sha256(&authority) }).await?;
            error.iter().for_each(|error| add(name, *node, error));
        }
        for (name, at) in members
            .shared
            .wireguard
            .iter()
            .filter(|(_, at)| unreached.iter().flatten().any(|port| port == at))
        {
            add(name, *at, "no answer");
        }
    }
    findings.report().await
}

impl Findings {
    fn add(&mut self, line: String, destination: Option<&String>, port: Port, is_fatal: bool) {
        self.lines.insert(line);
        self.is_fatal |= is_fatal;
        if let Some(destination) = destination {
            self.closed.entry(destination.clone()).or_default().insert(port);
        }
    }

    /// Only the API has to be open to this host. The other ports may be open to just those who need them.
    async fn test_from_here(&mut self, args: &ServerArgs, ip: IpAddr, wanted: Vec<(Port, &'static str)>) {
        let test = |(port, purpose): (Port, _)| async move {
            (!port.is_reached(ip).await).then_some((port, purpose))
        };
        for (port, purpose) in
            JoinSet::from_iter(wanted.into_iter().map(test)).join_all().await.into_iter().flatten()
        {
            let is_api = port == Port::Tcp(args.api_port);
            let advice = if is_api {
                "; if that is not its public address, use --advertise or --public-address"
            } else {
                ""
            };
            self.add(
                format!("this host does not reach {port} of {ip}, for {purpose}{advice}"),
                Some(&args.destination),
                port,
                is_api,
            );
        }
    }

    async fn test_from_members(
        &mut self,
        client: &Client,
        live: &[&(NodeName, SocketAddr)],
        args: &ServerArgs,
        address: IpAddr,
    ) -> anyhow::Result<()> {
        for (name, _) in live {
            let ports = [args.backhaul_port, args.wireguard_port];
            let [backhaul, wireguard] =
                ports.map(|port| client.probe(name, (address, port).into()).into_future());
            let probes: [_; 2] = tokio::try_join!(backhaul, wireguard)?.into();
            for (port, probe) in ports.map(Port::Udp).into_iter().zip(probes) {
                match probe.mtu {
                    None => self.add(
                        format!("{name} does not reach {port} of {address}"),
                        Some(&args.destination),
                        port,
                        true,
                    ),
                    Some(mtu @ ..MIN_MTU) => {
                        let line = format!(
                            "the path from {name} to {address} carries packets of about {mtu} bytes; it needs an MTU of {MIN_MTU}"
                        );
                        self.add(line, None, port, true);
                    }
                    Some(_) => {}
                }
            }
        }
        Ok(())
    }

    async fn report(self) -> anyhow::Result<()> {
        if self.lines.is_empty() {
            return Ok(());
        }
        let mut text =
            "some ports are not reached; open them in every firewall, also in that of the provider"
                .to_owned();
        text.extend(self.lines.iter().map(|line| format!("\n  {line}")));
        for (destination, ports) in &self.closed {
            match async { Server::survey(destination).await?.firewall().await }.await {
                Ok(Some(firewall)) => {
                    text +=
                        &format!("\non {destination}, as root:\n  {}", commands(firewall, ports).join("\n  "))
                }
                Ok(None) => {}
                Err(error) => text += &format!("\nthe firewall of {destination} is unknown: {error}"),
            }
        }
        ensure!(!self.is_fatal, text);
        out::note(&format!("warning: {text}"));
        Ok(())
    }
}

fn commands(firewall: Firewall, ports: &BTreeSet<Port>) -> Vec<String> {
    let ports = ports.iter().map(|port| match port {
        Port::Tcp(port) => format!("{port}/tcp"),
        Port::Udp(port) => format!("{port}/udp"),
    });
    match firewall {
        Firewall::Ufw => ports.map(|port| format!("ufw allow {port}")).collect(),
        Firewall::Firewalld => {
            let additions = ports.map(|port| format!("firewall-cmd --permanent --add-port={port}"));
            additions.chain(["firewall-cmd --reload".to_owned()]).collect()
        }
    }
}
