//! Maps the public addresses and ports of apps to local ones. In a testbed, the public addresses are not routable, so
//! clients connect to the local address instead. Each mapping is created when it is first asked for, and kept across
//! restarts of the node until no app has the address.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

use skein_cluster::BoxFuture;
use skein_edge::{Edge, MappedPort};
use skein_model::service::PublicPort;
use skein_model::{NodeName, local_ports};
use tokio::sync::Mutex;

use super::config::NodeConfig;
use super::files;

/// The mappings of this node's edge, saved in `mappings.json` for TCP and `udp_mappings.json` for UDP.
#[derive(Debug)]
pub struct Mappings {
    edge: Edge,
    path: PathBuf,
    udp_path: PathBuf,
    /// The names of the testbed and of this node.
    names: Option<(String, NodeName)>,
    /// The local address of each public one. Locked while a listener is created, so that two requests for one address
    /// share a listener.
    tcp: Mutex<BTreeMap<SocketAddr, SocketAddr>>,
    udp: Mutex<BTreeMap<SocketAddr, SocketAddr>>,
}

/// Reads a file of mappings; an empty map if there is none.
fn read(path: &Path) -> anyhow::Result<BTreeMap<SocketAddr, SocketAddr>> {
    if !path.exists() {
        return Ok(BTreeMap::new());
    }
    let mut damaged = Vec::new();
    let saved = files::read_or_default(
        path,
        "local addresses of apps change; `skein endpoint APP` shows the new ones",
        &mut damaged,
    )?;
    damaged.iter().for_each(|line| tracing::warn!("{line}"));
    Ok(saved)
}

/// Adds a mapping to the file, and then to `mappings`. After an error it is in neither, so the next call tries again.
fn save(
    path: &Path,
    mappings: &mut BTreeMap<SocketAddr, SocketAddr>,
    public: SocketAddr,
    connect: SocketAddr,
) -> anyhow::Result<()> {
    let mut saved = mappings.clone();
    saved.insert(public, connect);
    files::write(path, &saved)?;
    *mappings = saved;
    Ok(())
}

impl Mappings {
    /// Opens the listeners of the last run again. If another process has taken a port, the mapping gets another port,
    /// which is logged.
    ///
    /// # Errors
    /// When the file can't be read or a listener can't be opened at all.
    pub async fn restore(
        edge: Edge,
        data_dir: &Path,
        config: &NodeConfig,
        node: &NodeName,
    ) -> anyhow::Result<Self> {
        let [path, udp_path] = ["mappings.json", "udp_mappings.json"].map(|name| data_dir.join(name));
        let mut saved = read(&path)?;
        let saved_udp = read(&udp_path)?;
        let ports = [(80, config.local_http_port), (443, config.local_https_port)].into_iter();
        let chosen: BTreeMap<SocketAddr, SocketAddr> = ports
            .filter_map(|(port, local)| {
                Some(((config.addresses.shared_v4, port).into(), (Ipv4Addr::LOCALHOST, local?).into()))
            })
            .collect();
        saved.retain(|_, connect| chosen.values().all(|other| other != connect));
        saved.extend(chosen);
        let names = config.testbed.clone().map(|testbed| (testbed, node.clone()));
        let mappings = Self { edge, path, udp_path, names, tcp: Mutex::default(), udp: Mutex::default() };
        // Earlier versions also saved public sockets, which must only be open while an app has the port.
        for (public, connect) in saved_udp.into_iter().filter(|(public, connect)| public != connect) {
            let bound = match mappings.edge.map_udp(public, Some(connect)).await {
                Ok(bound) => bound,
                Err(error) => {
                    tracing::warn!(%public, %connect, %error, "the UDP port of a mapping is in use; another port is chosen");
                    mappings.edge.map_udp(public, None).await?
                }
            };
            mappings.udp.lock().await.insert(public, bound);
        }
        for (public, connect) in saved {
            let bound = match mappings.edge.map(public, Some(connect)).await {
                Ok(bound) => bound,
                Err(error) => {
                    tracing::warn!(%public, %connect, %error, "the port of a mapping is in use; another port is chosen");
                    mappings.edge.map(public, None).await?
                }
            };
            mappings.tcp.lock().await.insert(public, bound);
        }
        Ok(mappings)
    }

