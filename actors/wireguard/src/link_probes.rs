//! Finds out whether the tunnels to other nodes carry packets in both directions, and avoids those that do
//! not.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use skein_clock as clock;
use skein_model::NodeNumber;
use skein_progress as progress;

use crate::delivery::Delivery;
use crate::endpoints::TunnelRemote;
use crate::outcome::Outcome;
use crate::outside::OutsideNetwork;
use crate::packets::path_mtu::SizeMessage;
use crate::packets::probe;
use crate::packets::probe::{TunnelChange, TunnelHealth};
use crate::peer_actor::PeerActors;
use crate::size_probes::SizeProbes;

pub(crate) struct LinkProbes {
    delivery: Arc<Delivery>,
    peers: Arc<PeerActors>,
    outside: Arc<dyn OutsideNetwork>,
    pub(crate) sizes: SizeProbes,
    /// The state of the link to each node.
    links: Mutex<BTreeMap<NodeNumber, TunnelHealth>>,
}

impl LinkProbes {
    pub(crate) fn new(
        delivery: Arc<Delivery>,
        peers: Arc<PeerActors>,
        outside: Arc<dyn OutsideNetwork>,
    ) -> Self {
        let sizes = SizeProbes::new(Arc::clone(&delivery));
        Self { delivery, peers, outside, sizes, links: Mutex::default() }
    }

    fn links(&self) -> MutexGuard<'_, BTreeMap<NodeNumber, TunnelHealth>> {
        self.links.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends probes, and chooses relays around links that are cut. Never returns.
    pub(crate) async fn run(&self) {
        let Delivery { here, mesh, .. } = &*self.delivery;
        let mut interval = clock::IDLE_TICK;
        loop {
            clock::next_tick(interval).await;
            let now_ms = clock::monotonic_ms();
            let (used, idle) = mesh.used_and_idle_nodes(now_ms);
            interval = if used.is_empty() { clock::IDLE_TICK } else { probe::INTERVAL };
            let mut cut = Vec::new();
            for node in used {
                let heard_ms = {
                    let mut links = self.links();
                    let link = links.entry(node).or_default();
                    let heard_ms = link.probe_sent(now_ms);
                    cut.extend(link.is_cut(now_ms).then_some(node));
                    heard_ms
                };
                if let Some(packet) = probe::write(*here, node, heard_ms) {
                    mesh.send_background(TunnelRemote::Node(node), &packet);
                }
                self.sizes.probe(node);
            }
            idle.iter().for_each(|node| self.links().entry(*node).or_default().mark_idle());
            let relay = |node: &NodeNumber| Some((*node, self.outside.relay_node(*node, &cut)?));
            self.delivery.set_relays(cut.iter().filter_map(relay).collect());
            progress::pending(
                (!cut.is_empty()).then(|| format!("probe {} tunnels that do not answer", cut.len())),
            );
            progress::succeeded();
        }
    }

    /// Ends the detour around a tunnel as soon as it has a new session, and probes its size before a connection sends its
    /// first full packet. Never returns.
    pub(crate) async fn follow_handshakes(&self) {
        let mut handshakes = self.delivery.mesh.handshakes();
        loop {
            // The regular probes make up for a handshake that is missed here.
            let Ok(node) = handshakes.recv().await else { continue };
            self.sizes.probe(node);
            let mut links = self.links();
            let link = links.entry(node).or_default();
            link.handshake_ended(clock::monotonic_ms());
            if !link.is_lost() {
                let mut relays = BTreeMap::clone(&self.delivery.relays());
                relays.remove(&node);
                self.delivery.set_relays(relays);
            }
        }
    }

    /// Tells the other nodes that their sessions with this process end.
    pub(crate) fn announce_closing(&self) {
        let Delivery { here, mesh, .. } = &*self.delivery;
        for node in mesh.nodes() {
            if mesh.last_handshake(TunnelRemote::Node(node)).is_some()
                && let Some(closing) = probe::write_closing(*here, node)
            {
                mesh.send_background(TunnelRemote::Node(node), &closing);
            }
        }
    }

    /// Reads the probe of another node, which says whether that node gets the probes of this one. If not, the
    /// tunnel is renewed.
    pub(crate) fn receive(&self, node: NodeNumber, bytes: &[u8]) -> Outcome {
        if let Some(message) = SizeMessage::read(bytes) {
            self.sizes.receive(node, message);
            return Outcome::Served;
        }
        if probe::is_closing(bytes) {
            // Packets now wait for the handshake with the next process. If they were lost, TCP would send them again
            // only after a pause that grows with the time of the restart.
            self.peers.renew_tunnel(TunnelRemote::Node(node));
            return Outcome::Served;
        }
        let Some(peer_heard_ms) = probe::read(bytes) else { return Outcome::Malformed };
        let Delivery { here, mesh, .. } = &*self.delivery;
        let learned =
            self.links().entry(node).or_default().probe_received(peer_heard_ms, clock::monotonic_ms());
        if probe::wants_answer(peer_heard_ms)
            && let Some(answer) = probe::write(*here, node, Some(0))
        {
            mesh.send_background(TunnelRemote::Node(node), &answer);
        }
        match learned {
            Some(TunnelChange::OneWay) => {
                tracing::warn!(
                    "the private network is one-way: {} receives no packets from this node",
                    self.delivery.label(node)
                );
                self.peers.renew_tunnel(TunnelRemote::Node(node));
            }
            Some(TunnelChange::Restored) => {
                tracing::info!(
                    "packets pass in both directions between this node and {} again",
                    self.delivery.label(node)
                )
            }
            None => {}
        }
        Outcome::Served
    }

    /// The nodes that get no packets from this one, although it gets theirs.
    pub(crate) fn one_way_nodes(&self) -> Vec<NodeNumber> {
        self.links().iter().filter(|(_, link)| link.is_lost()).map(|(node, _)| *node).collect()
    }
}
