//! Keeps the times at which faults were injected and healed, for `skein snapshot`.

use std::collections::VecDeque;

use serde::Serialize;
use tokio::time::Instant;

/// The maximum number of changes that are kept.
const MAX_CHANGES: usize = 200;

/// The latest changes.
#[derive(Debug, Default)]
pub(crate) struct History(VecDeque<Change>);

#[derive(Debug)]
struct Change {
    at: Instant,
    text: String,
    healed: bool,
}

/// A fault that was injected or healed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct ChangeJson {
    /// The time since the change, in milliseconds.
    ago_ms: u64,
    /// The fault as it is written on the command line, such as `pause iad-1`.
    text: String,
    /// Whether the fault was healed, not injected.
    healed: bool,
}

impl History {
    /// Adds a change.
    pub(crate) fn add(&mut self, at: Instant, text: String, healed: bool) {
        if self.0.len() == MAX_CHANGES {
            self.0.pop_front();
        }
        self.0.push_back(Change { at, text, healed });
    }

    /// Returns the changes, the oldest first.
    pub(crate) fn list(&self, now: Instant) -> Vec<ChangeJson> {
        let json = |change: &Change| ChangeJson {
            ago_ms: now.saturating_duration_since(change.at).as_millis() as u64,
            text: change.text.clone(),
            healed: change.healed,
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
        for number in 0..=MAX_CHANGES {
            history.add(start, format!("pause iad-{number}"), false);
        }
        let end = start + Duration::from_millis(1_500);
        history.add(end, "pause iad-1".to_owned(), true);
        let changes = history.list(end);
        assert_eq!((changes.len(), changes[0].text.as_str()), (MAX_CHANGES, "pause iad-2"));
        assert_eq!((changes[0].ago_ms, changes[0].healed), (1_500, false));
        assert_eq!(changes.last(), Some(&ChangeJson { ago_ms: 0, text: "pause iad-1".into(), healed: true }));
    }
}
