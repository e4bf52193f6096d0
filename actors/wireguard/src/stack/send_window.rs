//! How much a connection may have in flight to a distant end.
//!
//! smoltcp recovers slowly from a burst of losses, and its congestion control begins with two packets. So it has none
//! here, and this window keeps the queue of the path short instead, as TCP Vegas does.

use std::time::Duration;

use tokio::time::Instant;

use super::{NARROW_BUFFER, WIDE_BUFFER};

/// The window grows until a queue lengthens the round trip by this share, or by [`MIN_QUEUE`].
const QUEUE_SHARE: f64 = 0.25;
const MIN_QUEUE: Duration = Duration::from_millis(10);

pub(super) struct SendWindow {
    size: usize,
    written: u64,
    least_rtt: Duration,
    /// The offset of the byte whose round trip is being measured, and when it was written.
    timed: Option<(u64, Instant)>,
    /// Whether the window has held bytes back since the last measurement.
    was_full: bool,
}

impl SendWindow {
    pub(super) fn new() -> Self {
        Self { size: NARROW_BUFFER, written: 0, least_rtt: Duration::MAX, timed: None, was_full: false }
    }

    /// How many of `wanted` bytes may be written.
    pub(super) fn room(&mut self, wanted: usize, unacknowledged: usize) -> usize {
        let room = self.size.saturating_sub(unacknowledged);
        self.was_full |= wanted > room;
        wanted.min(room)
    }

    pub(super) fn on_write(&mut self, length: usize, now: Instant) {
        if length > 0 {
            self.timed.get_or_insert((self.written, now));
            self.written += length as u64;
        }
    }

    pub(super) fn on_acknowledgement(&mut self, unacknowledged: usize, now: Instant) {
        let acknowledged = self.written - unacknowledged as u64;
        let Some((_, written_at)) = self.timed.take_if(|(offset, _)| *offset < acknowledged) else { return };
        let rtt = now - written_at;
        // The smallest window makes no long queue, so a longer round trip is then that of a new path.
        self.least_rtt =
            if self.size == NARROW_BUFFER && !self.was_full { rtt } else { self.least_rtt.min(rtt) };
        if std::mem::take(&mut self.was_full) {
            let wanted_rtt = self.least_rtt + self.least_rtt.mul_f64(QUEUE_SHARE).max(MIN_QUEUE);
            let factor = wanted_rtt.div_duration_f64(rtt).clamp(0.5, 1.0 + QUEUE_SHARE);
            self.size = ((self.size as f64 * factor) as usize).clamp(NARROW_BUFFER, WIDE_BUFFER);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The window on a path of 80 ms with this many bytes per second.
    fn settled(rate: f64) -> usize {
        let mut window = SendWindow::new();
        let now = Instant::now();
        for _ in 0..50 {
            let length = window.room(usize::MAX, 0);
            window.on_write(length, now);
            window.on_acknowledgement(0, now + Duration::from_secs_f64((length as f64 / rate).max(0.08)));
        }
        window.size
    }

    #[test]
    fn window_fills_the_path_and_a_short_queue() {
        assert!((500_000..=625_000).contains(&settled(6_250_000.0)));
        assert_eq!(settled(1e9), WIDE_BUFFER);
    }
}
