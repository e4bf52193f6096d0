//! Congestion control: quinn's CUBIC, which is told only of the losses that this node's traffic has caused.
//!
//! All traffic between two nodes shares one window. If every lost packet shrank it, a long link with 1 % of random loss
//! would carry about 1 Mbit/s. A full bottleneck queues packets before it drops them, so a loss counts if the round trip
//! has grown, much as in TCP Veno. A bottleneck without a queue shows itself by losing more than the [`allowance`].

mod allowance;

use super::peers::PeerStatus;
use std::any::Any;
use std::sync::Arc;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory, Cubic, CubicConfig};
use quinn::{AckFrequencyConfig, Connection, TransportConfig};
use quinn_proto::RttEstimator;
use skein_clock as clock;

use self::allowance::LossAllowance;

/// The size of a packet on the internet: 1,500 bytes without the headers of IPv6 and UDP.
pub(super) const INTERNET_PACKET: u16 = 1_452;
const PACKET: u64 = INTERNET_PACKET as u64;
/// The round trip that is assumed before the first measurement. quinn's default would delay the retransmission of a lost
/// handshake packet by about a second.
const INITIAL_RTT: Duration = Duration::from_millis(150);
/// That of four TCP connections, since a link stands for many.
const INITIAL_WINDOW: u64 = 40 * PACKET;
/// A round trip that has grown by less than this share shows no queue.
const TOLERATED_DELAY: f64 = 1.0 / 16.0;
/// The bytes of this node that may wait in a queue. They secure a rate beside jitter, and beside the queues of others.
const TOLERATED_QUEUE: u64 = 16 * PACKET;
/// The window shrinks without a loss once a queue has grown by this time. Small requests then wait less, and a TCP
/// connection that begins later finds room.
const LONG_QUEUE: Duration = Duration::from_millis(25);
/// Up to this size, the window may be many times what is in flight. quinn spreads a window over the round trip, so a
/// window that only just fits the traffic would delay the end of each response.
const PACING_WINDOW: u64 = 1 << 20;
/// The number of packets that a peer may receive without acknowledging them at once. It acknowledges them together with
/// its next data or after 25 ms. Requests are usually answered soon, so they need no separate acknowledgement.
///
/// A sender whose window holds no more than these waits the 25 ms in each round, and the window of a short path is small.
/// Each acknowledgement also releases a burst of this size, which has to fit into a shallow queue.
const ACK_AFTER: u32 = 3;

/// Sets how connections acknowledge packets, detect losses and react to them.
pub(super) fn configure(transport: &mut TransportConfig) {
    let mut acks = AckFrequencyConfig::default();
    acks.ack_eliciting_threshold(ACK_AFTER.into());
    transport.ack_frequency_config(Some(acks));
    // A packet counts as lost only by time, however many others have overtaken it.
    transport
        .packet_threshold(u32::MAX)
        .initial_rtt(INITIAL_RTT)
        .congestion_controller_factory(Arc::new(Factory));
}

/// Connects the congestion controller, which alone sees acknowledgements, with the probes of its connection.
#[derive(Debug, Default)]
pub(super) struct Liveness {
    status: OnceLock<Arc<PeerStatus>>,
    ignores_window: AtomicBool,
}

impl Liveness {
    /// Reports the acknowledgements on the connection's present path to `status`.
    pub(super) fn attach(connection: &Connection, status: &Arc<PeerStatus>) -> Arc<Self> {
        let liveness = controller(connection).liveness;
        liveness.status.get_or_init(|| Arc::clone(status));
        liveness
    }

    /// Lets the next batch of packets leave although the window is full. In an outage, QUIC doubles the time between its
    /// own probes without a limit, and would notice the end as late as the outage was long.
    pub(super) fn allow_probe(&self) {
        self.ignores_window.store(true, Ordering::Relaxed);
    }
}

fn controller(connection: &Connection) -> Box<TolerantCubic> {
    connection
        .congestion_state()
        .into_any()
        .downcast()
        .expect("invariant: all connections have this controller")
}

/// The rate at which a connection may send. Reading it takes no lock.
#[derive(Debug, Default)]
pub(super) struct SendRate {
    bytes_per_second: AtomicU64,
    is_used: AtomicBool,
}

impl SendRate {
    pub(super) fn of(connection: &Connection) -> Arc<Self> {
        controller(connection).rate
    }

