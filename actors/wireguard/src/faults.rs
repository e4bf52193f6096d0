//! The faults that `skein chaos` injects between apps.
//!
//! A packet meets them once, where it enters the private network: at the interface of a Machine, or where a node sends
//! for the proxy, an external Machine or a host outside. Without a fault, that costs one relaxed load.

mod calls;
mod decider;
mod dependencies;
mod effects;
mod proxied;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use skein_clock as clock;
use skein_cluster::interface::Interface;
use skein_cluster::metrics::Families;
use skein_cluster::{BoxFuture, packet_batch};
use skein_entropy::Entropy;
use skein_events::now_us;
use skein_model::MachineId;
use skein_model::app_faults::{AppEffect, AppFault, Clearance, Endpoint, Party};
use skein_model::dependency_use::DependencyUse;
use skein_model::event::{Dependency, Period};
use skein_model::sixpn::{self, FlowAddresses, PrivateAddress};
use tokio::sync::{Notify, watch};

use self::calls::Calls;
pub(crate) use self::decider::Direction;
use self::decider::{Decider, Decision, Passage, PendingReset};
use self::dependencies::Dependencies;
use self::effects::Effect;
use self::proxied::{Choice, Connection, ProxiedConnections, connection_of};
use crate::delivery::Delivery;
use crate::hub::Hubs;
use crate::outcome::Outcome;
use crate::outside::OutsideNetwork;
use crate::packets::reply;
use crate::packets::summary::{Segment, Summary};

/// The most bytes that are held back. Further packets are dropped, as in a router with a full queue.
const MAX_HELD_BYTES: usize = 64 << 20;
/// How often, and with which pause, a Machine is prompted to send on a connection that has to be reset. Linux answers
/// one stray segment of a connection in 500 ms (`tcp_invalid_ratelimit`).
const PROMPTS: u32 = 30;
const PROMPT_INTERVAL: Duration = Duration::from_millis(25);

pub(crate) struct AppFaults {
    /// Whether there is a fault between apps, or calls or dependencies are recorded.
    is_active: AtomicBool,
    delivery: Arc<Delivery>,
    outside: Arc<dyn OutsideNetwork>,
    hubs: Arc<Hubs>,
    /// Packets lock it only while a fault is active.
    traffic: Mutex<FaultyTraffic>,
    next_due_changed: Notify,
    /// Changes when the last fault is healed.
    healed: watch::Sender<()>,
}

struct FaultyTraffic {
    decider: Decider,
    calls: Calls,
    dependencies: Dependencies,
    entropy: Entropy,
    proxied: ProxiedConnections,
    /// By the time at which they are due, and then in the order of their arrival.
    held: BTreeMap<(Instant, u64), HeldPacket>,
    held_bytes: usize,
    arrivals: u64,
}

struct HeldPacket {
    machine: PrivateAddress,
    direction: Direction,
    bytes: Vec<u8>,
}

impl AppFaults {
    pub(crate) fn new(delivery: Arc<Delivery>, outside: Arc<dyn OutsideNetwork>, hubs: Arc<Hubs>) -> Self {
        let traffic = FaultyTraffic {
            decider: Decider::default(),
            calls: Calls::default(),
            dependencies: Dependencies::default(),
            entropy: Entropy::default(),
            proxied: ProxiedConnections::new(),
            held: BTreeMap::new(),
            held_bytes: 0,
            arrivals: 0,
        };
        Self {
            is_active: false.into(),
            delivery,
            outside,
            hubs,
            traffic: Mutex::new(traffic),
            next_due_changed: Notify::new(),
            healed: watch::Sender::new(()),
        }
    }

