//! The faults that `skein chaos` injects between apps.
//!
//! A packet meets them once, where it enters the private network: at the interface of a Machine, or where a node sends
//! for the proxy, an external Machine or a host outside. Without a fault, that costs one relaxed load.

mod calls;
mod decider;
mod dependencies;
mod effects;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use lru::LruCache;
use skein_clock as clock;
use skein_cluster::interface::Interface;
use skein_cluster::metrics::Families;
use skein_cluster::packet_batch;
use skein_entropy::Entropy;
use skein_events::now_us;
use skein_model::MachineId;
use skein_model::app_faults::{AppEffect, AppFault, Party};
use skein_model::dependency_use::DependencyUse;
use skein_model::event::{Dependency, Period};
use skein_model::sixpn::{self, FlowAddresses, PrivateAddress};
use tokio::sync::Notify;

use self::calls::Calls;
pub(crate) use self::decider::Direction;
use self::decider::{Decider, Decision, Passage, PendingReset};
use self::dependencies::Dependencies;
use self::effects::Effect;
use crate::delivery::Delivery;
use crate::outcome::Outcome;
use crate::outside::OutsideNetwork;
use crate::packets::reply;
use crate::packets::summary::{Segment, Summary};

/// The most bytes that are held back. Further packets are dropped, as in a router with a full queue.
const MAX_HELD_BYTES: usize = 64 << 20;
/// The most connections through the proxy whose Machine is remembered.
const MAX_PROXIED: NonZeroUsize = NonZeroUsize::new(65_536).unwrap();
/// How often, and with which pause, a Machine is prompted to send on a connection that has to be reset. Linux answers
/// one stray segment of a connection in 500 ms (`tcp_invalid_ratelimit`).
const PROMPTS: u32 = 30;
const PROMPT_INTERVAL: Duration = Duration::from_millis(25);

pub(crate) struct AppFaults {
    /// Whether there is a fault between apps, or calls or dependencies are recorded.
    is_active: AtomicBool,
    delivery: Arc<Delivery>,
    outside: Arc<dyn OutsideNetwork>,
    /// Packets lock it only while a fault is active.
    traffic: Mutex<FaultyTraffic>,
    next_due_changed: Notify,
}

struct FaultyTraffic {
    decider: Decider,
    calls: Calls,
    dependencies: Dependencies,
    entropy: Entropy,
    /// The Machine that the proxy has last chosen for a connection. `None` for one that was opened during a fault, until
    /// the proxy has chosen.
    proxied: LruCache<ProxiedConnection, Option<MachineId>>,
    /// By the time at which they are due, and then in the order of their arrival.
    held: BTreeMap<(Instant, u64), HeldPacket>,
    held_bytes: usize,
    arrivals: u64,
}

/// The calling Machine, its port, and the address of the proxy.
type ProxiedConnection = (PrivateAddress, u16, SocketAddr);

struct HeldPacket {
    machine: PrivateAddress,
    direction: Direction,
    bytes: Vec<u8>,
}

impl AppFaults {
    pub(crate) fn new(delivery: Arc<Delivery>, outside: Arc<dyn OutsideNetwork>) -> Self {
        let mut proxied = LruCache::unbounded();
        // `LruCache::new` would allocate all entries at once.
        proxied.resize(MAX_PROXIED);
        let traffic = FaultyTraffic {
            decider: Decider::default(),
            calls: Calls::default(),
            dependencies: Dependencies::default(),
            entropy: Entropy::default(),
            proxied,
            held: BTreeMap::new(),
            held_bytes: 0,
            arrivals: 0,
        };
        Self {
            is_active: false.into(),
            delivery,
            outside,
            traffic: Mutex::new(traffic),
            next_due_changed: Notify::new(),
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
        self.is_active.store(is_recording || !traffic.decider.faults.is_empty(), Ordering::Relaxed);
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
        let mut new = {
            let mut traffic = self.lock();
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

    /// Marks the open connections of a Machine that `faults` reset.
    async fn mark_connections(
        &self,
        machine: PrivateAddress,
        interface: Arc<Interface>,
        faults: &[AppFault],
    ) -> io::Result<()> {
        let listed = interface.connections.list().await;
        drop(interface);
        // The Machine has stopped in the meantime.
        if !self.delivery.is_attached(machine) {
            return Ok(());
        }
        let mut traffic = self.lock();
        for connection in listed? {
            let Some((own, other)) = self.parties(&mut traffic, machine, connection) else { continue };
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

    /// Notes the Machine that the proxy has chosen for a connection of another one. A fault that refuses connections to
    /// only some Machines of an app can act only now, with a reset.
    pub(crate) fn on_proxied(&self, mut connection: FlowAddresses, target: MachineId) {
        let Some(machine) = sixpn::private_address(connection.from.ip()) else { return };
        let mut traffic = self.lock();
        let before = traffic.proxied.put((machine, connection.from.port(), connection.to), Some(target));
        if traffic.dependencies.is_recording()
            && let Some((own, other)) = self.parties(&mut traffic, machine, connection)
        {
            traffic.dependencies.add(&own, &other, connection.to, true);
        }
        if before == Some(None)
            && let Some((own, other)) = self.parties(&mut traffic, machine, connection)
            && let Some(fault) = traffic.decider.find(AppEffect::Refuse, &own, &other)
        {
            // The proxy knows every Machine by its IPv6 address.
            if connection.to.is_ipv4() {
                connection.from.set_ip(IpAddr::V4(sixpn::GLOBAL_SERVICES.0));
            }
            let reset = PendingReset { fault, effect: Some(Effect::Refused) };
            traffic.decider.resets.insert((machine, connection), reset);
            self.prompt(machine, connection);
        }
    }

    /// The Machine and the other end of its connection.
    fn parties(
        &self,
        traffic: &mut FaultyTraffic,
        machine: PrivateAddress,
        connection: FlowAddresses,
    ) -> Option<(Party, Party)> {
        let cluster_view = self.outside.cluster_view();
        let here = self.delivery.here;
        let target =
            traffic.proxied.get(&(machine, connection.from.port(), connection.to)).copied().flatten();
        let names_of = |address| self.outside.names_of(address);
        let own = Party::at(&cluster_view, here, machine.address().into(), None, names_of)?;
        Some((own, Party::at(&cluster_view, here, connection.to.ip(), target, names_of)?))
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
        if segment == Some(Segment::Opens) && self.outside.is_proxied(addresses.to.ip()) {
            traffic.proxied.put((machine, connection.from.port(), connection.to), None);
        }
        let (own, other) = self.parties(traffic, machine, connection)?;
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
