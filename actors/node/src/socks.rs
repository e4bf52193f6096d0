//! A SOCKS5 proxy on loopback, through which `portable` Machines reach their private network. Each Machine has a secret
//! of its own.
//!
//! Connections that do not use the proxy go through the host's network, like those of any other program.

use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use fast_socks5::server::{Socks5ServerProtocol, SocksServerError};
use fast_socks5::util::target_addr::TargetAddr;
use fast_socks5::{ReplyError, Socks5Command};
use skein_cluster::ClusterViewReader;
use skein_cluster::identity::DataKey;
use skein_descriptors::{DescriptorShortage, DescriptorUse, Holder, Share};
use skein_dns::{Dns, DnsClient, QueryType};
use skein_model::MachineId;
use skein_model::sixpn::PrivateAddress;
use skein_progress as progress;
use skein_splice::splice;
use skein_wireguard::PacketRouter;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::machine_secrets::MachineSecrets;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Derives and checks the SOCKS secrets of Machines.
#[derive(Debug, Clone)]
pub(super) struct SocksSecrets(MachineSecrets);

impl SocksSecrets {
    pub(super) fn new(data_key: &DataKey) -> Self {
        Self(MachineSecrets::new(data_key, "skein SOCKS"))
    }

    /// The proxy URL with the Machine's credentials, for its environment.
    pub(super) fn url(&self, machine: MachineId, port: u16) -> String {
        format!("socks5h://{machine}:{}@127.0.0.1:{port}", self.0.password(machine))
    }

    /// The Machine to which the credentials belong.
    fn check(&self, user: &str, password: &str) -> Option<MachineId> {
        self.0.check(user, password)
    }
}

#[derive(Debug, Clone)]
pub(super) struct Socks {
    pub(super) secrets: SocksSecrets,
    pub(super) reader: ClusterViewReader,
    pub(super) dns: Dns,
    pub(super) router: PacketRouter,
}

impl Socks {
    /// Serves connections until cancelled.
    pub(super) async fn serve(self, listener: std::io::Result<TcpListener>, cancel: CancellationToken) {
        let listener = match listener.and_then(tokio::net::TcpListener::from_std) {
            Ok(listener) => listener,
            Err(error) => return tracing::error!(%error, "the SOCKS proxy for the private network failed"),
        };
        progress::succeeded();
        let this = Arc::new(self);
        let mut connections = JoinSet::new();
        loop {
            while connections.try_join_next().is_some() {}
            let accepted = tokio::select! {
                () = cancel.cancelled() => return,
                accepted = listener.accept() => accepted,
            };
            progress::record(&accepted);
            match accepted {
                Ok((stream, _)) if !DescriptorUse::Client.may_keep(&stream) => {
                    DescriptorShortage::log("a Machine's SOCKS connection was closed");
                }
                Ok((stream, _)) => {
                    let this = Arc::clone(&this);
                    connections.spawn(async move {
                        if let Err(error) = this.serve_connection(stream).await {
                            tracing::debug!(%error, "a Machine's SOCKS connection ended");
                        }
                    });
                }
                Err(error) => {
                    tracing::debug!(%error, "accepting a SOCKS connection failed");
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            }
        }
    }

    async fn serve_connection(&self, stream: TcpStream) -> Result<(), SocksServerError> {
        let handshake = async {
            let check = |user: String, password: String| self.secrets.check(&user, &password);
            let (protocol, machine) = Socks5ServerProtocol::accept_password_auth(stream, check).await?;
            let (protocol, command, target) = protocol.read_command().await?;
            Ok::<_, SocksServerError>((protocol, machine, command, target))
        };
        let Ok(handshake) = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await else { return Ok(()) };
        let (protocol, machine, command, target) = handshake?;
        if command != Socks5Command::TCPConnect {
            return protocol.reply_error(&ReplyError::CommandNotSupported).await;
        }
        let Some(caller) = machine.and_then(|machine| self.private_address(machine)) else {
            return protocol.reply_error(&ReplyError::ConnectionNotAllowed).await;
        };
        let Some(_share) = Share::take(Holder::Local(caller.address())) else {
            return protocol.reply_error(&ReplyError::ConnectionRefused).await;
        };
        let Some(addresses) = self.resolve(caller, target.clone()).await else {
            return protocol.reply_error(&ReplyError::HostUnreachable).await;
        };
        let connect = |to| async move { Ok((to, self.router.connect(caller, to).await?)) };
        let (to, upstream) = match skein_tcp::connect_to_any(addresses, connect).await {
            Ok(connected) => connected,
            Err(error) => {
                tracing::debug!(to = %target, %error, "a Machine's connection through the SOCKS proxy could not be opened");
                let refused = error.kind() == std::io::ErrorKind::ConnectionRefused;
                let reply = if refused { ReplyError::ConnectionRefused } else { ReplyError::HostUnreachable };
                return protocol.reply_error(&reply).await;
            }
        };
        let client = protocol.reply_success(to).await?;
        if let Err(error) = splice(client, upstream).await {
            tracing::debug!(%error, "a connection of a Machine failed");
        }
        Ok(())
    }

    fn private_address(&self, id: MachineId) -> Option<PrivateAddress> {
        let cluster_view = self.reader.load();
        let machine = cluster_view.machine(id)?;
        let app = cluster_view.cluster_store.app(machine.record.app)?;
        Some(PrivateAddress { network: app.network, node: machine.node, number: machine.record.number })
    }

    async fn resolve(&self, caller: PrivateAddress, target: TargetAddr) -> Option<Vec<SocketAddr>> {
        let (name, port) = match target {
            TargetAddr::Ip(to) => return Some(vec![to]),
            TargetAddr::Domain(name, port) => (name, port),
        };
        let log = |error: &dyn std::fmt::Display| {
            tracing::debug!(%name, %error, "a name that a Machine connects to could not be resolved");
        };
        let result = self.dns.ask(&name, QueryType::Aaaa, DnsClient::Member(caller)).await;
        let result = result.inspect_err(|error| log(error)).ok()?;
        let answers = result.answers.iter().filter_map(|answer| answer.parse::<Ipv6Addr>().ok());
        let private = answers.filter(|ip| PrivateAddress::of(*ip).is_some());
        let private = Vec::from_iter(private.map(|ip| SocketAddr::new(IpAddr::V6(ip), port)));
        if !private.is_empty() {
            return Some(private);
        }
        // Public names are resolved by this host, which may have no IPv6.
        let addresses = tokio::net::lookup_host((&*name, port)).await;
        Some(addresses.inspect_err(|error| log(error)).ok()?.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machine_is_identified_by_its_secret() {
        let secrets = SocksSecrets::new(&DataKey::from_bytes([1; 32]));
        let [one, two] = [1, 2].map(MachineId::from_bits);
        let name = one.to_string();
        let secret = secrets.0.password(one);
        assert!(secrets.url(one, 7).contains(&format!("{name}:{secret}@")));
        assert_eq!(secrets.check(&name, &secret), Some(one));
        assert_eq!(secrets.check(&two.to_string(), &secret), None);
        for (user, password) in [("", ""), (&*name, ""), (&*name, &secret[1..]), ("root", &*secret)] {
            assert_eq!(secrets.check(user, password), None, "{user}:{password}");
        }
    }
}
