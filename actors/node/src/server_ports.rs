//! The addresses and ports of this server that apps can use.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::{fs, io};

use skein_model::NodeNumber;
use skein_model::facts::Facts;
use skein_model::service::PublicPort;
use skein_netlink::Netlink;

use crate::config::NodeConfig;
use crate::handle::NodeHandle;
use crate::outside_address;

const SSH_DIRECTORY: &str = "/etc/ssh";
const SSH_PORT: u16 = 22;

/// Why a server does not open a port for an app.
#[derive(Debug, thiserror::Error)]
pub enum Obstacle {
    #[error("it is kept for {0}")]
    Kept(&'static str),
    #[error("`app_ports` of its node.toml does not allow it")]
    NotAllowed,
    #[error("another program has it")]
    InUse,
    #[error(transparent)]
    Bind(io::Error),
}

impl From<io::Error> for Obstacle {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::AddrInUse { Self::InUse } else { Self::Bind(error) }
    }
}

/// The ports that no app can claim, even while they are free.
pub(crate) struct KeptPorts(Vec<(PublicPort, &'static str)>);

impl KeptPorts {
    pub(crate) fn read(config: &NodeConfig) -> Self {
        let tcp = |address: SocketAddr| PublicPort::Tcp(address.port());
        let udp = |address: SocketAddr| PublicPort::Udp(address.port());
        let mut kept = vec![
            (PublicPort::Tcp(80), "the HTTP of all apps"),
            (PublicPort::Tcp(443), "the TLS of all apps"),
            (udp(config.backhaul_bind), "other nodes"),
            (udp(config.wireguard_bind), "the private network"),
        ];
        kept.extend(
            config.api_tls_bind.into_iter().chain([config.api_bind]).map(|api| (tcp(api), "the API")),
        );
        for dns in config.dns.public_bind.into_iter().chain([config.dns.bind]) {
            kept.extend([tcp(dns), udp(dns)].map(|port| (port, "the name server")));
        }
        kept.extend(
            ssh_ports(Path::new(SSH_DIRECTORY)).into_iter().map(|port| (PublicPort::Tcp(port), "SSH")),
        );
        Self(kept)
    }

    pub(crate) fn check(&self, port: PublicPort) -> Result<(), Obstacle> {
        self.0.iter().find(|(kept, _)| *kept == port).map_or(Ok(()), |(_, user)| Err(Obstacle::Kept(user)))
    }
}

/// Port 22, and those in the configuration of sshd. A server may have none, or one that only root reads; a port of a
/// running sshd is then still found to be in use.
fn ssh_ports(directory: &Path) -> BTreeSet<u16> {
    let parts = fs::read_dir(directory.join("sshd_config.d"))
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    let port_of = |line: &str| {
        let mut words = line.split([' ', '\t', '=', '"']).filter(|word| !word.is_empty());
        match words.next()?.to_ascii_lowercase().as_str() {
            "port" => words.next()?.parse().ok(),
            "listenaddress" => words.next()?.parse().ok().map(|address: SocketAddr| address.port()),
            _ => None,
        }
    };
    let mut ports = BTreeSet::from([SSH_PORT]);
    for bytes in parts.chain([directory.join("sshd_config")]).flat_map(fs::read) {
        ports.extend(String::from_utf8_lossy(&bytes).lines().filter_map(port_of));
    }
    ports
}

/// A shared address, and where this server opens claimed ports for it. They are not opened at all addresses, because
/// resolvers and databases often have the same port on loopback.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SharedAddress {
    pub(crate) public: IpAddr,
    tcp: IpAddr,
    udp: IpAddr,
}

impl SharedAddress {
    /// The shared addresses of a node with this `public_bind`, and an error for each to which the server has no route.
    pub(crate) fn all(facts: &Facts, own: NodeNumber, bind: IpAddr) -> Vec<io::Result<Self>> {
        let mut all = Vec::new();
        for public in facts.shared_addresses_at(own) {
            if !facts.stands_for_shared(public) {
                all.push(Ok(Self { public, tcp: bind, udp: public }));
            } else if facts.addresses_of_node(own).contains(&public) {
                all.push(match local_address(public, bind) {
                    Ok(local) => Ok(Self { public, tcp: local, udp: local }),
                    Err(error) => Err(io::Error::new(error.kind(), format!("{public}: {error}"))),
                });
            }
        }
        all
    }

    pub(crate) fn local(self, port: PublicPort) -> SocketAddr {
        match port {
            PublicPort::Tcp(number) => SocketAddr::new(self.tcp, number),
            PublicPort::Udp(number) => SocketAddr::new(self.udp, number),
        }
    }
}

/// The address at which packets for a public one arrive. Behind NAT, it is the one that faces the router.
fn local_address(public: IpAddr, bind: IpAddr) -> io::Result<IpAddr> {
    if !bind.is_unspecified() {
        Ok(bind)
    } else if outside_address::is_own(public)? {
        Ok(public)
    } else {
        Netlink::open()?.source_for(public)
    }
}

impl NodeHandle {
    /// The first of these ports that this node could not open for an app. With `is_claimed`, the app would have them
    /// for itself at the shared addresses.
    pub async fn first_obstacle(
        &self,
        ports: &[PublicPort],
        is_claimed: bool,
        is_tenant: bool,
    ) -> Option<(PublicPort, Obstacle)> {
        let bind = self.config.public_bind?;
        let kept = KeptPorts::read(&self.config);
        for port in ports.iter().copied() {
            let trial = async {
                if is_claimed {
                    kept.check(port)?;
                }
                if !self.config.app_ports.allows(port.number(), is_tenant) {
                    return Err(Obstacle::NotAllowed);
                }
                Ok(self.try_port(port, bind, is_claimed).await?)
            };
            if let Err(obstacle) = trial.await {
                return Some((port, obstacle));
            }
        }
        None
    }

    async fn try_port(&self, port: PublicPort, bind: IpAddr, is_claimed: bool) -> io::Result<()> {
        if is_claimed {
            for shared in SharedAddress::all(&self.cluster_store.state(), self.number, bind) {
                let shared = shared?;
                match port {
                    PublicPort::Tcp(_) => self.edge.try_listen(shared.local(port)).await?,
                    PublicPort::Udp(_) => self.edge.try_receive(shared.local(port)).await?,
                }
            }
        } else if let PublicPort::Tcp(number) = port {
            self.edge.try_listen(SocketAddr::new(bind, number)).await?;
        }
        Ok(())
    }

    /// Whether this server takes the packets of clients for an address of a pool, or will once the pool exists.
    pub fn accepts(&self, ip: IpAddr) -> bool {
        let is_bound =
            |bind: IpAddr| bind == ip || (bind.is_unspecified() && (bind.is_ipv6() || ip.is_ipv4()));
        let announces_pools = self.config.anycast.as_ref().is_some_and(|anycast| anycast.prefixes.is_empty());
        // An error means that no route has the address.
        self.config.public_bind.is_some_and(is_bound)
            && (announces_pools || outside_address::is_own(ip).unwrap_or(false))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_of_sshd_are_found_in_all_its_files() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(ssh_ports(directory.path()), [22].into());
        fs::create_dir(directory.path().join("sshd_config.d")).unwrap();
        fs::write(directory.path().join("sshd_config"), "#Port 1\r\n\tport=2200\r\nListenAddress ::1\n")
            .unwrap();
        fs::write(directory.path().join("sshd_config.d/own.conf"), "ListenAddress [::]:2201 # office")
            .unwrap();
        assert_eq!(ssh_ports(directory.path()), [22, 2200, 2201].into());
    }
}
