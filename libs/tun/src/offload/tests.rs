//! smoltcp writes the packets that are expected.

use std::net::{IpAddr, SocketAddr};

use proptest::prelude::*;
use smoltcp::phy::ChecksumCapabilities;
use smoltcp::wire::{IpProtocol, IpRepr, Ipv4Packet, TcpControl, TcpPacket, TcpRepr, TcpSeqNumber};

use super::*;

fn packet(is_ipv4: bool, port: u16, sequence: i32, control: TcpControl, payload: &[u8]) -> Vec<u8> {
    let addresses = if is_ipv4 { ["192.0.2.1", "192.0.2.2"] } else { ["fdaa::1", "fdaa::2"] };
    let [from, to] = addresses.map(|address| address.parse::<IpAddr>().unwrap().into());
    let tcp = TcpRepr {
        src_port: port,
        dst_port: 80,
        control,
        seq_number: TcpSeqNumber(sequence),
        ack_number: Some(TcpSeqNumber(7)),
        window_len: 1_000,
        window_scale: None,
        max_seg_size: None,
        sack_permitted: false,
        sack_ranges: [None; 3],
        timestamp: None,
        payload,
    };
    let ip = IpRepr::new(from, to, IpProtocol::Tcp, tcp.buffer_len(), 64);
    let checks = ChecksumCapabilities::default();
    let mut bytes = vec![0; ip.buffer_len()];
    ip.emit(&mut bytes[..], &checks);
    tcp.emit(&mut TcpPacket::new_unchecked(&mut bytes[ip.header_len()..]), &from, &to, &checks);
    bytes
}

fn split_all(mut frame: Vec<u8>) -> Vec<Vec<u8>> {
    let mut packets = Vec::new();
    let result = split(&mut frame, &mut |packet| packets.push(packet.to_vec()));
    assert_eq!(result.is_none(), packets.is_empty());
    packets
}

proptest! {
    #[test]
    fn joined_segments_split_into_the_same_ones(is_ipv4: bool, first: i32, size in 1..1_400usize, data in prop::collection::vec(any::<u8>(), 1..4_000)) {
        let data = &data[..data.len().min(20 * size)];
        let segments: Vec<_> = data.chunks(size).enumerate().map(|(index, chunk)| {
            let control = if (index + 1) * size >= data.len() { TcpControl::Psh } else { TcpControl::None };
            packet(is_ipv4, 1, first.wrapping_add((index * size) as i32), control, chunk)
        }).collect();
        let mut joined = Joined::default();
        let mut frame = Vec::new();
        prop_assert!(segments.iter().all(|segment| joined.add(segment)));
        joined.finish(|bytes| frame = bytes.to_vec());
        let packets = split_all(frame);
        prop_assert_eq!(packets.len(), segments.len());
        // The ids of IPv4 count up, which changes the checksum of its header.
        let from = if is_ipv4 { 12 } else { 0 };
        for (packet, segment) in packets.iter().zip(&segments) {
            prop_assert_eq!((&packet[..4], &packet[from..]), (&segment[..4], &segment[from..]));
            prop_assert!(!is_ipv4 || smoltcp::wire::Ipv4Packet::new_unchecked(packet).verify_checksum());
        }
    }

    #[test]
    fn any_header_is_split_or_refused(kind in 0..6u8, numbers: [u8; 3], rest in prop::collection::vec(any::<u8>(), 0..200)) {
        let header = [1, kind, 0, 0, numbers[0], 0, numbers[1], 0, numbers[2], 0];
        prop_assert!(split_all([&header, &rest[..]].concat()).iter().all(|packet| packet.len() <= rest.len()));
    }
}

#[test]
fn only_the_next_intact_segment_of_the_same_connection_is_joined() {
    let data = |port, sequence, control, length| packet(false, port, sequence, control, &vec![1; length]);
    let mut joined = Joined::default();
    assert!(joined.add(&data(1, 0, TcpControl::None, 100)));
    let mut damaged = data(1, 100, TcpControl::None, 100);
    damaged[90] ^= 1;
    let others = [
        damaged,
        data(2, 100, TcpControl::None, 100),
        data(1, 200, TcpControl::None, 100),
        data(1, 100, TcpControl::None, 101),
        data(1, 100, TcpControl::None, 0),
        data(1, 100, TcpControl::Fin, 100),
        packet(true, 1, 100, TcpControl::None, &[1; 100]),
    ];
    for (index, other) in others.iter().enumerate() {
        assert!(!joined.add(other), "{index}");
    }
    assert!(joined.add(&data(1, 100, TcpControl::None, 99)));
    assert!(!joined.add(&data(1, 199, TcpControl::None, 1)), "only the last one may be short");
}

#[test]
fn checksum_of_a_single_packet_is_completed() {
    let whole = packet(false, 1, 0, TcpControl::Psh, b"odd");
    let mut begun = whole.clone();
    Layout::of(&whole, IPV6_HEADER).unwrap().seal(&mut begun);
    assert_ne!(begun, whole);
    let numbers = [0, 0, IPV6_HEADER as u16, CHECKSUM as u16].map(u16::to_ne_bytes);
    assert_eq!(split_all([&[NEEDS_CHECKSUM, NO_SEGMENTS], numbers.as_flattened(), &begun].concat()), [whole]);
}

