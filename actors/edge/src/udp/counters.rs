//! The counters of UDP services.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};

use skein_cluster::metrics::Families;

/// Why a datagram was dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DropReason {
    /// No Machine can take the flow.
    NoMachine,
    /// The Machine, its node or the client can't be reached.
    Unreachable,
    /// The socket to the client or Machine has no room.
    Full,
    /// Another node sent a message that can't be decoded.
    Malformed,
    /// The response is for a client of a public address and port that this edge does not serve, for example
    /// because the app has released the address.
    UnknownAddress,
}

impl DropReason {
    const ALL: [Self; 5] =
        [Self::NoMachine, Self::Unreachable, Self::Full, Self::Malformed, Self::UnknownAddress];

    /// The reason for a datagram that could not be sent.
    pub(crate) fn of(error: &io::Error) -> Self {
        if error.kind() == io::ErrorKind::WouldBlock { Self::Full } else { Self::Unreachable }
    }

    fn as_str(self) -> &'static str {
        match self {
            Self::NoMachine => "no_machine",
            Self::Unreachable => "unreachable",
            Self::Full => "full",
            Self::Malformed => "malformed",
            Self::UnknownAddress => "unknown_address",
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Counters {
    received: AtomicU64,
    sent: AtomicU64,
    dropped: [AtomicU64; DropReason::ALL.len()],
    evicted: AtomicU64,
    moved: AtomicU64,
}

impl Counters {
    /// Counts a datagram of a client.
    pub(crate) fn count_received(&self) {
        self.received.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a datagram to a client.
    pub(crate) fn count_sent(&self) {
        self.sent.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn count_dropped(&self, reason: DropReason) {
        self.dropped[reason as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a flow that ended because the table was full.
    pub(crate) fn count_evicted(&self) {
        self.evicted.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a flow that goes to another Machine than before.
    pub(crate) fn count_moved(&self) {
        self.moved.fetch_add(1, Ordering::Relaxed);
    }

    /// The counters. `flows` is the number of flows now.
    pub(crate) fn metrics(&self, flows: usize) -> Families {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let direction = |name: &str| vec![("direction", name.to_owned())];
        let mut families = Families::default();
        families.counters(
            "skein_udp_datagrams",
            "Datagrams from and to clients of UDP services.",
            [(direction("in"), load(&self.received)), (direction("out"), load(&self.sent))],
        );
        families.counters(
            "skein_udp_dropped",
            "Datagrams of UDP services that were dropped, by reason.",
            DropReason::ALL.map(|reason| {
                (vec![("reason", reason.as_str().to_owned())], load(&self.dropped[reason as usize]))
            }),
        );
        families.gauges("skein_udp_flows", "Flows of UDP services.", [(vec![], flows as f64)]);
        families.counters(
            "skein_udp_flows_evicted",
            "Flows that ended because the table was full.",
            [(vec![], load(&self.evicted))],
        );
        families.counters(
            "skein_udp_flows_moved",
            "Flows that were given to another Machine because theirs could not serve them any more.",
            [(vec![], load(&self.moved))],
        );
        families
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_socket_without_room_is_counted_as_full() {
        let counters = Counters::default();
        for error in
            [io::ErrorKind::WouldBlock, io::ErrorKind::HostUnreachable, io::ErrorKind::ConnectionRefused]
        {
            counters.count_dropped(DropReason::of(&error.into()));
        }
        let text = counters.metrics(0).text();
        for (reason, count) in [("full", 1), ("unreachable", 2), ("unknown_address", 0)] {
            let line = format!("skein_udp_dropped{{reason=\"{reason}\"}} {count}");
            assert!(text.lines().any(|found| found == line), "{line}: {text}");
        }
    }
}
