//! Continues one TCP connection in another, so that the two ends see what they would see on a direct connection.
//!
//! | one end | the other end sees |
//! |---|---|
//! | closes its direction | all bytes, then the end of the stream. It can go on sending |
//! | resets the connection, or is lost | the bytes that were received before, then a reset |
//!
//! If a splice is cancelled, or its process is killed, each end that has not got all bytes sees a reset.

mod checkpoint;
mod direction;
mod framed;
mod read_buffer;
mod splice;
mod stream;

pub use checkpoint::{Checkpoint, EndState, Spliced};
pub use direction::Progress;
pub use framed::Framed;
pub use read_buffer::ReadBuffer;
pub use splice::{Side, splice, splice_until, splice_with};
pub use stream::{Opaque, Stream};
