//! Runs chitchat: writes this node's keys, reads the shared state, publishes the members and pushes
//! changes.

use std::sync::Arc;
use std::time::Duration;

use chitchat::{
    Chitchat, ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, NodeState, spawn_chitchat,
};
use skein_model::NodeNumber;
use skein_model::key::GossipKey;
use skein_progress as progress;
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio::time;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

use super::config::{GossipConfig, GossipTransport, HEARTBEAT_WINDOW};
use super::counters::count;
use super::node::{GossipNode, OwnState, UNREADABLE, machine_key, node_key};
use super::push::PushCandidate;
use super::relay::Relay;
use super::socket::{MessageQueue, SocketProvider};
use super::view::{GossipView, number_of};
use super::{push, socket};
use skein_clock as clock;
use skein_entropy::Entropy;

/// For this long after its start, a node of a large cluster pushes its many changes together, and asks the
/// nodes with Machines directly whether they live.
const ACQUAINTANCE: Duration = Duration::from_secs(3);

/// The time between two reads of chitchat's state while changes flood a large cluster.
const FLOOD_COALESCE: Duration = Duration::from_millis(250);
/// For this long after a fetch, the state is read as often as without a flood, because a caller waits for it.
const FETCH_TIME: Duration = Duration::from_millis(200);

pub(super) type VersionReply = oneshot::Sender<(u64, u64)>;

/// State that is kept across restarts of chitchat. The running instance holds its lock.
#[derive(Debug)]
pub(super) struct RestartState {
    pub(super) generation: u64,
    pub(super) starts: u64,
    /// Messages that arrived before the first start of chitchat.
    pub(super) waiting: Option<MessageQueue>,
    /// The members known so far.
    pub(super) view: GossipView,
    pub(super) version_requests: mpsc::Receiver<VersionReply>,
    /// Requests that are answered after the next read of chitchat's state.
    pub(super) pending_replies: Vec<VersionReply>,
}

/// Why chitchat ended.
enum End {
    Stopped,
    /// chitchat's task failed, because of a bug or a message from a peer.
    Broken(String),
    /// Other nodes know this later generation of this node.
    Superseded(u64),
}

struct Driver<'s> {
    shared: Arc<GossipNode>,
    view: &'s mut GossipView,
    rng: Entropy,
    generation: u64,
    /// The last version of this node's state that was pushed.
    pushed: u64,
    /// Whether an urgent change was written since then.
    is_urgent: bool,
    relay: Relay,
    started: Instant,
    /// The earliest time of the next round in a large cluster.
    next_round: Instant,
    /// Heartbeats are expected at the rate of a large cluster until this time.
    has_grace_until: Instant,
    /// The answers to fetches are expected until this time.
    fetches_until: Instant,
    pending_replies: &'s mut Vec<VersionReply>,
}

/// Runs one instance of chitchat. Returns `Ok` after a shutdown, otherwise the reason of the
/// failure.
pub(super) async fn run(
    shared: Arc<GossipNode>,
    transport: Arc<dyn GossipTransport>,
    restart_state: Arc<Mutex<RestartState>>,
    cancel: CancellationToken,
) -> Result<(), String> {
    let mut restart_state = restart_state.lock().await;
    let RestartState { generation, starts, waiting, view, version_requests, pending_replies } =
        &mut *restart_state;
    if *starts > 0 {
        *generation = generation.saturating_add(1);
        count(&shared.counters.restarts);
        shared.with_own(|own| own.changed = true);
    }
    *starts += 1;
    let waiting = waiting.take().unwrap_or_else(|| {
        let (sender, receiver) = mpsc::channel(shared.config.queue.max(1));
        shared.inbound.store(Arc::new(sender));
        receiver
    });
    let mut driver = Driver {
        view,
        rng: Entropy::default(),
        generation: *generation,
        pushed: 0,
        is_urgent: true,
        relay: Relay::new(Instant::now()),
        started: Instant::now(),
        next_round: Instant::now(),
        has_grace_until: Instant::now(),
        fetches_until: Instant::now(),
        pending_replies,
        shared: Arc::clone(&shared),
    };
    let provider = SocketProvider::new(Arc::clone(&shared), transport, waiting);
    let chitchat = spawn_chitchat(driver.config(), Vec::new(), &provider).await;
    let chitchat = chitchat.map_err(|error| error.to_string())?;
    let end = driver.run(&chitchat, version_requests, &cancel).await;
    chitchat.abort();
    match end {
        End::Stopped => Ok(()),
        End::Broken(reason) => Err(format!("chitchat broke in generation {generation}: {reason}")),
        End::Superseded(newest) => {
            *generation = (*generation).max(newest);
            Err(format!(
                "other nodes have generation {newest} of this node: its clock went back, or another node has \
                 its identity"
            ))
        }
    }
}