    /// The local address that leads to `public`. Opens a listener if there is none. `app` has the address, or is
    /// [`local_ports::SHARED`].
    ///
    /// # Errors
    /// When no listener can be opened, or the file can't be written.
    pub fn map<'a>(&'a self, public: SocketAddr, app: &'a str) -> BoxFuture<'a, anyhow::Result<SocketAddr>> {
        Box::pin(async move {
            let mut mappings = self.tcp.lock().await;
            if let Some(connect) = mappings.get(&public) {
                return Ok(*connect);
            }
            let connect = self.open(public, app).await?;
            save(&self.path, &mut mappings, public, connect)?;
            Ok(connect)
        })
    }

    async fn open(&self, public: SocketAddr, app: &str) -> anyhow::Result<SocketAddr> {
        let ports = self
            .names
            .iter()
            .flat_map(|(testbed, node)| local_ports::of_edge(testbed, node.as_str(), app, public));
        let has_ipv6 = public.is_ipv6() && std::net::UdpSocket::bind((Ipv6Addr::LOCALHOST, 0)).is_ok();
        let ip: IpAddr = if has_ipv6 { Ipv6Addr::LOCALHOST.into() } else { Ipv4Addr::LOCALHOST.into() };
        for port in ports.collect::<Vec<_>>() {
            match self.edge.map(public, Some((ip, port).into())).await {
                Ok(connect) => return Ok(connect),
                Err(error) => {
                    tracing::warn!(%public, %error, "the usual local port is in use; another port is chosen")
                }
            }
        }
        Ok(self.edge.map(public, None).await?)
    }

    /// The local address to which datagrams for `public` are sent. Opens a socket if there is none.
    ///
    /// # Errors
    /// As [`Self::map`].
    pub fn map_udp(&self, public: SocketAddr) -> BoxFuture<'_, anyhow::Result<SocketAddr>> {
        Box::pin(async move {
            let mut mappings = self.udp.lock().await;
            if let Some(connect) = mappings.get(&public) {
                return Ok(*connect);
            }
            let connect = self.edge.map_udp(public, None).await?;
            // A socket at the public address itself is no mapping: it is closed when the app gives the port up.
            if connect != public {
                save(&self.udp_path, &mut mappings, public, connect)?;
            }
            Ok(connect)
        })
    }

    /// Closes the mappings for which `keep` is false.
    ///
    /// # Errors
    /// When a file can't be written. The next start of the node then opens the mapping again, and closes it.
    pub(crate) async fn retain(&self, keep: impl FnMut(MappedPort) -> bool) -> anyhow::Result<()> {
        let mut tcp = self.tcp.lock().await;
        let mut udp = self.udp.lock().await;
        let closed = self.edge.retain_mappings(keep).await;
        let remove =
            |path: &Path, mappings: &mut BTreeMap<SocketAddr, SocketAddr>, port: fn(u16) -> PublicPort| {
                let before = mappings.len();
                mappings.retain(|public, _| !closed.contains(&(public.ip(), port(public.port()))));
                if mappings.len() == before { Ok(()) } else { files::write(path, &*mappings) }
            };
        remove(&self.path, &mut tcp, PublicPort::Tcp).and(remove(&self.udp_path, &mut udp, PublicPort::Udp))
    }

    /// The local address that leads to `public` for connections that begin with a PROXY protocol header. The mapping is
    /// not saved, so callers must ask again after the node restarts.
    ///
    /// # Errors
    /// When no listener can be opened.
    pub fn map_with_proxy_header(&self, public: SocketAddr) -> BoxFuture<'_, anyhow::Result<SocketAddr>> {
        Box::pin(async move { Ok(self.edge.map_with_proxy_header(public).await?) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mapping_that_could_not_be_written_is_not_kept() {
        let directory = tempfile::tempdir().unwrap();
        let data_dir = directory.path().join("node");
        let path = data_dir.join("mappings.json");
        let [public, connect] = ["203.0.113.1:80", "127.0.0.1:40000"].map(|address| address.parse().unwrap());
        let mut mappings = BTreeMap::new();
        assert!(save(&path, &mut mappings, public, connect).is_err(), "the directory is missing");
        assert!(mappings.is_empty());

        std::fs::create_dir(&data_dir).unwrap();
        save(&path, &mut mappings, public, connect).unwrap();
        assert_eq!(mappings, BTreeMap::from([(public, connect)]));
        assert_eq!(read(&path).unwrap(), mappings);
    }
}
