//! Sessions in a Machine: shells, commands and copies of files, each over one stream of [`Frame`]s.
//!
//! A client opens the stream of a terminal, with the words of [`Request::to_words`] as its command. The Machine's node
//! answers with [`GREETING`], and connects the frames with the pipes of a process. That is the command itself, or
//! this binary as a helper if the session needs a terminal, another user or a file.
//!
//! An earlier version takes the words for a command that does not exist, so its answer lacks the greeting. Any other
//! command gets the stream of those versions: the output of a terminal, [`END_MARKER`], and the exit code.

mod files;
mod frame;
mod helper;
mod pty;
mod request;

pub use self::frame::{Frame, MAX_CONTENT};
pub(crate) use self::helper::serve;
pub use self::helper::{END_MARKER, NOT_STARTED, SUBCOMMAND, main};
pub use self::request::{Action, GREETING, Request};
