//! Decides when a flow counts towards the limits of its Machine.
//!
//! UDP has no end of a connection. A query counts until it is answered, because the clients of DNS and similar protocols
//! use a new port for each. A flow that goes on after a response is a session, and counts until it falls silent.

/// How long a datagram counts while it has no response, in milliseconds.
const QUERY_MS: u64 = 2_000;
/// How long a session counts after its last datagram, in milliseconds.
const SESSION_MS: u64 = 10_000;

/// The datagrams of a flow so far.
#[derive(Debug, Default)]
pub(super) struct FlowActivity {
    unanswered: u32,
    is_answered: bool,
    is_session: bool,
    last_ms: u64,
}

impl FlowActivity {
    pub(super) fn record_datagram(&mut self, now_ms: u64) {
        self.is_session |= self.is_answered;
        self.unanswered = self.unanswered.saturating_add(1);
        self.last_ms = now_ms;
    }

    pub(super) fn record_response(&mut self, now_ms: u64) {
        self.is_session |= self.unanswered == 0;
        self.unanswered = self.unanswered.saturating_sub(1);
        self.is_answered = true;
        self.last_ms = now_ms;
    }

    pub(super) fn is_session(&self) -> bool {
        self.is_session
    }

    pub(super) fn counts(&self, now_ms: u64) -> bool {
        let silent_ms = now_ms.saturating_sub(self.last_ms);
        if self.is_session { silent_ms < SESSION_MS } else { self.unanswered > 0 && silent_ms < QUERY_MS }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// For how long a flow counts after these datagrams: `>` of the client, and `<` of the Machine.
    fn counts_for_ms(datagrams: &str) -> u64 {
        let mut activity = FlowActivity::default();
        for direction in datagrams.chars() {
            if direction == '>' { activity.record_datagram(0) } else { activity.record_response(0) }
        }
        (0..).find(|now_ms| !activity.counts(*now_ms)).unwrap()
    }

    #[test]
    fn query_counts_until_its_response_and_a_session_until_it_is_silent() {
        assert_eq!([">", ">>", ">><"].map(counts_for_ms), [QUERY_MS; 3]);
        assert_eq!(["><", ">><<"].map(counts_for_ms), [0; 2]);
        assert_eq!(["><>", "><><", "><<", "<"].map(counts_for_ms), [SESSION_MS; 4]);
    }
}
