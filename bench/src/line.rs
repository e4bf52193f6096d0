//! A long path between two TUN interfaces, since not every kernel has netem. It shares no code with the simulated links
//! of a testbed, and treats the packets of every program alike.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use tokio::time::Instant;

pub(crate) const MBIT: f64 = 50.0;
/// How late a reordered packet comes.
const LATE: Duration = Duration::from_millis(5);
const TICK: Duration = Duration::from_micros(500);

/// What happens to packets beyond the rate of the path.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Bottleneck {
    #[default]
    Queue,
    ShallowQueue,
    /// A bucket of tokens, which delays no packet.
    Policer,
}

impl Bottleneck {
    /// A packet is dropped if those before it are this far ahead of the rate.
    fn depth(self) -> Duration {
        Duration::from_millis(match self {
            Self::Queue => 50,
            Self::ShallowQueue => 3,
            Self::Policer => 24,
        })
    }
}

impl fmt::Display for Bottleneck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if *self == Self::Policer { "a policer with bursts" } else { "a queue" };
        write!(f, "{kind} of {} ms", self.depth().as_millis())
    }
}

/// Loss and reordering apply to each direction.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Shape {
    pub(crate) rtt: Duration,
    pub(crate) bottleneck: Bottleneck,
    pub(crate) loss_percent: f64,
    pub(crate) reorder_percent: f64,
}

impl Shape {
    pub(crate) fn is_clean(self) -> bool {
        self.loss_percent == 0.0 && self.reorder_percent == 0.0
    }
}

impl fmt::Display for Shape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} ms, {}, {} % lost, {} % reordered",
            self.rtt.as_millis(),
            self.bottleneck,
            self.loss_percent,
            self.reorder_percent
        )
    }
}

struct Direction {
    shape: Shape,
    free_at: Instant,
    packets: BTreeMap<Instant, Vec<u8>>,
    offered: u64,
    dropped: u64,
}

impl Direction {
    fn new(now: Instant) -> Self {
        Self { shape: Shape::default(), free_at: now, packets: BTreeMap::new(), offered: 0, dropped: 0 }
    }

    fn offer(&mut self, packet: &[u8], now: Instant) {
        let happens = |percent| fastrand::f64() * 100.0 < percent;
        self.offered += 1;
        if happens(self.shape.loss_percent) || self.free_at > now + self.shape.bottleneck.depth() {
            self.dropped += 1;
            return;
        }
        self.free_at = self.free_at.max(now) + Duration::from_secs_f64(packet.len() as f64 * 8e-6 / MBIT);
        let late = if happens(self.shape.reorder_percent) { LATE } else { Duration::ZERO };
        let passed_at = if self.shape.bottleneck == Bottleneck::Policer { now } else { self.free_at };
        let mut due = passed_at + self.shape.rtt / 2 + late;
        while self.packets.contains_key(&due) {
            due += Duration::from_nanos(1);
        }
        self.packets.insert(due, packet.to_vec());
    }

    fn carry(&mut self, mut from: &File, mut to: &File) -> io::Result<()> {
        let now = Instant::now();
        let mut packet = [0; 1_500];
        loop {
            match from.read(&mut packet) {
                Ok(length) => self.offer(&packet[..length], now),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        while let Some(first) = self.packets.first_entry().filter(|first| *first.key() <= now) {
            to.write_all(&first.remove())?;
        }
        Ok(())
    }
}

/// Carries packets until it is dropped.
pub(crate) struct Line(Arc<Mutex<[Direction; 2]>>);

impl Line {
    pub(crate) fn between(near: File, far: File) -> Self {
        let line = Self(Arc::new(Mutex::new([Instant::now(); 2].map(Direction::new))));
        let directions = Arc::downgrade(&line.0);
        std::thread::spawn(move || {
            if let Err(error) = Self::run(&directions, &near, &far) {
                eprintln!("the path has failed: {error}");
            }
        });
        line
    }

    fn run(directions: &Weak<Mutex<[Direction; 2]>>, near: &File, far: &File) -> io::Result<()> {
        while let Some(line) = directions.upgrade().map(Self) {
            line.directions()[0].carry(near, far)?;
            line.directions()[1].carry(far, near)?;
            std::thread::sleep(TICK);
        }
        Ok(())
    }

    fn directions(&self) -> MutexGuard<'_, [Direction; 2]> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set(&self, shape: Shape) {
        self.directions().iter_mut().for_each(|direction| direction.shape = shape);
    }

    /// The percentage of the far end's packets that were dropped since the last call.
    pub(crate) fn take_loss(&self) -> f64 {
        let Direction { offered, dropped, .. } = &mut self.directions()[1];
        100.0 * std::mem::take(dropped) as f64 / std::mem::take(offered) as f64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn burst_is_delayed_and_cut_to_the_length_of_the_queue() {
        let now = Instant::now();
        let mut direction = Direction::new(now);
        direction.shape.rtt = Duration::from_millis(80);
        (0..1_000).for_each(|_| direction.offer(&[0; 1_250], now));
        let delays: Vec<_> = direction.packets.keys().map(|due| (*due - now).as_millis()).collect();
        assert_eq!((direction.dropped, delays[0], delays[250]), (749, 40, 90));
    }

    #[test]
    fn policer_passes_a_burst_at_once_and_drops_the_rest() {
        let now = Instant::now();
        let mut direction = Direction::new(now);
        direction.shape.bottleneck = Bottleneck::Policer;
        (0..1_000).for_each(|_| direction.offer(&[0; 1_250], now));
        assert_eq!(direction.packets.len(), 121);
        assert!(direction.packets.keys().all(|due| (*due - now).as_millis() == 0));
    }
}
