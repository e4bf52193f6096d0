//! The actor that owns the key, the endpoint and the lifecycle of one WireGuard peer: another node, or a user's
//! laptop.
//!
//! The actor publishes the key and the endpoint in the [`Mesh`], where packets find them without a message. The cipher
//! state of the tunnel stays with the packets, so they continue to pass while a failed actor is restarted.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use ractor::{Actor, ActorProcessingErr, ActorRef, RpcReplyPort};
use skein_supervise::{AddError, Address, Child, Supervised, SupervisorMessage};

use crate::endpoints::{TunnelEndpoint, TunnelRemote};
use crate::mesh::Mesh;

/// How often the actors of users' laptops learn of new addresses. A peer that changes its address with each
/// datagram can therefore not fill a mailbox.
const ROAM_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
enum PeerMessage {
    /// The peer has another address: a node has announced it, or a laptop's datagrams come from it.
    Roam(SocketAddr),
    /// The peer has another public key. The tunnel for the previous one ends.
    NewKey([u8; 32]),
    /// The peer receives no packets from this node. The tunnel ends, and the next packet begins a handshake.
    RenewTunnel,
    /// The peer has left the cluster, or was removed. Its tunnel ends, and its key is refused.
    Remove,
    /// Asks for the address and the last handshake, in words.
    Report(RpcReplyPort<String>),
}

/// The orders are the last key and address, or `None` once the peer is removed.
type PeerAddress = Address<PeerMessage, Option<TunnelEndpoint>>;

#[derive(Clone, Copy)]
struct PeerActor;

struct PeerState {
    mesh: Arc<Mesh>,
    remote: TunnelRemote,
    key: [u8; 32],
    /// `None` for a laptop that has not connected to this node.
    address: Option<SocketAddr>,
}

impl PeerState {
    fn publish(&self) {
        // A laptop may send from any address, and its tunnel replies there at once.
        let address = self.address.filter(|_| matches!(self.remote, TunnelRemote::Node(_)));
        self.mesh.set_endpoint(self.remote, Some(TunnelEndpoint { key: self.key, address }));
    }

    fn describe(&self) -> String {
        let at = self.address.map(|address| format!("at {address}, ")).unwrap_or_default();
        match self.mesh.last_handshake(self.remote) {
            Some(ago) => format!("{at}handshake {} s ago", ago.as_secs()),
            None => format!("{at}no tunnel"),
        }
    }
}

impl Actor for PeerActor {
    type Msg = PeerMessage;
    type State = PeerState;
    type Arguments = (Arc<Mesh>, TunnelRemote, PeerAddress);

    async fn pre_start(
        &self,
        myself: ActorRef<PeerMessage>,
        (mesh, remote, address): Self::Arguments,
    ) -> Result<PeerState, ActorProcessingErr> {
        let Some(TunnelEndpoint { key, address }) = address.register(myself.clone()) else {
            myself.cast(PeerMessage::Remove)?;
            return Ok(PeerState { mesh, remote, key: [0; 32], address: None });
        };
        let state = PeerState { mesh, remote, key, address };
        state.publish();
        Ok(state)
    }

    async fn handle(
        &self,
        myself: ActorRef<PeerMessage>,
        message: PeerMessage,
        state: &mut PeerState,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            PeerMessage::Roam(address) => {
                state.address = Some(address);
                state.publish();
            }
            PeerMessage::NewKey(key) => {
                state.key = key;
                state.publish();
            }
            PeerMessage::RenewTunnel => state.mesh.reset(state.remote),
            PeerMessage::Remove => {
                state.mesh.set_endpoint(state.remote, None);
                myself.stop(None);
            }
            // Fails if the caller has given up.
            PeerMessage::Report(reply) => drop(reply.send(state.describe())),
        }
        Ok(())
    }
}

impl Supervised for PeerActor {
    const KIND: &str = "wireguard-peer";

    fn report(reply: RpcReplyPort<String>) -> PeerMessage {
        PeerMessage::Report(reply)
    }
}

