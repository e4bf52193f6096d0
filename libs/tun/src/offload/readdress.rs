//! Gives a TCP packet other addresses and ports, without reading its payload.

use std::net::{IpAddr, SocketAddr};
use std::ops::Range;

use super::{CHECKSUM, HEADER, IPV6_HEADER, NEEDS_CHECKSUM, TCP_HEADER, put, sum, tcp_offset};

/// The first bytes of a frame, beyond which [`readdress`] neither reads nor writes.
pub const ADDRESSED: usize = HEADER + IPV6_HEADER + TCP_HEADER;

const IPV4_CHECKSUM: usize = 10;

/// Where the TCP header of a packet begins. `None` for another protocol, and with options or extension headers of IP.
fn find_tcp(packet: &[u8]) -> Option<usize> {
    tcp_offset(packet).filter(|tcp| packet.len() >= tcp + TCP_HEADER)
}

/// The place of both addresses, which end an IP header without options.
fn address_range(tcp: usize) -> Range<usize> {
    if tcp == IPV6_HEADER { 8..tcp } else { 12..tcp }
}

/// The source and the destination of a frame with a TCP packet.
pub fn addresses(frame: &[u8]) -> Option<(SocketAddr, SocketAddr)> {
    let packet = frame.get(HEADER..)?;
    let tcp = find_tcp(packet)?;
    let both = &packet[address_range(tcp)];
    let (from, to) = both.split_at(both.len() / 2);

    let address = |ip: &[u8], port: usize| {
        let v4 = <[u8; 4]>::try_from(ip).map(IpAddr::from);
        let ip = v4.or_else(|_| <[u8; 16]>::try_from(ip).map(IpAddr::from)).ok()?;
        Some(SocketAddr::new(ip, word(packet, port)))
    };
    Some((address(from, tcp)?, address(to, tcp + 2)?))
}

/// Replaces the source and the destination of a frame, and updates its checksums (RFC 1624).
///
/// Returns `None`, and changes nothing, if the packet is not TCP, has another family, or has IP options. These could
/// name further addresses.
pub fn readdress(frame: &mut [u8], from: SocketAddr, to: SocketAddr) -> Option<()> {
    let (header, packet) = frame.split_first_chunk_mut::<HEADER>()?;
    let tcp = find_tcp(packet)?;
    let ips = &mut packet[address_range(tcp)];
    let ip_change = match (from.ip(), to.ip()) {
        (IpAddr::V4(from), IpAddr::V4(to)) => replace(ips, [from.octets(), to.octets()].as_flattened())?,
        (IpAddr::V6(from), IpAddr::V6(to)) => replace(ips, [from.octets(), to.octets()].as_flattened())?,
        _ => return None,
    };
    let ports = [from.port(), to.port()].map(u16::to_be_bytes);
    let port_change = replace(&mut packet[tcp..tcp + 4], ports.as_flattened())?;

    if from.is_ipv4() {
        put(packet, IPV4_CHECKSUM, !add(!word(packet, IPV4_CHECKSUM), ip_change));
    }
    let before = word(packet, tcp + CHECKSUM);
    let after = if header[0] & NEEDS_CHECKSUM == 0 {
        !add(add(!before, ip_change), port_change)
    } else {
        // An incomplete checksum is the sum of the pseudo-header, which has no ports.
        add(before, ip_change)
    };
    put(packet, tcp + CHECKSUM, after);
    Some(())
}

/// Returns what the change adds to a sum; `None` if the lengths differ.
fn replace(old: &mut [u8], new: &[u8]) -> Option<u16> {
    if old.len() != new.len() {
        return None;
    }
    let change = sum(new, !sum(old, 0));
    old.copy_from_slice(new);
    Some(change)
}

fn add(first: u16, second: u16) -> u16 {
    sum(&first.to_be_bytes(), second)
}

fn word(bytes: &[u8], at: usize) -> u16 {
    u16::from_be_bytes([bytes[at], bytes[at + 1]])
}
