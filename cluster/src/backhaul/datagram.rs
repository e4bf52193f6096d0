//! The format of QUIC datagrams: one byte for the kind, then the content.

use bytes::{BufMut, Bytes, BytesMut};

use super::halves::Half;

/// The length of the header before a message, in bytes.
pub(super) const HEADER_LENGTH: usize = 1;
/// The length of the header before half of a message, in bytes.
pub(super) const HALF_HEADER_LENGTH: usize = HEADER_LENGTH + 4;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Datagram {
    Gossip(Bytes),
    CompressedGossip(Bytes),
    /// A probe. The peer answers with a [`Datagram::Pong`] of the same number.
    Ping(u64),
    Pong(u64),
    Udp(Bytes),
    UdpHalf(Half),
}

impl Datagram {
    pub(super) fn encode(&self) -> Bytes {
        let (kind, number) = match self {
            Self::Gossip(message) => return with_kind(0, message),
            Self::CompressedGossip(message) => return with_kind(6, message),
            Self::Udp(message) => return with_kind(3, message),
            Self::UdpHalf(Half { number, is_second, content }) => {
                let mut bytes = BytesMut::with_capacity(HALF_HEADER_LENGTH + content.len());
                bytes.put_u8(if *is_second { 5 } else { 4 });
                bytes.put_u32(*number);
                bytes.put_slice(content);
                return bytes.freeze();
            }
            Self::Ping(number) => (1, number),
            Self::Pong(number) => (2, number),
        };
        let mut bytes = BytesMut::with_capacity(HEADER_LENGTH + 8);
        bytes.put_u8(kind);
        bytes.put_u64(*number);
        bytes.freeze()
    }

    /// Decodes a datagram; `None` if this version does not know its format.
    pub(super) fn decode(mut bytes: Bytes) -> Option<Self> {
        let kind = *bytes.first()?;
        let mut content = bytes.split_off(HEADER_LENGTH);
        let number = || Some(u64::from_be_bytes(<[u8; 8]>::try_from(&content[..]).ok()?));
        match kind {
            0 => Some(Self::Gossip(content)),
            1 => number().map(Self::Ping),
            2 => number().map(Self::Pong),
            3 => Some(Self::Udp(content)),
            4 | 5 => {
                let number = u32::from_be_bytes(*content.first_chunk()?);
                let content = content.split_off(HALF_HEADER_LENGTH - HEADER_LENGTH);
                Some(Self::UdpHalf(Half { number, is_second: kind == 5, content }))
            }
            6 => Some(Self::CompressedGossip(content)),
            _ => None,
        }
    }
}

fn with_kind(kind: u8, message: &[u8]) -> Bytes {
    let mut bytes = BytesMut::with_capacity(HEADER_LENGTH + message.len());
    bytes.put_u8(kind);
    bytes.put_slice(message);
    bytes.freeze()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn every_datagram_round_trips() {
        let message = Bytes::from_static(b"hello");
        for datagram in [
            Datagram::Gossip(message.clone()),
            Datagram::CompressedGossip(message.clone()),
            Datagram::Ping(7),
            Datagram::Pong(u64::MAX),
            Datagram::Udp(message.clone()),
            Datagram::UdpHalf(Half { number: 7, is_second: false, content: message.clone() }),
            Datagram::UdpHalf(Half { number: u32::MAX, is_second: true, content: message }),
        ] {
            assert_eq!(Datagram::decode(datagram.encode()), Some(datagram));
        }
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_bytes_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..40)) {
            if let Some(datagram) = Datagram::decode(Bytes::from(bytes.clone())) {
                prop_assert_eq!(&datagram.encode()[..], &bytes[..]);
            }
        }
    }
}
