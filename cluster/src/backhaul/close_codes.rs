//! The codes with which connections are closed.

use quinn::VarInt;

/// The node is shutting down.
pub(super) const SHUTDOWN: VarInt = VarInt::from_u32(0);
/// A newer connection with the same node replaced this connection.
pub(super) const REPLACED: VarInt = VarInt::from_u32(1);
/// The peer is not a member or not the expected one, or supports no protocol version of this node.
pub(super) const NOT_A_MEMBER: VarInt = VarInt::from_u32(2);
pub(super) const REMOVED: VarInt = VarInt::from_u32(3);
/// The connection of a joining node is no longer needed, or the node broke the join protocol.
pub(crate) const JOIN_ENDED: VarInt = VarInt::from_u32(4);
/// The peer presented this node's own identity. The close reason is this process's id and, since 0.4.0, a byte that
/// is 1 if the process serves.
pub(super) const OWN_IDENTITY: VarInt = VarInt::from_u32(5);
/// The peer did not answer in time.
pub(super) const PEER_TIMED_OUT: VarInt = VarInt::from_u32(6);