    pub(super) fn bytes_per_second(&self) -> u64 {
        self.bytes_per_second.load(Ordering::Relaxed)
    }

    /// Whether the connection sends a good part of what it may.
    pub(super) fn is_used(&self) -> bool {
        self.is_used.load(Ordering::Relaxed)
    }

    fn set(&self, window: u64, rtt: Duration, is_used: bool) {
        self.bytes_per_second.store(((window as f64 / rtt.as_secs_f64()) as u64).max(1), Ordering::Relaxed);
        self.is_used.store(is_used, Ordering::Relaxed);
    }
}

struct Factory;

impl ControllerFactory for Factory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        let rate = Arc::new(SendRate::default());
        rate.set(INITIAL_WINDOW, INITIAL_RTT, false);
        Box::new(TolerantCubic {
            cubic: slow_start(INITIAL_WINDOW, now, mtu),
            mtu,
            round: Round::new(now, INITIAL_WINDOW),
            recent: RecentRtt { since: now, least: [INITIAL_RTT; 2] },
            base_rtt: INITIAL_RTT,
            idle_rtt: INITIAL_RTT,
            route_rtt: INITIAL_RTT,
            last_rate: 0.0,
            best_rate: 0.0,
            in_flight: 0,
            acknowledged: 0,
            allowance: LossAllowance::new(),
            backed_off_at: now,
            rate,
            liveness: Arc::default(),
        })
    }
}

/// A controller that knows no limit of the path, and doubles its window in each round until it meets one.
fn slow_start(window: u64, now: Instant, mtu: u16) -> Cubic {
    let mut config = CubicConfig::default();
    config.initial_window(window);
    Cubic::new(Arc::new(config), now, mtu)
}

/// The time until a packet that was sent after `began` is acknowledged.
#[derive(Clone)]
struct Round {
    began: Instant,
    first_window: u64,
    most_in_flight: u64,
    delivered: u64,
}

impl Round {
    fn new(began: Instant, first_window: u64) -> Self {
        Self { began, first_window, most_in_flight: 0, delivered: 0 }
    }
}

/// The least round trip of the packets that were acknowledged lately. Unlike an average, it leaves out delayed
/// acknowledgements, and the short queue that each response makes.
#[derive(Clone)]
struct RecentRtt {
    since: Instant,
    /// Before and after `since`, for a quarter of a round trip each.
    least: [Duration; 2],
}

impl RecentRtt {
    fn record(&mut self, now: Instant, rtt: Duration) {
        if now - self.since > rtt / 4 {
            *self = Self { since: now, least: [self.least[1], rtt] };
        }
        self.least[1] = self.least[1].min(rtt);
    }

    fn get(&self) -> Duration {
        self.least[0].min(self.least[1])
    }
}

#[derive(Clone)]
struct TolerantCubic {
    cubic: Cubic,
    mtu: u16,
    round: Round,
    recent: RecentRtt,
    /// The least round trip since the window last shrank or was hardly used. A delay that outlasts these is not of this
    /// node's making, for example that of a longer route.
    base_rtt: Duration,
    /// The least round trip since the window was hardly used.
    idle_rtt: Duration,
    /// The least round trip since the route last became longer.
    route_rtt: Duration,
    /// The bytes per second that the last round delivered.
    last_rate: f64,
    /// The highest of these rates. It fades while the link is idle.
    best_rate: f64,
    /// The most bytes in flight in this round and the one before.
    in_flight: u64,
    /// The bytes of the acknowledgement that is being read.
    acknowledged: u64,
    allowance: LossAllowance,
    backed_off_at: Instant,
    rate: Arc<SendRate>,
    liveness: Arc<Liveness>,
}

impl TolerantCubic {
    fn has_queue(&self) -> bool {
        let rtt = self.recent.get();
        let queued_share = rtt.saturating_sub(self.base_rtt).div_duration_f64(rtt);
        queued_share > TOLERATED_DELAY && self.in_flight as f64 * queued_share > TOLERATED_QUEUE as f64
    }

    /// Whether the queue is long, and mostly of this node. Beside connections that fill the queue, the link has to do as
    /// they do, or they would displace it.
    fn should_yield(&self) -> bool {
        self.recent.get() > self.base_rtt + LONG_QUEUE
            && self.base_rtt < self.idle_rtt + LONG_QUEUE / 4
            && self.last_rate > self.best_rate * 0.6
    }

