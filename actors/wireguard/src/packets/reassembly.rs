//! Reassembles fragmented datagrams that leave the private network (RFC 791 section 3.2, RFC 8200 section
//! 4.5). A Machine's kernel fragments datagrams above the MTU, but the node forwards complete datagrams
//! through its own sockets.

use std::collections::BTreeMap;
use std::net::IpAddr;

use skein_model::sixpn::PrivateAddress;
use smoltcp::wire::IpProtocol;

use super::packet::{parse_v4, parse_v6};
use super::reply::build_packet;

/// Maximum number of incomplete datagrams per client. A new datagram above the limit replaces the oldest.
const MAX_INCOMPLETE: usize = 16;
/// How long to wait for the remaining fragments of a datagram, in milliseconds.
const TIMEOUT_MS: u64 = 10_000;
/// The largest UDP datagram over IPv4 with its UDP header, in bytes.
const MAX_DATAGRAM: usize = 65_515;
/// The length of the IPv6 fragment header, in bytes.
const FRAGMENT_HEADER: usize = 8;
const FRAGMENT: IpProtocol = IpProtocol::Ipv6Frag;

/// Identifies the datagram of a fragment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    client: PrivateAddress,
    from: IpAddr,
    to: IpAddr,
    protocol: u8,
    /// The identification field of the IP header or of the IPv6 fragment header.
    number: u32,
}

/// A packet that contains a fragment of a datagram.
#[derive(Debug, Clone, Copy)]
pub struct Fragment<'p> {
    key: Key,
    /// The offset of `data` in the datagram, in bytes.
    at: usize,
    is_last: bool,
    data: &'p [u8],
}

impl<'p> Fragment<'p> {
    /// Parses a packet of a client; `None` if the packet is not a fragment.
    pub fn parse(client: PrivateAddress, bytes: &'p [u8]) -> Option<Self> {
        if let Some(packet) = parse_v4(bytes) {
            if !packet.more_frags() && packet.frag_offset() == 0 {
                return None;
            }
            let key = Key {
                client,
                from: packet.src_addr().into(),
                to: packet.dst_addr().into(),
                protocol: packet.next_header().into(),
                number: packet.ident().into(),
            };
            let data = bytes.get(usize::from(packet.header_len())..)?;
            return Some(Self { key, at: packet.frag_offset().into(), is_last: !packet.more_frags(), data });
        }
        let packet = parse_v6(bytes).filter(|packet| packet.next_header() == FRAGMENT)?;
        let (header, data) = bytes.get(packet.header_len()..)?.split_first_chunk::<FRAGMENT_HEADER>()?;
        let offset_field = u16::from_be_bytes([header[2], header[3]]);
        let key = Key {
            client,
            from: packet.src_addr().into(),
            to: packet.dst_addr().into(),
            protocol: header[0],
            number: u32::from_be_bytes([header[4], header[5], header[6], header[7]]),
        };
        Some(Self { key, at: (offset_field & !7).into(), is_last: offset_field & 1 == 0, data })
    }
}

#[derive(Debug, Default)]
struct Partial {
    since_ms: u64,
    data: Vec<u8>,
    /// Number of received bytes. The number is exact, since overlapping fragments discard the datagram.
    received: usize,
    /// The lengths of the received fragments, by offset.
    pieces: BTreeMap<usize, usize>,
    /// The length of the whole datagram, once its last fragment has arrived.
    length: Option<usize>,
}

/// Incomplete datagrams.
#[derive(Debug, Default)]
pub struct Reassembler(BTreeMap<Key, Partial>);

impl Reassembler {
    /// Adds a fragment. Returns the datagram as one packet of any length if the fragment completes it.
    pub fn add(&mut self, Fragment { key, at, is_last, data }: Fragment<'_>, now_ms: u64) -> Option<Vec<u8>> {
        self.0.retain(|_, partial| now_ms.saturating_sub(partial.since_ms) < TIMEOUT_MS);
        if !self.0.contains_key(&key) {
            self.enforce_limit(key.client);
        }
        let partial = self.0.entry(key).or_insert_with(|| Partial { since_ms: now_ms, ..Partial::default() });
        let is_valid = partial.add(at, is_last, data);
        if is_valid && partial.length != Some(partial.received) {
            return None;
        }
        let data = self.0.remove(&key)?.data;
        let fill = |buffer: &mut [u8], _: &_, _: &_| buffer.copy_from_slice(&data);
        is_valid.then(|| build_packet(key.from, key.to, key.protocol.into(), data.len(), fill))?
    }

    /// Discards the client's oldest datagram if the limit is reached.
    fn enforce_limit(&mut self, client: PrivateAddress) {
        let of_client = || self.0.iter().filter(|(key, _)| key.client == client);
        if of_client().count() >= MAX_INCOMPLETE
            && let Some(oldest) = of_client().min_by_key(|(_, partial)| partial.since_ms).map(|(key, _)| *key)
        {
            self.0.remove(&oldest);
        }
    }
}

