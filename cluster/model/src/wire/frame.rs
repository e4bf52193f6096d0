//! The frames of a stream, and their encoding.

use bytes::{Buf, Bytes, BytesMut};

use super::head::{RequestHead, ResponseHead};
use super::open::Open;
use super::request::{Admitted, Refused, Reset};
use crate::codec;
use crate::codec::CodecError;

/// The ALPN protocol of node-to-node connections. The number is the version of the frame format.
pub const ALPN: &[u8] = b"skein/1";
/// As [`ALPN`], and both nodes keep to the [credits](Open::Credits) of streams.
pub const CREDITS_ALPN: &[u8] = b"skein/1+credits";
/// As [`CREDITS_ALPN`], and both nodes read compressed gossip.
pub const ZSTD_ALPN: &[u8] = b"skein/1+credits+zstd";
/// The maximum payload of a frame, in bytes. A longer frame ends the stream with an error.
pub const MAX_FRAME: usize = 16 << 20;
/// The maximum payload of a `Data` frame that this build sends, in bytes.
pub const MAX_DATA: usize = 64 << 10;
/// `Data` payloads up to this length, in bytes, are copied into the buffer of the neighbouring frames, so
/// that one write sends all of them.
pub const MAX_COPIED: usize = 4 << 10;
/// Length of the frame header (kind and payload length), in bytes.
pub const FRAME_HEADER: usize = 5;

/// One frame of a backhaul stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame {
    /// The first frame of a stream.
    Open(Open),
    RequestHead(RequestHead),
    /// From format level 3 on, heads of interim responses may precede that of the final one.
    ResponseHead(ResponseHead),
    /// Bytes of a body.
    Data(Bytes),
    /// The end of a complete message, with its trailers.
    Trailers(Vec<(String, Bytes)>),
    /// The end of an aborted message.
    Reset(Reset),
    /// The rest of the stream is raw bytes.
    Upgraded,
    Admitted(Admitted),
    Refused(Refused),
    /// The answer to a [`Query`](super::Query): the encoded answer, or an error text.
    Answer(Result<Bytes, String>),
    /// The Machine responded with `100 Continue`. Sent only if the request head has `Expect: 100-continue`:
    /// versions without this frame do not forward that header.
    Continue,
}

impl Frame {
    fn kind(&self) -> u8 {
        match self {
            Self::Open(_) => 0,
            Self::RequestHead(_) => 1,
            Self::ResponseHead(_) => 2,
            Self::Data(_) => 3,
            Self::Trailers(_) => 4,
            Self::Reset(_) => 5,
            Self::Upgraded => 6,
            Self::Admitted(_) => 7,
            Self::Refused(_) => 8,
            Self::Answer(_) => 9,
            Self::Continue => 10,
        }
    }

    /// Appends the frame to `bytes`. `Data` longer than [`MAX_COPIED`] is not copied: only its header is
    /// appended, and the payload is returned, to be sent next.
    pub fn encode(self, bytes: &mut Vec<u8>) -> Option<Bytes> {
        bytes.push(self.kind());
        bytes.extend_from_slice(&[0; FRAME_HEADER - 1]);
        let begin = bytes.len();
        let mut separate = None;
        match self {
            Self::Open(open) => codec::encode_to(&open, bytes),
            Self::RequestHead(head) => head.encode(bytes),
            Self::ResponseHead(head) => head.encode(bytes),
            Self::Data(data) if data.len() > MAX_COPIED => separate = Some(data),
            Self::Data(data) => bytes.extend_from_slice(&data),
            Self::Trailers(trailers) => codec::encode_to(&trailers, bytes),
            Self::Reset(reset) => codec::encode_to(&reset, bytes),
            Self::Upgraded | Self::Continue => {}
            Self::Admitted(admitted) => codec::encode_to(&admitted, bytes),
            Self::Refused(refused) => codec::encode_to(&refused, bytes),
            Self::Answer(answer) => codec::encode_to(&answer, bytes),
        }
        let length = bytes.len() - begin + separate.as_ref().map_or(0, Bytes::len);
        bytes[begin + 1 - FRAME_HEADER..begin].copy_from_slice(&(length as u32).to_be_bytes());
        separate
    }