    fn end_round(&mut self, now: Instant) {
        self.in_flight = self.round.most_in_flight;
        self.last_rate = self.round.delivered as f64 / (now - self.round.began).as_secs_f64();
        self.best_rate = self.best_rate.max(self.last_rate);
        self.round = Round::new(now, self.cubic.window());
        if self.is_hardly_used() {
            self.base_rtt = self.recent.get();
            self.idle_rtt = self.base_rtt;
            self.best_rate *= 0.99;
        }
        self.allowance.set_path(self.base_rtt, self.is_hardly_used());
        // CUBIC would take many seconds to find the window of a much longer route.
        if self.has_settled(now) && self.base_rtt > self.route_rtt * 3 / 2 + LONG_QUEUE {
            self.route_rtt = self.base_rtt;
            // The base may be of a packet that took the old route in one direction. The rest would look like a queue.
            self.base_rtt = self.recent.get();
            self.cubic = slow_start(self.cubic.window(), now, self.mtu);
        }
    }

    /// Whether the last reduction has had the time to show.
    fn has_settled(&self, now: Instant) -> bool {
        now - self.backed_off_at > self.recent.get() * 3 / 2
    }

    fn may_grow(&self) -> bool {
        self.cubic.window() < (self.in_flight * 8).min(PACING_WINDOW).max(self.in_flight * 3)
    }

    fn is_hardly_used(&self) -> bool {
        self.in_flight < self.cubic.window() / 4
    }

    fn back_off(&mut self, now: Instant, is_persistent: bool) {
        if is_persistent {
            // An outage says nothing about the rate of the path.
            self.cubic = slow_start(2 * u64::from(self.mtu), now, self.mtu);
        } else {
            self.cubic.on_congestion_event(now, now, false, 0);
        }
        self.backed_off_at = now;
        self.base_rtt = self.recent.get();
        self.allowance.renew();
        self.round.first_window = self.cubic.window();
    }
}

impl Controller for TolerantCubic {
    fn on_sent(&mut self, _: Instant, _: u64, _: u64) {
        self.liveness.ignores_window.store(false, Ordering::Relaxed);
    }

    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, _: bool, rtt: &RttEstimator) {
        self.recent.record(now, now - sent);
        self.base_rtt = self.base_rtt.min(now - sent);
        self.allowance.record_acknowledged(bytes);
        self.idle_rtt = self.idle_rtt.min(now - sent);
        self.route_rtt = self.route_rtt.min(now - sent);
        self.round.delivered += bytes;
        self.acknowledged += bytes;
        if sent > self.round.began {
            self.end_round(now);
            self.rate.set(self.cubic.window(), rtt.get(), !self.is_hardly_used());
        }
        self.cubic.on_ack(now, sent, bytes, !self.may_grow(), rtt);
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, _: bool, _: Option<u64>) {
        if let Some(status) = self.liveness.status.get() {
            status.detector.record_message(clock::now());
        }

        let in_flight = in_flight + std::mem::take(&mut self.acknowledged);
        self.round.most_in_flight = self.round.most_in_flight.max(in_flight);
        self.in_flight = self.in_flight.max(in_flight);
        // A window that doubles in each round would overrun the queue long before the first loss is known.
        let grows_quickly = self.cubic.window() > self.round.first_window / 8 * 9;
        if (grows_quickly || self.should_yield()) && self.has_settled(now) && self.has_queue() {
            self.back_off(now, false);
        }
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        if sent <= self.backed_off_at {
            return;
        }
        let is_marked_by_router = lost_bytes == 0;
        if is_persistent
            || is_marked_by_router
            || self.has_queue()
            || self.allowance.record_lost(now, lost_bytes)
        {
            self.back_off(now, is_persistent);
        }
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.mtu = mtu;
        self.cubic.on_mtu_update(mtu);
    }

    fn window(&self) -> u64 {
        if self.liveness.ignores_window.load(Ordering::Relaxed) {
            u32::MAX.into()
        } else {
            self.cubic.window()
        }
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }

    fn initial_window(&self) -> u64 {
        INITIAL_WINDOW
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod line;
#[cfg(test)]
mod tests;
