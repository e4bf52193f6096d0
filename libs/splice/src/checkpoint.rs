//! What a paused splice of two sockets has to remember. All else is in the sockets, which another process can take.

/// The state of a splice. The default is that of a new one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Checkpoint {
    pub client: EndState,
    pub server: EndState,
}

/// The state of one connection, and of the bytes that come from it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EndState {
    /// The bytes that were read from this connection, and not yet written to the other one.
    pub unwritten: Vec<u8>,
    /// Whether the end of its stream was passed on.
    pub is_closed: bool,
    /// Whether its peer has closed its direction, and no longer has the connection.
    pub is_gone: bool,
}

/// How a splice that can be paused has ended without a failure.
#[derive(Debug, PartialEq, Eq)]
pub enum Spliced {
    Complete,
    Paused(Checkpoint),
}