impl Partial {
    /// Adds a fragment. Returns `false` if it contradicts the others.
    fn add(&mut self, at: usize, is_last: bool, data: &[u8]) -> bool {
        let end = at + data.len();
        let before = self.pieces.range(..end).next_back();
        let overlaps = before.is_some_and(|(begin, length)| begin + length > at);
        let is_beyond = self.length.is_some_and(|length| end > length);
        // Every fragment except the last must have a length that is a multiple of eight bytes.
        let is_odd = !is_last && (!data.len().is_multiple_of(8) || data.is_empty());
        if end > MAX_DATAGRAM || overlaps || is_beyond || is_odd || (is_last && self.length.is_some()) {
            return false;
        }
        if is_last {
            self.length = Some(end);
        }
        if self.data.len() < end {
            self.data.resize(end, 0);
        }
        self.data[at..end].copy_from_slice(data);
        self.received += data.len();
        self.pieces.insert(at, data.len());
        self.length.is_none_or(|length| self.data.len() <= length)
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use proptest::prelude::*;
    use skein_model::{NetworkId, NodeNumber};

    use super::*;
    use crate::packets::reply::datagram;

    const CLIENT: PrivateAddress = PrivateAddress { network: NetworkId(1), node: NodeNumber(1), number: 1 };

    fn add(reassembler: &mut Reassembler, packet: &[u8], now_ms: u64) -> Option<Vec<u8>> {
        reassembler.add(Fragment::parse(CLIENT, packet).unwrap(), now_ms)
    }

    /// Fragments a packet as a kernel does, with `size` bytes of payload per fragment.
    fn cut(packet: &[u8], size: usize, number: u8) -> Vec<Vec<u8>> {
        let is_v4 = packet[0] >> 4 == 4;
        let (header, data) = packet.split_at(if is_v4 { 20 } else { 40 });
        let count = data.len().div_ceil(size);
        let fragment = |(index, piece): (usize, &[u8])| {
            let at = (index * size) as u16;
            let more = index + 1 < count;
            let mut bytes = header.to_vec();
            if is_v4 {
                bytes[2..4].copy_from_slice(&((20 + piece.len()) as u16).to_be_bytes());
                bytes[4..6].copy_from_slice(&[0, number]);
                bytes[6..8].copy_from_slice(&((at / 8) | (u16::from(more) << 13)).to_be_bytes());
            } else {
                bytes[4..6].copy_from_slice(&((FRAGMENT_HEADER + piece.len()) as u16).to_be_bytes());
                let offset_field = (at | u16::from(more)).to_be_bytes();
                bytes.extend([bytes[6], 0, offset_field[0], offset_field[1], 0, 0, 0, number]);
                bytes[6] = FRAGMENT.into();
            }
            bytes.extend(piece);
            bytes
        };
        data.chunks(size).enumerate().map(fragment).collect()
    }

    fn packet(family: usize, length: usize) -> Vec<u8> {
        let (from, to) = [("172.19.0.2:5", "192.0.2.1:9"), ("[fdaa::2]:5", "[2001:db8::1]:9")][family];
        let at = |text: &str| text.parse::<SocketAddr>().unwrap();
        datagram(at(from), at(to), &vec![7; length]).unwrap()
    }

    proptest! {
        #[test]
        fn fragments_are_reassembled_in_any_order(
            family in 0usize..2, length in 100usize..9_000, blocks in 2usize..170, order in any::<u64>(),
        ) {
            let packet = packet(family, length);
            let mut reassembler = Reassembler::default();
            let mut pieces = cut(&packet, blocks * 8, 1);
            prop_assume!(pieces.len() > 1);
            for at in 0..pieces.len() {
                let other = (order.rotate_left(at as u32) % pieces.len() as u64) as usize;
                pieces.swap(at, other);
            }
            let (last, first) = pieces.split_last().unwrap();
            for piece in first {
                prop_assert_eq!(add(&mut reassembler, piece, 0), None);
            }
            prop_assert_eq!(add(&mut reassembler, last, 0), Some(packet));
            prop_assert!(reassembler.0.is_empty());
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..100)) {
            let mut bytes = bytes;
            if let [version, ..] = &mut *bytes { *version = if *version & 1 == 0 { 0x45 } else { 0x60 }; }
            if let Some(fragment) = Fragment::parse(CLIENT, &bytes) {
                Reassembler::default().add(fragment, 0);
            }
        }
    }

    #[test]
    fn overlaps_are_discarded_and_incomplete_datagrams_are_limited() {
        let unfragmented = packet(0, 100);
        let mut reassembler = Reassembler::default();
        assert!(Fragment::parse(CLIENT, &unfragmented).is_none());
        let pieces = cut(&packet(0, 4_000), 1_400, 1);
        assert_eq!(add(&mut reassembler, &pieces[0], 0), None);
        assert_eq!(add(&mut reassembler, &pieces[0], 0), None);
        assert!(reassembler.0.is_empty(), "a repeated fragment overlaps");
        for number in 0..40 {
            add(&mut reassembler, &cut(&packet(1, 4_000), 1_400, number)[0], number.into());
        }
        assert_eq!(reassembler.0.len(), MAX_INCOMPLETE);
        add(&mut reassembler, &pieces[0], TIMEOUT_MS + 100);
        assert_eq!(reassembler.0.len(), 1);
    }
}