    /// Removes the next complete frame from `buffer`. Returns `None` if more bytes are needed.
    ///
    /// # Errors
    /// [`FrameError`]. The buffer must not be used after an error.
    pub fn decode(buffer: &mut BytesMut) -> Result<Option<Self>, FrameError> {
        let Some(header) = buffer.first_chunk::<FRAME_HEADER>() else { return Ok(None) };
        let [kind, length @ ..] = *header;
        let length = u32::from_be_bytes(length) as usize;
        if length > MAX_FRAME {
            return Err(FrameError::TooLong(length));
        }
        if buffer.len() < FRAME_HEADER + length {
            return Ok(None);
        }
        buffer.advance(FRAME_HEADER);
        // These frames keep references into the payload, so the buffer is split instead of copied.
        if (1..=3).contains(&kind) {
            let payload = buffer.split_to(length).freeze();
            return Ok(Some(match kind {
                1 => Self::RequestHead(RequestHead::decode(payload)?),
                2 => Self::ResponseHead(ResponseHead::decode(payload)?),
                _ => Self::Data(payload),
            }));
        }
        let payload = &buffer[..length];
        let frame = match kind {
            0 => Self::Open(codec::decode(payload)?),
            4 => Self::Trailers(codec::decode(payload)?),
            5 => Self::Reset(codec::decode(payload)?),
            6 => Self::Upgraded,
            7 => Self::Admitted(codec::decode(payload)?),
            8 => Self::Refused(codec::decode(payload)?),
            9 => Self::Answer(codec::decode(payload)?),
            10 => Self::Continue,
            other => return Err(FrameError::Kind(other)),
        };
        buffer.advance(length);
        Ok(Some(frame))
    }
}

/// Why bytes could not be decoded as a frame. The peer caused the error, and its stream is reset.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// This build does not know the frame kind.
    #[error("frame kind {0} is not known here")]
    Kind(u8),
    /// The frame is longer than [`MAX_FRAME`].
    #[error("a frame of {0} bytes is more than {MAX_FRAME}")]
    TooLong(usize),
    /// The payload does not match the frame kind.
    #[error("malformed frame")]
    Payload(#[from] CodecError),
}

type Trailers = Vec<(String, Bytes)>;
type Answer = Result<Bytes, String>;

