//! Keeps the times at which faults were injected and healed, for `skein snapshot`.

use std::collections::VecDeque;

use serde::Serialize;
use tokio::time::Instant;

/// The maximum number of events that are kept.
const MAX_EVENTS: usize = 200;

/// The latest events. Each is the injection or the healing of a fault.
#[derive(Debug, Default)]
pub(crate) struct History(VecDeque<FaultEvent>);

#[derive(Debug)]
struct FaultEvent {
    at: Instant,
    text: String,
    healed: bool,
}

/// A fault that was injected or healed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct FaultEventJson {
    /// The time since the event, in milliseconds.
    ago_ms: u64,
    /// The fault as it is written on the command line, such as `pause iad-1`.
    text: String,
    /// Whether the fault was healed, not injected.
    healed: bool,
}

impl History {
    pub(crate) fn add(&mut self, at: Instant, text: String, healed: bool) {
        if self.0.len() == MAX_EVENTS {
            self.0.pop_front();
        }
        self.0.push_back(FaultEvent { at, text, healed });
    }

    /// Returns the events, the oldest first.
    pub(crate) fn list(&self, now: Instant) -> Vec<FaultEventJson> {
        let json = |event: &FaultEvent| FaultEventJson {
            ago_ms: now.saturating_duration_since(event.at).as_millis() as u64,
            text: event.text.clone(),
            healed: event.healed,
        };
        self.0.iter().map(json).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn latest_changes_are_kept_with_their_age() {
        let (mut history, start) = (History::default(), Instant::now());
        for number in 0..=MAX_EVENTS {
            history.add(start, format!("pause iad-{number}"), false);
        }
        let end = start + Duration::from_millis(1_500);
        history.add(end, "pause iad-1".to_owned(), true);
        let events = history.list(end);
        assert_eq!((events.len(), events[0].text.as_str()), (MAX_EVENTS, "pause iad-2"));
        assert_eq!((events[0].ago_ms, events[0].healed), (1_500, false));
        assert_eq!(
            events.last(),
            Some(&FaultEventJson { ago_ms: 0, text: "pause iad-1".into(), healed: true })
        );
    }
}
