//! Fetches a large file from another node, in parts, at a rate that shares the link with downloads.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use skein_model::NodeNumber;
use skein_model::suspicion::Proximity as _;
use skein_model::wire::Query;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use crate::backhaul::{AskError, Backhaul};
use skein_clock as clock;

pub const PART_BYTES: u64 = 64 << 10;
const PART_TIMEOUT: Duration = Duration::from_secs(30);

/// How many parts are asked for at once. Each is a stream, so many that wait at the sender would displace downloads. The
/// window grows while answers take little more than a round trip. A queue that others have filled is part of that.
#[derive(Debug)]
struct Window {
    parts: usize,
    /// The least time that an answer took beyond the round trip.
    quickest: Duration,
    slow_in_a_row: usize,
}

impl Window {
    const MIN_PARTS: usize = 2;
    const MAX_PARTS: usize = 128;
    const TOLERATED_DELAY: Duration = Duration::from_millis(25);
    /// Lost packets delay some of the answers, and a queue delays all.
    const TOLERATED_SLOW_ANSWERS: usize = 8;

    fn new() -> Self {
        Self { parts: Self::MIN_PARTS, quickest: Duration::MAX, slow_in_a_row: 0 }
    }

    fn on_answer(&mut self, took: Duration, rtt: Duration) {
        let delay = took.saturating_sub(rtt);
        self.quickest = self.quickest.min(delay);
        if delay - self.quickest <= Self::TOLERATED_DELAY {
            self.slow_in_a_row = 0;
            self.parts = (self.parts + 1).min(Self::MAX_PARTS);
        } else if self.slow_in_a_row < Self::TOLERATED_SLOW_ANSWERS {
            self.slow_in_a_row += 1;
        } else {
            self.parts = (self.parts - 1).max(Self::MIN_PARTS);
        }
    }
}

/// A part, and how long it took.
type Answer = Result<(Bytes, Duration), AskError>;

/// The parts of a file, in order.
pub struct Parts {
    backhaul: Backhaul,
    node: NodeNumber,
    /// The bytes that were not asked for yet.
    rest: Range<u64>,
    query: Box<dyn Fn(u64, u32) -> Query + Send + Sync>,
    window: Window,
    asked: VecDeque<AbortOnDropHandle<Answer>>,
    tasks: TaskTracker,
}

impl std::fmt::Debug for Parts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Parts").field("node", &self.node).field("rest", &self.rest).finish_non_exhaustive()
    }
}

impl Parts {
    /// `query` asks for the part with an offset and a length.
    pub fn new(
        backhaul: Backhaul,
        node: NodeNumber,
        bytes: Range<u64>,
        query: impl Fn(u64, u32) -> Query + Send + Sync + 'static,
    ) -> Self {
        let window = Window::new();
        let asked = VecDeque::new();
        let tasks = TaskTracker::new();
        Self { backhaul, node, rest: bytes, query: Box::new(query), window, asked, tasks }
    }

    /// The next part; `None` after the last one.
    pub async fn next(&mut self) -> Option<Result<Bytes, AskError>> {
        while !self.rest.is_empty() && self.asked.len() < self.window.parts {
            let backhaul = self.backhaul.clone();
            let node = self.node;
            let length = PART_BYTES.min(self.rest.end - self.rest.start);
            let query = (self.query)(self.rest.start, length as u32);
            self.asked.push_back(AbortOnDropHandle::new(self.tasks.spawn(async move {
                let began = clock::now();
                let answer = backhaul.ask(node, query, PART_TIMEOUT).await;
                answer.map(|bytes| (bytes, clock::now() - began))
            })));
            self.rest.start += length;
        }
        // A task ends early only when the node does.
        let answer = self
            .asked
            .pop_front()?
            .await
            .unwrap_or_else(|_| Err(AskError::Timeout(self.backhaul.label(self.node))));
        Some(answer.map(|(bytes, took)| {
            self.window.on_answer(took, self.backhaul.proximity().rtt(self.node));
            bytes
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The window on a link with this round trip that carries one part in `per_part`.
    fn settled(round_trip: Duration, per_part: Duration) -> usize {
        let mut window = Window::new();
        for _ in 0..1_000 {
            window.on_answer((round_trip + per_part).max(per_part * window.parts as u32), round_trip);
        }
        window.parts
    }

    #[test]
    fn window_fills_a_long_link_and_leaves_no_queue_on_a_slow_one() {
        let ms = Duration::from_millis;
        assert_eq!(settled(ms(150), ms(1)), Window::MAX_PARTS);
        assert!((15..=19).contains(&settled(ms(150), ms(10))));
        assert!(settled(ms(1), ms(50)) <= 3);
    }

    #[test]
    fn window_grows_although_most_parts_lose_a_packet() {
        let rtt = Duration::from_millis(150);
        let mut window = Window::new();
        for round_trips in [1, 2, 2, 3].repeat(200) {
            window.on_answer(rtt * round_trips, rtt);
        }
        assert_eq!(window.parts, Window::MAX_PARTS);
    }
}