crate::formats! {
    Trailers: "trailers",
    Answer: "answer",
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use http::{HeaderMap, Method};
    use proptest::prelude::*;

    use super::*;
    use crate::code::ErrorCode;
    use crate::id::{AppId, MachineId, NodeNumber};
    use crate::policy::Transport;
    use crate::wire::invalidation::Invalidation;
    use crate::wire::open::{OpenTerminal, Outbound, RelayedQuery};
    use crate::wire::query::Query;
    use crate::wire::request::{Preamble, Protocol, RefuseReason, Target};
    use crate::wire::{Route, SessionKey};

    fn bytes_of(frame: Frame) -> BytesMut {
        let mut bytes = Vec::new();
        let separate = frame.encode(&mut bytes);
        bytes.extend(separate.into_iter().flatten());
        BytesMut::from(&bytes[..])
    }

    fn frames() -> Vec<Frame> {
        let preamble = Preamble {
            app: AppId(ulid::Ulid(9)),
            port: 443,
            protocol: Protocol::Http,
            target: Target::Machine(MachineId::from_bits(5)),
            deadline_ms: 60_000,
            relay_to: None,
            hops: 0,
            edge: NodeNumber(1),
            edge_region: "iad".parse().unwrap(),
            client: "203.0.113.9:5000".parse().unwrap(),
            public: "[2001:db8::1]:443".parse().unwrap(),
            request_id: "01JNRQ9VVKJ7HZFMJWJB3M3RYN-iad".into(),
            traceparent: None,
        };
        let route = Route { host: "a".into(), path: (*b"/\xff").into(), session: Some(SessionKey([7; 32])) };
        let trailers = vec![("a".to_owned(), Bytes::from_static(b"\xff"))];
        let mut headers = HeaderMap::new();
        headers.append("b", http::HeaderValue::from_bytes(b"\xff").unwrap());
        headers.append("host", http::HeaderValue::from_bytes(&[b'x'; 300]).unwrap());
        headers.append("a", http::HeaderValue::from_static("1"));
        headers.append("a", http::HeaderValue::from_static("2"));
        vec![
            Frame::Open(Open::Request(Box::new(preamble))),
            Frame::Open(Open::Query(Query::Ping)),
            Frame::Open(Open::Query(Query::Demand {
                app: AppId(ulid::Ulid(9)),
                port: 80,
                region: "iad".parse().unwrap(),
                waiting: 7,
                in_flight: 20,
            })),
            Frame::Open(Open::Query(Query::Start(MachineId::from_bits(5)))),
            Frame::Open(Open::Query(Query::InvalidateReplays(vec![
                Invalidation { app: AppId(ulid::Ulid(5)), routes: None },
                Invalidation { app: AppId(ulid::Ulid(6)), routes: Some(vec![Arc::new(route)]) },
            ]))),
            Frame::Open(Open::Query(Query::StopIdle { machine: MachineId::from_bits(5), suspend: true })),
            Frame::Open(Open::Query(Query::Challenge("*.example.org".parse().unwrap()))),
            Frame::Open(Open::Query(Query::ListenAddress)),
            Frame::Open(Open::Query(Query::Level)),
            Frame::Open(Open::Query(Query::EgressOffer)),
            Frame::Open(Open::Query(Query::Activity)),
            Frame::Open(Open::Outbound(Outbound {
                machine: MachineId::from_bits(5),
                transport: Transport::Udp,
                to: "[2001:db8::1]:443".parse().unwrap(),
            })),
            Frame::Open(Open::Terminal(Box::new(OpenTerminal {
                machine: MachineId::from_bits(5),
                command: vec!["ls".into(), "-l".into()],
                by_operator: true,
            }))),
            Frame::Open(Open::Relayed(Box::new(RelayedQuery {
                from: NodeNumber(1),
                to: NodeNumber(2),
                deadline_ms: 2_000,
                query: Query::Explain("01JNRQ9VVKJ7HZFMJWJB3M3RYN-iad".into()),
            }))),
            Frame::RequestHead(RequestHead {
                method: Method::GET,
                target: "/a?b=c".parse().unwrap(),
                headers: headers.clone(),
            }),
            Frame::ResponseHead(ResponseHead { status: 200, headers, load: 3, is_head_only: true }),
            Frame::Data(Bytes::from_static(b"hello")),
            Frame::Data(Bytes::from(vec![7; MAX_COPIED + 1])),
            Frame::Trailers(trailers),
            Frame::Reset(Reset { code: ErrorCode::PU02, reached_app: true }),
            Frame::Upgraded,
            Frame::Admitted(Admitted { machine: MachineId::from_bits(5), load: 1 }),
            Frame::Refused(Refused { reason: RefuseReason::Connect(ErrorCode::PC01), age_ms: 0, load: 0 }),
            Frame::Answer(Err("no".into())),
        ]
    }

    #[test]
    fn frames_round_trip_when_decoded_byte_by_byte() {
        for frame in frames() {
            let encoded = bytes_of(frame.clone());
            let mut buffer = BytesMut::new();
            for byte in &encoded[..encoded.len() - 1] {
                buffer.extend_from_slice(&[*byte]);
                assert_eq!(Frame::decode(&mut buffer), Ok(None));
            }
            buffer.extend_from_slice(&encoded[encoded.len() - 1..]);
            assert_eq!(Frame::decode(&mut buffer), Ok(Some(frame)));
            assert!(buffer.is_empty());
        }
    }

    #[test]
    fn oversized_frame_is_rejected_from_its_header() {
        let mut buffer = BytesMut::from(&[3, 0xff, 0xff, 0xff, 0xff][..]);
        assert_eq!(Frame::decode(&mut buffer), Err(FrameError::TooLong(0xffff_ffff)));
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_bytes_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
            let mut buffer = BytesMut::from(&bytes[..]);
            while let Ok(Some(frame)) = Frame::decode(&mut buffer) {
                let mut encoded = bytes_of(frame.clone());
                prop_assert_eq!(Frame::decode(&mut encoded), Ok(Some(frame)));
            }
        }
    }
}
