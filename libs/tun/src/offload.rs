//! The offloads of a TUN interface: the kernel passes up to 64 KiB of a TCP connection as one packet, and leaves
//! checksums to the reader. Such a packet follows a `virtio_net_hdr`. Machines choose all of these bytes.

mod readdress;

pub use readdress::{ADDRESSED, addresses, readdress};

/// The length of a `virtio_net_hdr`: flags, kind of segmentation, and four numbers of 16 bits.
pub const HEADER: usize = 10;
/// The longest packet, with its header.
pub const MAX_FRAME: usize = HEADER + IPV6_HEADER + u16::MAX as usize;

const NEEDS_CHECKSUM: u8 = 1;
const NO_SEGMENTS: u8 = 0;
const TCP_V4: u8 = 1;
const TCP_V6: u8 = 4;

const IPV4_HEADER: usize = 20;
const IPV6_HEADER: usize = 40;
const TCP_HEADER: usize = 20;
const TCP: u8 = 6;
/// Offsets in the header of TCP.
const SEQUENCE: usize = 4;
const FLAGS: usize = 13;
const CHECKSUM: usize = 16;
const FIN: u8 = 0x01;
const PSH: u8 = 0x08;
const ACK: u8 = 0x10;
const CWR: u8 = 0x80;

/// The ones' complement sum of 16-bit words (RFC 1071), added to `start`.
fn sum(bytes: &[u8], start: u16) -> u16 {
    // Wide words in the host's own byte order give the same sum, and the compiler adds several at once.
    let (words, rest) = bytes.as_chunks::<4>();
    let mut last = [0; 4];
    last[..rest.len()].copy_from_slice(rest);
    let wide = |word: &[u8; 4]| u64::from(u32::from_ne_bytes(*word));
    let mut total = words.iter().map(wide).sum::<u64>() + wide(&last) + u64::from(start.to_be());
    while total > 0xffff {
        total = (total & 0xffff) + (total >> 16);
    }
    u16::from_be(total as u16)
}

fn put(bytes: &mut [u8], at: usize, value: u16) {
    bytes[at..at + 2].copy_from_slice(&value.to_be_bytes());
}

/// Where the TCP header of a packet would begin, if it follows an IP header without options and is no fragment.
fn tcp_offset(packet: &[u8]) -> Option<usize> {
    match packet {
        [0x45, _, _, _, _, _, 0 | 0x40, 0, _, TCP, ..] => Some(IPV4_HEADER),
        [0x60..=0x6f, _, _, _, _, _, TCP, ..] => Some(IPV6_HEADER),
        _ => None,
    }
}

/// Where the parts of a TCP packet begin. Its methods take packets that have at least `payload` bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Layout {
    is_ipv4: bool,
    tcp: usize,
    payload: usize,
}

impl Layout {
    fn of(packet: &[u8], tcp: usize) -> Option<Self> {
        let is_ipv4 = packet.first()? >> 4 == 4;
        let payload = tcp + usize::from(packet.get(tcp + 12)? >> 4) * 4;
        let is_whole = tcp >= if is_ipv4 { IPV4_HEADER } else { IPV6_HEADER } && payload >= tcp + TCP_HEADER;
        (is_whole && payload < packet.len()).then_some(Self { is_ipv4, tcp, payload })
    }

    fn sequence(self, packet: &[u8]) -> u32 {
        packet[self.tcp + SEQUENCE..].first_chunk().copied().map_or(0, u32::from_be_bytes)
    }

    /// The sum of what TCP's checksum includes of the IP header.
    fn pseudo_sum(self, packet: &[u8]) -> u16 {
        let addresses = if self.is_ipv4 { &packet[12..IPV4_HEADER] } else { &packet[8..IPV6_HEADER] };
        sum(addresses, sum(&[0, TCP], (packet.len() - self.tcp) as u16))
    }

    /// Writes the packet's length into its IP header, and begins TCP's checksum as the kernel does for offloads.
    fn seal(self, packet: &mut [u8]) {
        if self.is_ipv4 {
            put(packet, 2, packet.len() as u16);
            put(packet, 10, 0);
            put(packet, 10, !sum(&packet[..self.tcp], 0));
        } else {
            put(packet, 4, (packet.len() - IPV6_HEADER) as u16);
        }
        put(packet, self.tcp + CHECKSUM, self.pseudo_sum(packet));
    }
}