    pub(crate) fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Relaxed)
    }

    fn lock(&self) -> MutexGuard<'_, FaultyTraffic> {
        self.traffic.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn update_activity(&self, traffic: &FaultyTraffic) {
        let is_recording = traffic.calls.is_recording() || traffic.dependencies.is_recording();
        let is_active = is_recording || !traffic.decider.faults.is_empty();
        if self.is_active.swap(is_active, Ordering::Relaxed) != is_active {
            self.hubs.divert_all(is_active);
        }
    }

    pub(crate) fn record_dependencies(&self, time: Duration) {
        let mut traffic = self.lock();
        traffic.dependencies = Dependencies::new(time, clock::monotonic_ms());
        self.update_activity(&traffic);
    }

    pub(crate) fn used_dependencies(&self) -> Vec<DependencyUse> {
        self.lock().dependencies.uses()
    }

    pub(crate) fn record_calls_until(&self, until_us: u64) {
        let mut traffic = self.lock();
        traffic.calls.record_until(until_us, now_us());
        self.update_activity(&traffic);
    }

    pub(crate) fn calls_of(&self, machine: MachineId) -> BTreeMap<Dependency, Vec<Period>> {
        self.lock().calls.of(machine, now_us())
    }

    fn record_call(&self, traffic: &mut FaultyTraffic, passage: &Passage) {
        let now_us = now_us();
        traffic.calls.expire(now_us);
        traffic.calls.observe(passage, self.delivery.here, &traffic.decider.faults, now_us);
        traffic.dependencies.expire(clock::monotonic_ms());
        traffic.dependencies.observe(passage);
        self.update_activity(traffic);
    }

    /// Replaces the faults. Returns when the new ones have reset the connections that they break.
    pub(crate) async fn set(&self, faults: Vec<AppFault>) -> io::Result<()> {
        self.abandon_closed_connections().await?;
        let mut new = {
            let mut traffic = self.lock();
            traffic.proxied.release(&faults);
            if faults.is_empty() {
                self.healed.send_replace(());
            }
            let new = traffic.decider.set(faults);
            self.update_activity(&traffic);
            new
        };
        self.next_due_changed.notify_one();
        new.retain(|fault| matches!(fault.effect, AppEffect::ResetOpen | AppEffect::ResetAll));
        if new.is_empty() {
            return Ok(());
        }
        for (machine, interface) in self.delivery.interfaces() {
            self.mark_connections(machine, interface, &new).await?;
        }
        for _ in 0..PROMPTS {
            if self.prompt_marked_connections() == 0 {
                break;
            }
            tokio::time::sleep(PROMPT_INTERVAL).await;
        }
        Ok(())
    }

    /// Abandons the held requests whose callers have closed without a packet: a kernel keeps its FIN back while earlier
    /// data is not acknowledged.
    async fn abandon_closed_connections(&self) -> io::Result<()> {
        let held = self.lock().proxied.held_and_established();
        let mut closed = BTreeSet::from_iter(held);
        // A listing can skip a connection while others close, so there is a second one.
        for (machine, interface) in (0..2).flat_map(|_| self.delivery.interfaces()) {
            if closed.iter().any(|(caller, _)| *caller == machine) {
                for addresses in self.open_connections(machine, interface).await? {
                    closed.remove(&connection_of(machine, addresses));
                }
            }
        }

        let mut traffic = self.lock();
        for connection in &closed {
            traffic.proxied.abandon(connection);
        }
        Ok(())
    }

    async fn open_connections(
        &self,
        machine: PrivateAddress,
        interface: Arc<Interface>,
    ) -> io::Result<Vec<FlowAddresses>> {
        let listed = interface.connections.list().await;
        drop(interface);
        // The Machine may have stopped in the meantime.
        if self.delivery.is_attached(machine) { listed } else { Ok(Vec::new()) }
    }

    /// Marks the open connections of a Machine that `faults` reset.
    async fn mark_connections(
        &self,
        machine: PrivateAddress,
        interface: Arc<Interface>,
        faults: &[AppFault],
    ) -> io::Result<()> {
        let listed = self.open_connections(machine, interface).await?;
        let mut traffic = self.lock();
        for connection in listed {
            let Some((own, other)) = self.endpoints(&mut traffic, (machine, connection)) else { continue };
            if let Some(fault) = faults.iter().find(|fault| fault.resets_at(&own, &other)) {
                let reset = PendingReset { fault: fault.id, effect: Some(Effect::Reset) };
                traffic.decider.resets.insert((machine, connection), reset);
            }
        }
        Ok(())
    }

    /// Makes the Machines send a packet on each marked connection, since a reset needs its sequence numbers. Returns the
    /// number of these connections.
    fn prompt_marked_connections(&self) -> usize {
        let traffic = self.lock();
        let mut count = 0;
        for ((machine, connection), _) in
            traffic.decider.resets.iter().filter(|(_, reset)| reset.effect.is_some())
        {
            self.prompt(*machine, *connection);
            count += 1;
        }
        count
    }

    fn prompt(&self, machine: PrivateAddress, connection: FlowAddresses) {
        self.delivery
            .answer(machine, reply::stray_segment(connection.to, connection.from, fastrand::u32(..)));
    }

    /// Notes the Machine that the proxy has chosen for a connection of another one, and applies the faults that the
    /// packets have missed. If there are any, the proxy has to wait for the returned future.
    pub(crate) fn on_proxied(
        &self,
        addresses: FlowAddresses,
        target: MachineId,
    ) -> Option<BoxFuture<'static, Clearance>> {
        let connection = connection_of(sixpn::private_address(addresses.from.ip())?, addresses);
        let traffic = &mut *self.lock();
        let before = if self.is_active() { self.endpoints(traffic, connection) } else { None };
        let handshake_faults = traffic.proxied.on_chosen(connection, target);
        let (_, assumed) = before?;
        let (caller, chosen) = self.endpoints(traffic, connection)?;

        traffic.dependencies.expire(clock::monotonic_ms());
        traffic.dependencies.add(&caller.party, &chosen.party, addresses.to, true);
        self.apply_missed(traffic, connection, Choice { caller, assumed, chosen, handshake_faults })
    }

    fn apply_missed(
        &self,
        traffic: &mut FaultyTraffic,
        connection: Connection,
        choice: Choice,
    ) -> Option<BoxFuture<'static, Clearance>> {
        let FaultyTraffic { decider, proxied, entropy, .. } = traffic;
        let (machine, addresses) = connection;
        let abandoned = || Some(Box::pin(std::future::ready(Clearance::Abandon)) as _);
        if decider.resets.contains_key(&connection) {
            return abandoned();
        }
        if let Some((fault, effect)) = choice.reset_by(&decider.faults) {
            decider.effects.count(fault, effect);
            decider.resets.insert(connection, PendingReset { fault, effect: None });
            self.prompt(machine, addresses);
            return abandoned();
        }

        let mut delay = Duration::ZERO;
        for fault in &decider.faults {
            let missed = choice.missed_delay(fault, entropy);
            if !missed.is_zero() {
                decider.effects.count(fault.id, Effect::Delayed);
                delay += missed;
            }
        }
        let Some(fault) = choice.cut_by(&decider.faults) else {
            return (!delay.is_zero()).then(|| Box::pin(proceed_after(delay, self.healed.subscribe())) as _);
        };

        decider.effects.count(fault, Effect::Dropped);
        let Some(mut clearance) = proxied.hold(connection, choice) else { return abandoned() };
        Some(Box::pin(async move {
            // The sender is dropped without a value only when the node shuts down.
            let cleared = clearance.wait_for(Option::is_some).await.ok().and_then(|cleared| *cleared);
            cleared.unwrap_or(Clearance::Abandon)
        }))
    }

    /// The Machine and the other end of its connection.
    fn endpoints(&self, traffic: &mut FaultyTraffic, connection: Connection) -> Option<(Endpoint, Endpoint)> {
        let cluster_view = self.outside.cluster_view();
        let at = |address: SocketAddr, target| {
            let names_of = |ip| self.outside.names_of(ip);
            let party = Party::at(&cluster_view, self.delivery.here, address.ip(), target, names_of)?;
            Some(Endpoint { party, port: address.port() })
        };
        let (machine, addresses @ FlowAddresses { from, to }) = connection;
        let own = at((machine.address(), from.port()).into(), None)?;
        Some((own, at(to, traffic.proxied.target(&connection_of(machine, addresses)))?))
    }

    fn passage(
        &self,
        traffic: &mut FaultyTraffic,
        machine: PrivateAddress,
        direction: Direction,
        bytes: &[u8],
    ) -> Option<Passage> {
        let Summary { addresses, segment } = Summary::of(bytes)?;
        let connection = match direction {
            Direction::Sent => addresses,
            Direction::Received => FlowAddresses { from: addresses.to, to: addresses.from },
        };
        if let Some(segment) = segment
            && self.outside.is_proxied(addresses.to.ip())
        {
            traffic.proxied.on_sent(connection_of(machine, connection), segment, &traffic.decider.faults);
        }
        let (own, other) = self.endpoints(traffic, (machine, connection))?;
        let (sender, receiver) = if direction == Direction::Sent { (own, other) } else { (other, own) };
        Some(Passage { machine, direction, connection, sender, receiver, segment, size: bytes.len() })
    }

    /// Whether a fault has taken a packet that enters the private network. Otherwise the caller passes it on.
    #[inline]
    pub(crate) fn takes(&self, machine: PrivateAddress, direction: Direction, bytes: &[u8]) -> bool {
        self.is_active() && self.apply(machine, direction, bytes)
    }

    #[cold]
    fn apply(&self, machine: PrivateAddress, direction: Direction, bytes: &[u8]) -> bool {
        let traffic = &mut *self.lock();
        let Some(passage) = self.passage(traffic, machine, direction, bytes) else { return false };
        self.record_call(traffic, &passage);
        let now = clock::now();
        match traffic.decider.decide(&passage, now, &mut traffic.entropy) {
            Decision::Pass => return false,
            Decision::Drop => {}
            Decision::Hold { due, copies } => {
                for _ in 0..copies {
                    self.hold(traffic, due, HeldPacket { machine, direction, bytes: bytes.to_vec() });
                }
            }
            Decision::Refuse => self.delivery.answer(machine, reply::reset(bytes)),
            Decision::Reset => {
                traffic.proxied.abandon(&connection_of(machine, passage.connection));
                self.record_call(traffic, &Passage { segment: Some(Segment::Resets), ..passage });
                self.delivery.answer(machine, reply::reset(bytes));
                if let Some(bytes) = reply::reset_instead(bytes) {
                    self.hold(traffic, now, HeldPacket { machine, direction, bytes });
                }
            }
        }
        true
    }

    fn hold(&self, traffic: &mut FaultyTraffic, due: Instant, packet: HeldPacket) {
        if traffic.held_bytes + packet.bytes.len() > MAX_HELD_BYTES {
            return;
        }
        if traffic.held.first_key_value().is_none_or(|((first, _), _)| due < *first) {
            self.next_due_changed.notify_one();
        }
        traffic.held_bytes += packet.bytes.len();
        traffic.arrivals += 1;
        traffic.held.insert((due, traffic.arrivals), packet);
    }

    /// Delivers a packet that this node has made for a Machine or peer, unless a fault takes it.
    pub(crate) fn deliver(&self, to: PrivateAddress, bytes: &[u8]) -> Outcome {
        if self.takes(to, Direction::Received, bytes) {
            Outcome::Fault
        } else {
            self.delivery.deliver(to, bytes)
        }
    }

    /// Looks at a packet from another node, which has applied the faults already.
    #[inline]
    pub(crate) fn observe(&self, to: PrivateAddress, bytes: &[u8]) {
        if self.is_active() {
            let mut traffic = self.lock();
            if let Some(passage) = self.passage(&mut traffic, to, Direction::Received, bytes) {
                traffic.decider.measure(&passage, clock::now());
                self.record_call(&mut traffic, &passage);
            }
        }
    }

    /// Lets each held packet go on when it is due, or when all faults are healed. `route` takes those of Machines.
    pub(crate) async fn release_held(&self, route: impl Fn(PrivateAddress, &[u8])) {
        loop {
            let (packets, next_due) = self.take_due();
            packet_batch::run(|| {
                for HeldPacket { machine, direction, bytes } in packets {
                    match direction {
                        Direction::Sent => route(machine, &bytes),
                        Direction::Received => self.delivery.answer(machine, Some(bytes)),
                    }
                }
            });
            let changed = self.next_due_changed.notified();
            match next_due {
                Some(due) => drop(tokio::time::timeout_at(due.into(), changed).await),
                None => changed.await,
            }
        }
    }

    /// The packets that may go on, and the time at which the next one is due.
    fn take_due(&self) -> (Vec<HeldPacket>, Option<Instant>) {
        let mut traffic = self.lock();
        let now = clock::now();
        let mut packets = Vec::new();
        let has_faults = !traffic.decider.faults.is_empty();
        while let Some(first) = traffic.held.first_entry() {
            let (due, _) = *first.key();
            if due > now && has_faults {
                return (packets, Some(due));
            }
            let packet = first.remove();
            traffic.held_bytes -= packet.bytes.len();
            packets.push(packet);
        }
        (packets, None)
    }

    pub(crate) fn add_metrics(&self, families: &mut Families) {
        self.lock().decider.effects.add_metrics(families, clock::now());
    }
}

/// Like a held packet, a delayed request goes on when all faults are healed.
async fn proceed_after(delay: Duration, mut healed: watch::Receiver<()>) -> Clearance {
    let _healed_or_due = tokio::time::timeout(delay, healed.changed()).await;
    Clearance::Proceed
}