impl Driver<'_> {
    fn config(&self) -> ChitchatConfig {
        let config = &self.shared.config;
        let address = socket::address(config.number);
        ChitchatConfig {
            chitchat_id: ChitchatId::new(config.number.to_string(), self.generation, address),
            cluster_id: config.cluster.to_string(),
            gossip_interval: config.tick,
            listen_addr: address,
            seed_nodes: Vec::new(),
            failure_detector_config: failure_detector_config(config),
            // A peer that was disconnected for longer gets the complete state of a node.
            marked_for_deletion_grace_period: config.dead_grace,
            catchup_callback: None,
            // This only keeps the states out of the watcher of live nodes, which would get a copy of all of them after each
            // change. The watcher still reports that something has changed.
            extra_liveness_predicate: Some(Box::new(|_| false)),
        }
    }

    async fn run(
        &mut self,
        chitchat: &ChitchatHandle,
        version_requests: &mut mpsc::Receiver<VersionReply>,
        cancel: &CancellationToken,
    ) -> End {
        let shared = Arc::clone(&self.shared);
        let mut live = chitchat.with_chitchat(|chitchat| chitchat.live_nodes_watcher()).await;
        let mut ticks = time::interval(shared.config.tick);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let termination = chitchat.termination_watcher();
        tokio::pin!(termination);
        let mut next_sync = Instant::now();
        let mut sync_due = true;
        loop {
            tokio::select! {
                () = shared.cancel.cancelled() => return End::Stopped,
                () = cancel.cancelled() => return End::Stopped,
                ended = &mut termination => {
                    return End::Broken(ended.err().map_or_else(|| "it ended".to_owned(), |error| error.to_string()));
                }
                () = time::sleep_until(next_sync), if sync_due => {}
                () = time::sleep_until(self.relay.next), if self.relay.is_due => {}
                request = version_requests.recv() => match request {
                    Some(request) => self.pending_replies.push(request),
                    None => return End::Stopped,
                },
                () = shared.wake.notified() => {
                    if self.fetch(chitchat) {
                        next_sync = next_sync.min(Instant::now() + shared.config.coalesce);
                    }
                    sync_due = true;
                    continue;
                }
                changed = live.changed() => {
                    if changed.is_err() {
                        return End::Broken("its state is gone".to_owned());
                    }
                    sync_due = true;
                    continue;
                }
                at = ticks.tick() => {
                    // Write this node's entries again, because chitchat lets a message from a peer change them.
                    shared.with_own(|own| own.changed = true);
                    sync_due |= self.begin_round(chitchat, at);
                    continue;
                }
            }
            sync_due = false;
            match progress::step("exchange the state", self.sync(chitchat)).await {
                Ok(version) => {
                    progress::succeeded();
                    for reply in self.pending_replies.drain(..) {
                        // The caller may have stopped waiting.
                        let _ = reply.send((self.generation, version));
                    }
                }
                Err(newer) => return End::Superseded(newer),
            }
            next_sync = self.next_sync(Instant::now());
        }
    }

    /// The earliest time of the read that follows the one at `now`.
    fn next_sync(&self, now: Instant) -> Instant {
        if self.relay.is_held_back(now) && now >= self.fetches_until {
            now + self.slowed(FLOOD_COALESCE)
        } else {
            now + self.shared.config.coalesce
        }
    }

    /// Begins the exchanges that callers have asked for. Returns whether there were any.
    fn fetch(&mut self, chitchat: &ChitchatHandle) -> bool {
        let peers = self.shared.with_own(|own| std::mem::take(&mut own.to_fetch));
        for peer in &peers {
            self.exchange(chitchat, *peer);
            self.fetches_until = Instant::now() + FETCH_TIME;
        }
        !peers.is_empty()
    }

    /// Writes this node's entries, reads chitchat's state, publishes the members and pushes
    /// changes. Returns this node's version, or, as the error, a later generation of this node that
    /// others know.
    async fn sync(&mut self, chitchat: &ChitchatHandle) -> Result<u64, u64> {
        let shared = Arc::clone(&self.shared);
        let (observations, version, newest) = chitchat
            .with_chitchat(|chitchat| {
                self.is_urgent |= shared.with_own(|own| {
                    own.write(chitchat.self_node_state());
                    std::mem::take(&mut own.is_urgent)
                });
                let version = chitchat.self_node_state().max_version();
                let newest = newest_generation(chitchat, shared.config.number);
                (self.view.read(chitchat, &shared.counters), version, newest)
            })
            .await;
        if let Some(newest) = newest.filter(|newest| *newest > self.generation) {
            return Err(newest);
        }
        let now = Instant::now();
        let grace = self.grace(now);
        let floor = shared.config.alive_floor + grace;
        let heard = shared.with_heard(|heard| {
            heard.retain(|_, at| now.duration_since(*at) < floor);
            heard.clone()
        });
        let confirmed_ms = clock::monotonic_ms() + grace.as_millis() as u64;
        let outcome = self.view.apply(observations, &heard, (now, confirmed_ms), floor, &shared.counters);
        shared.with_own(|own| own.has_new_nodes = self.view.has_new_nodes());
        if outcome.changed {
            shared.members.send_replace(self.view.members().clone());
        }
        self.push_changes(chitchat, version, outcome.learned);
        Ok(version)
    }

    /// How much longer than in a small cluster a heartbeat counts. The grace outlasts the cluster's being large, since the
    /// last heartbeats are still far apart then.
    fn grace(&mut self, now: Instant) -> Duration {
        let grace = self.slowed(push::ROUND_GRACE);
        if self.shared.with_own(|own| own.is_large) {
            self.has_grace_until = now + grace;
        }
        if now < self.has_grace_until { grace } else { Duration::ZERO }
    }

    fn own(&self) -> PushCandidate {
        let number = self.shared.config.number;
        let published = self.view.members().get(&number).map(|facts| facts.record.region);
        let region = published.or(self.shared.with_own(|own| own.regions.get(&number).copied()));
        PushCandidate { number, region, is_dead: false }
    }

    fn push_changes(&mut self, chitchat: &ChitchatHandle, version: u64, learned: bool) {
        let shared = Arc::clone(&self.shared);
        let now = Instant::now();
        let (is_large, new_seeds) = shared.with_own(|own| (own.is_large, std::mem::take(&mut own.new_seeds)));
        let is_starting = is_large && now - self.started < ACQUAINTANCE;
        // No request depends on a starting node without Machines, so relays are quick enough for its changes.
        let is_newcomer = is_starting && shared.with_own(|own| own.machines.is_empty());
        // In a flood, all nodes relay all the time, and a push to every region would be most of this node's work.
        let needs_push = self.is_urgent && !is_newcomer && !self.relay.is_in_flood(now);
        let changed = version > self.pushed && (!is_large || needs_push);
        let is_paced = is_starting || (is_large && self.relay.is_held_back(now));
        self.relay.is_due |= learned || version > self.pushed;
        if (changed && !is_paced) || (self.relay.is_due && now >= self.relay.next) {
            self.pushed = version;
            self.is_urgent = false;
            // A push exchanges all changes, so it also serves as a relay.
            match (is_large, is_starting) {
                (false, _) => self.relay.record_round(now),
                (true, true) => self.relay.record_round_of_start(now, self.cluster_size()),
                (true, false) => self.relay.record_round_of_many(now, self.cluster_size()),
            }
            self.push(chitchat, changed);
            if is_starting {
                self.contact_new_hosts(chitchat);
            }
        }

        if new_seeds && !is_large {
            self.contact_silent_seeds(chitchat, shared.config.push_to_all);
        } else if new_seeds && self.view.members().len() <= 1 {
            self.announce(chitchat);
        }
    }

    /// Pushes a change of this node, or else relays those of others.
    fn push(&mut self, chitchat: &ChitchatHandle, is_own_change: bool) {
        let shared = Arc::clone(&self.shared);
        let peers = self.candidates();
        let own = self.own();
        let to_all = shared.config.push_to_all;
        let (chosen, counter) = if is_own_change {
            (push::peers_for_own_change(&peers, own, to_all, &mut self.rng), &shared.counters.pushes)
        } else {
            (push::peers_for_relay(&peers, own, to_all, &mut self.rng), &shared.counters.relays)
        };

        for peer in chosen {
            count(counter);
            self.exchange(chitchat, peer);
        }
    }

    fn candidates(&self) -> Vec<PushCandidate> {
        self.shared.with_own(|own| self.view.peers(&own.seeds, &own.regions))
    }

    /// Lengthens a time of the rounds in a cluster of very many nodes.
    fn slowed(&self, time: Duration) -> Duration {
        time.mul_f64(push::slowdown(self.cluster_size()))
    }

    fn cluster_size(&self) -> usize {
        self.shared.with_own(|own| own.seeds.len()) + 1
    }

    /// Begins the exchanges of the tick `at` that chitchat does not begin itself. Returns `false` for a tick between two
    /// rounds of a large cluster.
    fn begin_round(&mut self, chitchat: &ChitchatHandle, at: Instant) -> bool {
        if !self.shared.with_own(|own| own.is_large) {
            self.contact_silent_seeds(chitchat, push::SEEDS_PER_ROUND);
            return true;
        }
        if at < self.next_round {
            return false;
        }

        // From the time at which it was due, or a little more than one tick would become two.
        self.next_round = at.max(self.next_round + self.slowed(push::ROUND_INTERVAL));
        let mut silent = self.silent_seeds();
        silent.retain(|seed| !self.view.is_new(*seed));
        // A seed that was never heard of may have been down for long.
        let mut peers = self.candidates();
        for peer in &mut peers {
            peer.is_dead |= silent.contains(&peer.number);
        }

        let mut chosen = push::peers_for_round(&peers, self.own(), silent.clone(), &mut self.rng);
        if std::mem::take(&mut self.relay.replaces_regular_round) {
            // A relay has carried the heartbeats to more live neighbours than this round would.
            chosen.retain(|peer| silent.contains(peer));
        }
        for peer in chosen {
            self.exchange(chitchat, peer);
        }
        true
    }

    /// A new node of a large cluster announces itself. Otherwise all nodes would connect to it.
    fn announce(&mut self, chitchat: &ChitchatHandle) {
        let mut neighbours = push::neighbours(&self.candidates(), self.own());
        for peer in push::sample(&mut neighbours, push::SEEDS_PER_ROUND, &mut self.rng) {
            self.exchange(chitchat, peer);
        }
    }

    /// Requests would avoid the Machines of these nodes until their heartbeats have come through others.
    fn contact_new_hosts(&self, chitchat: &ChitchatHandle) {
        for (number, node) in self.view.members() {
            if !node.machines.is_empty() && self.view.is_new(*number) {
                self.exchange(chitchat, *number);
            }
        }
    }

    fn silent_seeds(&self) -> Vec<NodeNumber> {
        self.shared
            .with_own(|own| own.seeds.iter().copied().filter(|seed| !self.view.is_alive(*seed)).collect())
    }

    fn contact_silent_seeds(&mut self, chitchat: &ChitchatHandle, at_most: usize) {
        for seed in push::sample(&mut self.silent_seeds(), at_most, &mut self.rng) {
            self.exchange(chitchat, seed);
        }
    }

    /// Starts a gossip exchange with a peer. Both sides get the changes that they lack.
    fn exchange(&self, chitchat: &ChitchatHandle, peer: NodeNumber) {
        self.shared.with_own(|own| own.requested.insert(peer));
        if let Err(error) = chitchat.gossip(socket::address(peer)) {
            // The main loop detects that chitchat has ended.
            tracing::debug!(%error, "chitchat takes no commands");
        }
    }
}

