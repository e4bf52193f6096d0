//! The number of streams that a peer may open. It grows on demand, because quinn's memory follows the limit and not the open
//! streams: it allocates about 70 bytes for each in advance, and keeps the state of as many finished streams for reuse.

use std::time::{Duration, Instant};

use super::BackhaulConfig;

/// The initial limit of a connection in a small cluster.
const INITIAL_STREAMS: u32 = 512;
/// The initial limit of a connection on demand. Most of them carry only a query every few seconds, and with a higher limit
/// these would add to the memory of an idle cluster for hours.
pub(super) const ON_DEMAND_STREAMS: u32 = 16;

/// Returns the number of bidirectional streams that a peer may open on a new connection.
pub(super) fn initial_streams(config: &BackhaulConfig, is_on_demand: bool) -> u32 {
    let streams = if is_on_demand { ON_DEMAND_STREAMS } else { INITIAL_STREAMS };
    streams.min(config.streams)
}

pub(super) struct StreamLimit {
    allowed: u32,
    most: u32,
    /// The streams that were accepted after `since`. The peer gets the place of a stream back up to two round trips after
    /// this node has finished it.
    recent: usize,
    since: Instant,
}

impl StreamLimit {
    pub(super) fn new(allowed: u32, most: u32, now: Instant) -> Self {
        Self { allowed, most, recent: 0, since: now }
    }

    /// Records a new stream beside `open` others. Returns the new limit if it grows.
    pub(super) fn on_stream(&mut self, open: usize, rtt: Duration, now: Instant) -> Option<u32> {
        if now - self.since > rtt * 2 {
            self.recent = 0;
            self.since = now;
        }
        self.recent += 1;
        if self.allowed == self.most || open + self.recent < self.allowed as usize / 2 {
            return None;
        }
        self.allowed = (self.allowed * 4).min(self.most);
        Some(self.allowed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The limit after 1,000 streams a second.
    fn grown(open: usize, rtt_ms: u64) -> Option<u32> {
        let start = skein_clock::now();
        let mut limit = StreamLimit::new(512, 10_000, start);
        let ms = Duration::from_millis;
        (0..5_000).filter_map(|at| limit.on_stream(open, ms(rtt_ms), start + ms(at))).max()
    }

    #[test]
    fn limit_grows_with_open_streams_and_with_the_round_trip() {
        assert_eq!(grown(1, 5), None);
        assert_eq!(grown(1, 300), Some(2_048));
        assert_eq!(grown(9_000, 5), Some(10_000));
    }

    #[test]
    fn limit_on_demand_stays_with_a_query_each_second_and_grows_before_a_burst_fills_it() {
        let start = skein_clock::now();
        let rtt = Duration::from_millis(300);
        let mut limit = StreamLimit::new(ON_DEMAND_STREAMS, 10_000, start);
        for second in 0..600 {
            assert_eq!(limit.on_stream(1, rtt, start + Duration::from_secs(second)), None);
        }

        let burst_at = start + Duration::from_secs(600);
        assert_eq!((1..=8).find_map(|open| limit.on_stream(open, rtt, burst_at)), Some(64));
    }
}