/// The actors of all peers. They are restarted without limit, because nothing else would update their tunnels.
pub(crate) struct PeerActors {
    supervisor: ActorRef<SupervisorMessage>,
    mesh: Arc<Mesh>,
    /// The name and the address of each actor.
    actors: Mutex<BTreeMap<TunnelRemote, (String, PeerAddress)>>,
}

impl PeerActors {
    pub(crate) fn new(supervisor: ActorRef<SupervisorMessage>, mesh: Arc<Mesh>) -> Self {
        Self { supervisor, mesh, actors: Mutex::default() }
    }

    pub(crate) fn supervisor(&self) -> &ActorRef<SupervisorMessage> {
        &self.supervisor
    }

    /// Removes, changes and starts actors, so that there is one for each of `peers`, which have a name and an endpoint.
    /// After an error or a cancellation, the next call continues the work.
    pub(crate) async fn update(
        &self,
        peers: BTreeMap<TunnelRemote, (String, TunnelEndpoint)>,
    ) -> Result<(), AddError> {
        let actor_name = |name| format!("{} {name}", PeerActor::KIND);
        let mut removed = Vec::new();
        for (remote, (name, address)) in &*self.actors() {
            match (peers.get(remote), address.orders()) {
                (Some((new_name, new)), Some(old)) if actor_name(new_name) == *name => {
                    send_changes(address, old, *new);
                }
                _ => {
                    address.send(|orders| {
                        *orders = None;
                        PeerMessage::Remove
                    });
                    removed.push((*remote, name.clone()));
                }
            }
        }
        for (remote, name) in removed {
            skein_supervise::until_removed(&self.supervisor, name).await;
            self.actors().remove(&remote);
        }
        for (remote, (name, endpoint)) in &peers {
            if self.actors().contains_key(remote) {
                continue;
            }
            let address = Address::new(Some(*endpoint));
            self.actors().insert(*remote, (actor_name(name), address.clone()));
            let child = Child::of(actor_name(name), PeerActor, (Arc::clone(&self.mesh), *remote, address));
            skein_supervise::add(&self.supervisor, child).await.inspect_err(|_| {
                self.actors().remove(remote);
            })?;
        }
        Ok(())
    }

    /// Sends [`PeerMessage::RenewTunnel`].
    pub(crate) fn renew_tunnel(&self, remote: TunnelRemote) {
        if let Some((_, address)) = self.actors().get(&remote) {
            address.send(|_| PeerMessage::RenewTunnel);
        }
    }

    /// Tells the actors of users' laptops where their datagrams come from. Never returns.
    pub(crate) async fn follow_roaming(&self) {
        loop {
            skein_clock::next_tick(ROAM_INTERVAL).await;
            for (remote, at) in self.mesh.host_addresses() {
                if let Some((_, address)) = self.actors().get(&remote)
                    && let Some(old) = address.orders()
                {
                    send_changes(address, old, TunnelEndpoint { address: Some(at), ..old });
                }
            }
        }
    }

    fn actors(&self) -> MutexGuard<'_, BTreeMap<TunnelRemote, (String, PeerAddress)>> {
        self.actors.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Tells an actor how `new` differs from `old`. Without an address, `new` keeps that of `old`.
fn send_changes(peer: &PeerAddress, old: TunnelEndpoint, new: TunnelEndpoint) {
    let send = |message| {
        peer.send(|orders| {
            *orders = Some(TunnelEndpoint { key: new.key, address: new.address.or(old.address) });
            message
        });
    };
    if new.key != old.key {
        send(PeerMessage::NewKey(new.key));
    }
    if let Some(address) = new.address.filter(|address| Some(*address) != old.address) {
        send(PeerMessage::Roam(address));
    }
}

#[cfg(test)]
mod tests {
    use skein_clock as clock;
    use skein_model::NodeNumber;
    use skein_model::key::WireGuardEndpoint;
    use skein_model::sixpn::FIRST_PEER;
    use skein_supervise::ChildStatus;
    use tokio::sync::mpsc;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::mesh::tests::mesh;
    use crate::outcome::Outcome;

    const FIRST: TunnelRemote = TunnelRemote::Node(NodeNumber(1));
    const NAME: &str = "wireguard-peer other";

