//! Closes the local listeners that stand for public addresses. [`Edge::map`] and its siblings open them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use skein_model::service::PublicPort;
use socket_keeper::Transport;

use super::{Edge, ListenerKey};

/// A public address and port that has a local listener.
pub type MappedPort = (IpAddr, PublicPort);

impl Edge {
    /// Closes the local listeners of the public addresses and ports for which `keep` is false, and returns these.
    /// Connections that they have accepted stay open.
    pub async fn retain_mappings(&self, mut keep: impl FnMut(MappedPort) -> bool) -> BTreeSet<MappedPort> {
        let mut listeners = self.0.listeners.lock().await;
        let unused =
            listeners.open.extract_if(.., |key, _| self.mapped_port(*key).is_some_and(|port| !keep(port)));
        let mut closed = BTreeSet::new();
        for (key, listener) in unused.collect::<Vec<_>>() {
            closed.extend(self.mapped_port(key));
            let bound = listener.bound;
            listener.close().await;
            match key {
                ListenerKey::Mapped(public) => {
                    self.config().sockets.close(Transport::Tcp, bound);
                    self.forget_https_port(public);
                }
                ListenerKey::Udp(public) => {
                    self.0.udp.remove(public);
                    self.config().sockets.close(Transport::Udp, bound);
                }
                ListenerKey::WithProxyHeader(_) | ListenerKey::Bound(_) => {}
            }
        }
        closed
    }

    /// `None` for a listener that other hosts reach.
    fn mapped_port(&self, key: ListenerKey) -> Option<MappedPort> {
        match key {
            ListenerKey::Mapped(public) | ListenerKey::WithProxyHeader(public) => {
                Some((public.ip(), PublicPort::Tcp(public.port())))
            }
            ListenerKey::Udp(public) if !self.receives_at(public) => {
                Some((public.ip(), PublicPort::Udp(public.port())))
            }
            ListenerKey::Udp(_) | ListenerKey::Bound(_) => None,
        }
    }

    fn forget_https_port(&self, public: SocketAddr) {
        if public.port() == 443 {
            self.0.state.https_ports.rcu(|ports| {
                let mut ports = BTreeMap::clone(ports);
                ports.remove(&public.ip());
                ports
            });
        }
    }
}