/// Calls `take` with the packets that the kernel would have sent without offloads. Returns `None`, and makes no call, if
/// the header does not fit the packet.
pub fn split(frame: &mut [u8], take: &mut dyn FnMut(&[u8])) -> Option<()> {
    let (header, packet) = frame.split_first_chunk_mut::<HEADER>()?;
    let number = |at: usize| usize::from(u16::from_ne_bytes([header[at], header[at + 1]]));
    let size = number(4);
    let start = number(6);
    let field = number(6) + number(8);
    match header[1] {
        NO_SEGMENTS => {
            if header[0] & NEEDS_CHECKSUM != 0 {
                packet.get(field + 1)?;
                // For UDP, 0 would mean that there is no checksum.
                let checksum = Some(!sum(&packet[start..], 0)).filter(|checksum| *checksum != 0);
                put(packet, field, checksum.unwrap_or(u16::MAX));
            }
            take(packet);
        }
        TCP_V4 | TCP_V6 if size > 0 => segment(Layout::of(packet, start)?, packet, size, take),
        _ => return None,
    }
    Some(())
}

fn segment(layout: Layout, packet: &mut [u8], size: usize, take: &mut dyn FnMut(&[u8])) {
    let headers = packet[..layout.payload].to_vec();
    let length = packet.len();
    let Layout { tcp, payload, .. } = layout;
    for (index, offset) in (0..length - payload).step_by(size).enumerate() {
        // The headers overwrite the end of the previous segment, so the payload is not copied.
        let end = length.min(offset + payload + size);
        let segment = &mut packet[offset..end];
        segment[..payload].copy_from_slice(&headers);
        if layout.is_ipv4 {
            put(segment, 4, u16::from_be_bytes([headers[4], headers[5]]).wrapping_add(index as u16));
        }
        let sequence = layout.sequence(&headers).wrapping_add(offset as u32);
        segment[tcp + SEQUENCE..][..4].copy_from_slice(&sequence.to_be_bytes());
        segment[tcp + FLAGS] &= !(if end < length { FIN | PSH } else { 0 } | if index > 0 { CWR } else { 0 });
        layout.seal(segment);
        put(segment, tcp + CHECKSUM, !sum(&segment[tcp..], 0));
        take(segment);
    }
}

/// A frame with data or an acknowledgement of an open TCP connection, which another interface can take as it is.
#[derive(Debug, Clone, Copy)]
pub struct TcpFrame<'a> {
    frame: &'a [u8],
    /// The number of packets that [`split`] would make of it.
    pub segments: usize,
    /// The length of the longest of these packets.
    pub longest: usize,
}

impl<'a> TcpFrame<'a> {
    /// Returns `None` for any other frame, and if the header does not fit the packet.
    pub fn parse(frame: &'a [u8]) -> Option<Self> {
        let (header, packet) = frame.split_first_chunk::<HEADER>()?;
        let number = |at: usize| usize::from(u16::from_ne_bytes([header[at], header[at + 1]]));
        let start = tcp_offset(packet)?;
        let tcp = packet.get(start..start + TCP_HEADER)?;
        let headers = start + usize::from(tcp[12] >> 4) * 4;
        let payload = packet.len().checked_sub(headers)?;
        let (segments, size) = match (header[1], start, number(4)) {
            (NO_SEGMENTS, ..) => (1, payload),
            (TCP_V4, IPV4_HEADER, size @ 1..) | (TCP_V6, IPV6_HEADER, size @ 1..) if size < payload => {
                (payload.div_ceil(size), size)
            }
            _ => return None,
        };
        // The receiving kernel may write the checksum where the header says, which must not be an address or a port.
        let is_plain = (header[0], number(6), number(8)) == (NEEDS_CHECKSUM, start, CHECKSUM)
            && number(2) <= packet.len()
            && headers >= start + TCP_HEADER
            && tcp[FLAGS] & !PSH == ACK;
        is_plain.then_some(Self { frame, segments, longest: headers + size })
    }

