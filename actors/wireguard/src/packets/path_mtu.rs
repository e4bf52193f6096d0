//! Finds the largest packet that the tunnel to another node carries, by probes within the tunnel (RFC 8899).
//!
//! Nodes of version 0.4.0 and earlier do not answer. They get all packets whole, since they can't join
//! [halves](super::halves) either.

use skein_model::id::NodeNumber;

use super::probe::{message, payload};

/// The size of a full packet that a third node relays.
pub const LARGEST: u16 = 1_468;
/// The sizes that are tried: what the usual MTUs leave after the 60 or 80 bytes of a tunnel, the size of a half, and one
/// that passes anywhere.
const SIZES: [u16; 12] = [LARGEST, 1_440, 1_420, 1_400, 1_390, 1_370, 1_340, 1_320, 1_280, 1_200, 800, 64];
/// The time between two rounds of probes while the size is sought, in milliseconds.
const SEARCH_MS: u64 = 400;
/// The same while it is confirmed, or no probe is answered.
const CONFIRM_MS: u64 = 1_900;
/// A smaller size takes over after this many rounds without an answer for the present one.
const MAX_MISSES: u32 = 3;
/// The UDP port of these messages.
const PORT: u16 = 5;
/// The bytes of the IPv6 and UDP headers.
const HEADERS: usize = 48;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SizeMessage {
    /// A packet of this size, which is sent whole.
    Probe(u16),
    ProbeAnswer(u16),
    /// A packet of the size [`LARGEST`], which is sent as those of Machines are.
    Test,
    TestAnswer,
}

impl SizeMessage {
    pub fn write(self, from: NodeNumber, to: NodeNumber) -> Option<Vec<u8>> {
        let (kind, size, padded) = match self {
            Self::Probe(size) => (0, size, size),
            Self::ProbeAnswer(size) => (1, size, 0),
            Self::Test => (2, 0, LARGEST),
            Self::TestAnswer => (3, 0, 0),
        };
        let mut bytes = [&[kind][..], &size.to_be_bytes()].concat();
        bytes.resize(usize::from(padded).saturating_sub(HEADERS).max(bytes.len()), 0);
        message(from, to, PORT, &bytes)
    }

    /// `None` for any other packet.
    pub fn read(packet: &[u8]) -> Option<Self> {
        let [kind, size @ ..] = *payload(packet, PORT)?.first_chunk::<3>()?;
        match kind {
            0 => Some(Self::Probe(u16::from_be_bytes(size))),
            1 => Some(Self::ProbeAnswer(u16::from_be_bytes(size))),
            2 => Some(Self::Test),
            3 => Some(Self::TestAnswer),
            _ => None,
        }
    }
}

/// The search for one tunnel.
#[derive(Debug, Clone, Copy, Default)]
pub struct PathMtu {
    size: Option<u16>,
    /// The rounds since a probe of `size` was answered.
    misses: u32,
    /// The largest smaller size that was answered in these rounds.
    smaller: Option<u16>,
    /// Whether `size` has changed since the last round.
    has_changed: bool,
    probed_ms: Option<u64>,
}

impl PathMtu {
    /// The largest packet that is known to arrive; `None` before the first answer.
    pub fn size(&self) -> Option<u16> {
        self.size
    }

    /// The sizes of the probes to send now, the largest first.
    pub fn due_probes(&mut self, now_ms: u64) -> &'static [u16] {
        let is_searching =
            self.has_changed || self.smaller.is_some() || (1..=MAX_MISSES).contains(&self.misses);
        let pause_ms = if is_searching { SEARCH_MS } else { CONFIRM_MS };
        if self.probed_ms.is_some_and(|probed_ms| now_ms < probed_ms + pause_ms) {
            return &[];
        }
        if self.misses >= MAX_MISSES && self.smaller.is_some() {
            *self = Self { size: self.smaller, has_changed: true, ..Self::default() };
        }
        let sizes = match SIZES.iter().position(|size| Some(*size) == self.size) {
            Some(index) if self.has_changed => &SIZES[..=index],
            // The next larger size shows that the path has become wider.
            Some(index) if self.misses == 0 => &SIZES[index.saturating_sub(1)..=index],
            Some(_) | None => &SIZES,
        };
        self.probed_ms = Some(now_ms);
        self.misses = self.misses.saturating_add(1);
        self.has_changed = false;
        sizes
    }

    pub fn record_answer(&mut self, size: u16) {
        if Some(size) >= self.size {
            self.has_changed |= self.size.replace(size) != Some(size);
            self.misses = 0;
            self.smaller = None;
        } else if self.misses > 0 {
            self.smaller = self.smaller.max(Some(size));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probes_have_the_size_that_they_name() {
        for size in SIZES {
            let packet = SizeMessage::Probe(size).write(NodeNumber(1), NodeNumber(2)).unwrap();
            assert_eq!(
                (packet.len(), SizeMessage::read(&packet)),
                (size.into(), Some(SizeMessage::Probe(size)))
            );
        }
    }

    #[test]
    fn size_follows_the_path_within_four_seconds_and_outlasts_an_outage() {
        let mut path = PathMtu::default();
        let mut ticks = (0..).step_by(500);
        for (limit, expected) in [
            (0, None),
            (1_390, Some(1_390)),
            (1_220, Some(1_200)),
            (0, Some(1_200)),
            (9_000, Some(LARGEST)),
            (1_399, Some(1_390)),
        ] {
            for now_ms in ticks.by_ref().take(8) {
                for size in path.due_probes(now_ms).iter().filter(|size| **size <= limit) {
                    path.record_answer(*size);
                }
            }
            assert_eq!(path.size(), expected, "{limit}");
        }
        path.record_answer(1_390);
        assert_eq!(path.due_probes(99_000), [1_400, 1_390], "a known path gets two probes");
    }
}