fn frame(kind: u8, size: u16, packet: &[u8]) -> Vec<u8> {
    let numbers = [60, size, IPV6_HEADER as u16, CHECKSUM as u16].map(u16::to_ne_bytes);
    [&[NEEDS_CHECKSUM, kind], numbers.as_flattened(), packet].concat()
}

#[test]
fn whole_frame_knows_the_packets_that_it_stands_for() {
    for (kind, length) in [(NO_SEGMENTS, 0), (NO_SEGMENTS, 2_000), (TCP_V6, 3_000), (TCP_V6, 3_001)] {
        let frame = frame(kind, 1_000, &packet(false, 1, 0, TcpControl::Psh, &vec![1; length]));
        let TcpFrame { segments, longest, .. } = TcpFrame::parse(&frame).unwrap();
        let packets = split_all(frame);
        assert_eq!((segments, longest), (packets.len(), packets[0].len()));
    }
}

#[test]
fn only_plain_frames_of_open_connections_stay_whole() {
    let data = |is_ipv4, control| packet(is_ipv4, 1, 0, control, &[1; 300]);
    let plain = frame(TCP_V6, 100, &data(false, TcpControl::None));
    assert!(TcpFrame::parse(&plain).is_some());
    for control in [TcpControl::Syn, TcpControl::Fin, TcpControl::Rst] {
        assert!(TcpFrame::parse(&frame(TCP_V6, 100, &data(false, control))).is_none(), "{control:?}");
    }
    assert!(TcpFrame::parse(&frame(TCP_V4, 100, &data(false, TcpControl::None))).is_none());
    assert!(TcpFrame::parse(&frame(TCP_V4, 100, &data(true, TcpControl::None))).is_none());
    assert!(TcpFrame::parse(&frame(TCP_V6, 0, &data(false, TcpControl::None))).is_none());
    // The header's flags, kind, length and two offsets; the protocol; the length of TCP's header.
    for at in [0, 1, 3, 6, 8, HEADER + 6, HEADER + IPV6_HEADER + 12] {
        let mut changed = plain.clone();
        changed[at] = 8;
        assert!(TcpFrame::parse(&changed).is_none(), "{at}");
    }
    assert!((0..HEADER + 60).all(|length| TcpFrame::parse(&plain[..length]).is_none()));
}

/// A frame of two segments as the kernel passes it, with an incomplete checksum.
fn large_frame(is_ipv4: bool, data: &[u8]) -> Vec<u8> {
    let mut joined = Joined::default();
    assert!(joined.add(&packet(is_ipv4, 1, 0, TcpControl::None, data)));
    assert!(joined.add(&packet(is_ipv4, 1, data.len() as i32, TcpControl::Psh, data)));
    let mut frame = Vec::new();
    joined.finish(|bytes| frame = bytes.to_vec());
    frame
}

#[test]
fn large_frames_of_both_families_stay_whole() {
    for (is_ipv4, longest) in [(true, 140), (false, 160)] {
        let frame = large_frame(is_ipv4, &[1; 100]);
        let frame = TcpFrame::parse(&frame).unwrap();
        assert_eq!((frame.segments, frame.longest), (2, longest));
    }
}

proptest! {
    #[test]
    fn readdressed_frame_has_the_new_addresses_and_right_checksums(
        is_ipv4: bool, is_offloaded: bool, ips: [u128; 2], ports: [u16; 2], data in prop::collection::vec(any::<u8>(), 1..100),
    ) {
        let ip = |bits: u128| if is_ipv4 { IpAddr::V4((bits as u32).into()) } else { IpAddr::V6(bits.into()) };
        let [from, to] = [0, 1].map(|end| SocketAddr::new(ip(ips[end]), ports[end]));
        let single = [&[0; HEADER], &packet(is_ipv4, 1, 0, TcpControl::Psh, &data)[..]].concat();
        let mut frame = if is_offloaded { large_frame(is_ipv4, &data) } else { single };

        let start = ADDRESSED.min(frame.len());
        readdress(&mut frame[..start], from, to).unwrap();

        prop_assert_eq!(addresses(&frame), Some((from, to)));
        // The kernel completes the checksum that the frame has, which `split` does only for single packets.
        frame[1] = NO_SEGMENTS;
        let packet = split_all(frame).remove(0);
        let tcp = TcpPacket::new_checked(&packet[if is_ipv4 { IPV4_HEADER } else { IPV6_HEADER }..]).unwrap();
        prop_assert!(tcp.verify_checksum(&from.ip().into(), &to.ip().into()));
        prop_assert!(tcp.payload().starts_with(&data));
        prop_assert!(!is_ipv4 || Ipv4Packet::new_checked(&packet).unwrap().verify_checksum());
    }
}

#[test]
fn packet_with_options_or_of_another_kind_is_not_readdressed() {
    let [v4, v6]: [SocketAddr; 2] = ["10.0.0.1:1", "[fd00::1]:1"].map(|address| address.parse().unwrap());
    let plain = large_frame(true, &[1; 100]);
    assert_eq!(readdress(&mut plain.clone(), v6, v6), None);
    assert!((0..HEADER + 40).all(|length| readdress(&mut plain.clone()[..length], v4, v4).is_none()));
    // Options; a fragment; UDP.
    for (at, value) in [(0, 0x46), (6, 0x20), (9, 17)] {
        let mut changed = plain.clone();
        changed[HEADER + at] = value;
        assert_eq!(readdress(&mut changed, v4, v4), None, "{at}");
    }
}
