//! Frames of the backhaul, the connections between nodes.
//!
//! A stream begins with one [`Frame::Open`]. For a request or connection, that frame carries a [`Preamble`],
//! and these frames follow: `RequestHead` (HTTP only), any number of `Data`, then `Trailers` or `Reset`. The
//! worker, which is the node that runs the Machine, responds with `Admitted` or `Refused`, followed by the
//! response in the same form. After `Upgraded`, the rest of the stream is raw bytes. `Trailers`, which may be
//! empty, completes a message: a stream that ends without `Trailers` was truncated.
//!
//! A frame is encoded as one byte for the kind, four bytes for the length (big endian) and the payload.

mod compact_ids;
mod frame;
mod head;
mod invalidation;
mod join;
mod open;
mod query;
mod request;

pub use frame::{
    ALPN, CREDITS_ALPN, FRAME_HEADER, Frame, FrameError, MAX_COPIED, MAX_DATA, MAX_FRAME, ZSTD_ALPN,
};
pub use head::{RequestHead, ResponseHead};
pub use invalidation::{Invalidation, Route, SessionKey};
pub use join::{JOIN_ALPNS, JoinRefusal, JoinReply, JoinRequest};
pub use open::{Open, OpenTerminal, Outbound, OutboundDatagrams, RelayedQuery, TerminalRefusal};
pub use query::{ApiAnswer, ApiCall, ClusterKeys, EgressOffer, FreeSlot, NodeVersions, Query, RelayPolicy};
pub use request::{Admitted, Preamble, Protocol, RefuseReason, Refused, Reset, Target};
