//! The protocol of a session in a Machine: a shell, a command or the copy of a file, over one stream of [`Frame`]s.
//!
//! A client opens the stream of a terminal, with the words of [`Request::to_words`] as its command. The Machine's node
//! answers with [`GREETING`]. An earlier version takes the words for a command that does not exist, so its answer lacks
//! the greeting.

mod frame;
mod request;

pub use self::frame::{Frame, MAX_CONTENT};
pub use self::request::{Action, GREETING, Request};