impl OwnState {
    /// Makes chitchat's entries for this node match `self`.
    fn write(&mut self, state: &mut NodeState) {
        let Some(node) = &self.node else { return };
        if !std::mem::take(&mut self.changed) {
            return;
        }
        let is_current = |key: &str| match key.parse() {
            Ok(GossipKey::Node) => true,
            Ok(GossipKey::Disk) => self.disk.is_some(),
            Ok(GossipKey::Room) => self.room.is_some(),
            Ok(GossipKey::Edge) => self.edge.is_some(),
            Ok(GossipKey::Trouble) => self.trouble.is_some(),
            Ok(GossipKey::Machine(id)) => {
                self.machines.contains_key(&id) || (self.unreadable && id == UNREADABLE.0)
            }
            Err(_) => false,
        };
        let stale_keys: Vec<_> =
            state.key_values().filter(|(key, _)| !is_current(key)).map(|(key, _)| key.to_owned()).collect();
        for key in stale_keys {
            state.delete(&key);
        }
        for (id, text) in &self.machines {
            state.set(machine_key(*id), text);
        }
        if self.unreadable {
            state.set(machine_key(UNREADABLE.0), UNREADABLE.1);
        }
        if let Some(disk) = &self.disk {
            state.set(GossipKey::Disk.to_string(), disk);
        }
        if let Some(room) = &self.room {
            state.set(GossipKey::Room.to_string(), room);
        }
        if let Some(edge) = &self.edge {
            state.set(GossipKey::Edge.to_string(), edge);
        }
        if let Some(trouble) = &self.trouble {
            state.set(GossipKey::Trouble.to_string(), trouble);
        }
        // The node's record is written last: chitchat may split a delta anywhere, and a node
        // becomes visible to others once this key arrives.
        state.set(node_key(), node);
    }
}

fn failure_detector_config(config: &GossipConfig) -> FailureDetectorConfig {
    FailureDetectorConfig {
        sampling_window_size: HEARTBEAT_WINDOW,
        initial_interval: config.tick,
        dead_node_grace_period: config.dead_grace,
        ..FailureDetectorConfig::default()
    }
}

fn newest_generation(chitchat: &Chitchat, number: NodeNumber) -> Option<u64> {
    let ids = chitchat.node_states().keys().filter(|id| number_of(id) == Some(number));
    ids.map(|id| id.generation_id).max()
}

#[cfg(test)]
mod tests {
    use ulid::Ulid;

    use super::*;

    #[test]
    fn heartbeat_intervals_of_a_peer_fit_the_smallest_page_of_memory() {
        let config = failure_detector_config(&GossipConfig::new(NodeNumber(1), 1, Ulid::nil()));
        let bytes = config.sampling_window_size * size_of::<f64>();
        assert!(bytes <= 4096, "{bytes} bytes");
    }
}