    /// The header and the packet.
    pub fn bytes(self) -> &'a [u8] {
        self.frame
    }

    /// The packet, whose checksum is incomplete.
    pub fn packet(self) -> &'a [u8] {
        &self.frame[HEADER..]
    }
}

/// Consecutive segments of one TCP connection, as one packet.
#[derive(Debug, Default)]
pub struct Joined {
    /// The header and the packet; empty without segments.
    frame: Vec<u8>,
    layout: Layout,
    /// The payload of the first segment. Only the last one may have less.
    size: usize,
}

impl Joined {
    /// Adds a packet if it is plain data of TCP with a right checksum, and is the first one or continues the others.
    pub fn add(&mut self, packet: &[u8]) -> bool {
        let Some(layout) = Self::layout_of_data(packet) else { return false };
        let is_first = self.frame.is_empty();
        if !(is_first || self.continues_with(packet, layout))
            || sum(&packet[layout.tcp..], layout.pseudo_sum(packet)) != u16::MAX
        {
            return false;
        }
        if is_first {
            (self.layout, self.size) = (layout, packet.len() - layout.payload);
            self.frame.extend_from_slice(&[0; HEADER]);
            self.frame.extend_from_slice(packet);
        } else {
            self.frame[HEADER + layout.tcp + FLAGS] = packet[layout.tcp + FLAGS];
            self.frame.extend_from_slice(&packet[layout.payload..]);
        }
        true
    }

    fn layout_of_data(packet: &[u8]) -> Option<Layout> {
        let (tcp, length) = match *packet {
            // No options, and no fragment.
            [0x45, _, high, low, _, _, 0 | 0x40, 0, _, TCP, ..] => {
                (IPV4_HEADER, u16::from_be_bytes([high, low]).into())
            }
            [0x60..=0x6f, _, _, _, high, low, TCP, ..] => {
                (IPV6_HEADER, IPV6_HEADER + usize::from(u16::from_be_bytes([high, low])))
            }
            _ => return None,
        };
        Layout::of(packet, tcp).filter(|_| length == packet.len() && packet[tcp + FLAGS] & !PSH == ACK)
    }

    fn continues_with(&self, packet: &[u8], layout: Layout) -> bool {
        let joined = &self.frame[HEADER..];
        let Layout { tcp, payload, is_ipv4 } = self.layout;
        if layout != self.layout {
            return false;
        }
        let length = joined.len() - payload;
        let more = packet.len() - payload;
        // All fields but lengths, checksums, IPv4's id, and TCP's sequence number and flags.
        let ip = if is_ipv4 { [0..2, 6..10, 12..tcp] } else { [0..4, 6..8, 8..tcp] };
        let equal =
            ip.into_iter().chain([tcp..tcp + 4, tcp + 8..tcp + 13, tcp + 14..tcp + 16, tcp + 18..payload]);
        more <= self.size
            && length.is_multiple_of(self.size)
            && joined.len() + more <= usize::from(u16::MAX)
            && joined[tcp + FLAGS] == ACK
            && layout.sequence(packet) == layout.sequence(joined).wrapping_add(length as u32)
            && { equal }.all(|range| joined[range.clone()] == packet[range])
    }

    /// Calls `write` with the header and the packet, if there is one, and begins anew.
    pub fn finish(&mut self, write: impl FnOnce(&[u8])) {
        let Some((header, packet)) = self.frame.split_first_chunk_mut::<HEADER>() else { return };
        let Layout { is_ipv4, tcp, payload } = self.layout;
        if packet.len() > payload + self.size {
            self.layout.seal(packet);
            header[..2].copy_from_slice(&[NEEDS_CHECKSUM, if is_ipv4 { TCP_V4 } else { TCP_V6 }]);
            let numbers = [payload, self.size, tcp, CHECKSUM].map(|number| (number as u16).to_ne_bytes());
            header[2..].copy_from_slice(numbers.as_flattened());
        }
        write(&self.frame);
        self.frame.clear();
    }
}

#[cfg(test)]
mod tests;