    /// Runs `test` while packets pass between the meshes. The receiver gets the index of each mesh that takes a packet.
    async fn with_packets(meshes: &[&Mesh; 3], test: impl AsyncFnOnce(&mut mpsc::Receiver<usize>)) {
        let (sender, mut taken) = mpsc::channel(8);
        let run = |index: usize| {
            let sender = sender.clone();
            meshes[index].run(move |_, _| sender.try_send(index).unwrap(), CancellationToken::new())
        };
        tokio::select! {
            ended = async { tokio::try_join!(run(0), run(1), run(2)) } => panic!("{ended:?}"),
            done = tokio::time::timeout(Duration::from_secs(60), test(&mut taken)) => done.unwrap(),
        }
    }

    /// The actors of the first node, and two meshes that know this node.
    async fn node_and_others(secrets: [u8; 2]) -> (PeerActors, [(Mesh, WireGuardEndpoint); 2]) {
        let (node, end) = mesh(1);
        let others = secrets.map(mesh);
        others.iter().for_each(|(other, _)| other.set_endpoint(FIRST, Some(end.into())));
        (PeerActors::new(skein_supervise::spawn(clock::now, None).await.unwrap(), Arc::new(node)), others)
    }

    /// An IPv6 header without anything after it.
    fn packet() -> [u8; 40] {
        std::array::from_fn(|index| if index == 0 { 0x60 } else { 0 })
    }

    async fn until_state(actors: &PeerActors, text: &str) {
        loop {
            let report = skein_supervise::report(&actors.supervisor).await.unwrap();
            if matches!(&report[0].status, ChildStatus::Running(state) if state.contains(text)) {
                return;
            }
        }
    }

    #[tokio::test]
    async fn tunnel_outlives_a_crash_and_changes_during_the_restart_are_not_lost() {
        let (actors, [(before, old), (after, new)]) = node_and_others([2, 3]).await;
        let second = TunnelRemote::Node(NodeNumber(2));
        let peers = |end: WireGuardEndpoint| [(second, ("other".to_owned(), end.into()))].into();
        with_packets(&[&actors.mesh, &before, &after], async |taken| {
            actors.update(peers(old)).await.unwrap();
            actors.mesh.send(second, &packet());
            assert_eq!(taken.recv().await, Some(1));

            assert!(skein_supervise::crash(&actors.supervisor, NAME.into()).await);
            until_state(&actors, "handshake").await;
            before.send(FIRST, &packet());
            assert_eq!(taken.recv().await, Some(0), "the session is the same");

            assert!(skein_supervise::crash(&actors.supervisor, NAME.into()).await);
            actors.update(peers(new)).await.unwrap();
            until_state(&actors, &new.at.to_string()).await;
            actors.mesh.send(second, &packet());
            assert_eq!(taken.recv().await, Some(2));

            actors.update(peers(old)).await.unwrap();
            until_state(&actors, &old.at.to_string()).await;
            actors.mesh.send(second, &packet());
            assert_eq!(taken.recv().await, Some(1));

            assert!(skein_supervise::crash(&actors.supervisor, NAME.into()).await);
            actors.update(BTreeMap::new()).await.unwrap();
            assert_eq!(actors.mesh.send(second, &packet()), Outcome::Absent);
        })
        .await;
    }

    #[tokio::test]
    async fn actor_of_a_host_learns_its_address_and_keeps_its_tunnel() {
        let (actors, [(home, laptop), (away, _)]) = node_and_others([2, 2]).await;
        let remote = TunnelRemote::Laptop(FIRST_PEER);
        let endpoint = TunnelEndpoint { key: laptop.key, address: None };
        with_packets(&[&actors.mesh, &home, &away], async |taken| {
            actors.update([(remote, ("other".to_owned(), endpoint))].into()).await.unwrap();
            home.send(FIRST, &packet());
            assert_eq!(taken.recv().await, Some(0));
            let state = format!("at {}, handshake", laptop.at);
            tokio::select! {
                () = actors.follow_roaming() => {}
                () = until_state(&actors, &state) => {}
            }
        })
        .await;
    }
}
