//! machine-init's end of the socket to the node.

use std::collections::VecDeque;
use std::io::{self, IoSlice, Read, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use skein_clock as clock;
use skein_model::codec::CodecError;

use crate::protocol::{self, FromInit, ToInit};

/// When more bytes wait for the node, the Machine's output is no longer read. Its processes then block when
/// they write, as with any full pipe.
const HIGH_WATER: usize = 256 << 10;
/// How long the node may take to read the last messages.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Control {
    stream: UnixStream,
    input: Vec<u8>,
    output: Vec<u8>,
    /// Descriptors, each with the position in `output` of the byte that they are sent with.
    descriptors: VecDeque<(usize, Vec<OwnedFd>)>,
}

impl Control {
    /// `input` contains the bytes that were already read from the socket.
    pub(super) fn new(stream: UnixStream, input: Vec<u8>) -> io::Result<Self> {
        stream.set_nonblocking(true)?;
        Ok(Self { stream, input, output: Vec::new(), descriptors: VecDeque::new() })
    }

    pub(super) fn fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }

    pub(super) fn wants_write(&self) -> bool {
        !self.output.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.output.len() >= HIGH_WATER
    }

    /// How many bytes wait for the node.
    pub(super) fn queued(&self) -> usize {
        self.output.len()
    }

    pub(super) fn queue(&mut self, message: &FromInit) {
        self.output.extend_from_slice(&protocol::frame(message));
    }

    pub(super) fn queue_with_descriptors(&mut self, message: &FromInit, descriptors: Vec<OwnedFd>) {
        // The kernel can't send an empty list.
        if !descriptors.is_empty() {
            self.descriptors.push_back((self.output.len(), descriptors));
        }
        self.queue(message);
    }

    /// Writes once: either up to the next byte with descriptors, or that byte and what follows, with the
    /// descriptors.
    fn write(&mut self) -> io::Result<usize> {
        let Some((position, descriptors)) = self.descriptors.front() else {
            return self.stream.write(&self.output);
        };
        if *position > 0 {
            return self.stream.write(&self.output[..*position]);
        }
        let end = self.descriptors.get(1).map_or(self.output.len(), |(next, _)| *next);
        let raw: Vec<RawFd> = descriptors.iter().map(AsRawFd::as_raw_fd).collect();
        let rights = [ControlMessage::ScmRights(&raw)];
        let bytes = [IoSlice::new(&self.output[..end])];
        let written = sendmsg::<()>(self.stream.as_raw_fd(), &bytes, &rights, MsgFlags::MSG_NOSIGNAL, None)?;
        self.descriptors.pop_front();
        Ok(written)
    }

    /// Writes as much as possible without waiting; `false` if the node is gone.
    pub(super) fn flush(&mut self) -> bool {
        while !self.output.is_empty() {
            match self.write() {
                Ok(0) => return false,
                Ok(written) => {
                    self.output.drain(..written);
                    self.descriptors.iter_mut().for_each(|(position, _)| *position -= written);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return true,
                Err(_) => return false,
            }
        }
        true
    }

    /// Reads as much as possible without waiting; `false` if the node is gone.
    pub(super) fn fill(&mut self) -> bool {
        let mut buffer = [0; 8 << 10];
        loop {
            match self.stream.read(&mut buffer) {
                Ok(0) => return false,
                Ok(read) => self.input.extend_from_slice(&buffer[..read]),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return true,
                Err(_) => return false,
            }
        }
    }

    /// Writes everything, and waits for the node to read it if necessary.
    pub(super) fn flush_before_exit(&mut self) {
        let until = clock::now() + EXIT_TIMEOUT;
        while self.wants_write() && self.flush() && self.wants_write() {
            let remaining = until.saturating_duration_since(clock::now());
            if remaining.is_zero() {
                return;
            }
            let mut fds = [PollFd::new(self.fd(), PollFlags::POLLOUT)];
            // After an interruption the loop waits again.
            let _ = poll(&mut fds, poll_timeout(remaining));
        }
    }

    /// The next whole message that was read.
    pub(super) fn next(&mut self) -> Result<Option<ToInit>, CodecError> {
        protocol::take(&mut self.input)
    }
}

/// The timeout for `poll`, rounded up, so that a deadline has passed when the wait is over.
pub(super) fn poll_timeout(remaining: Duration) -> PollTimeout {
    PollTimeout::try_from(remaining + Duration::from_millis(1)).unwrap_or(PollTimeout::MAX)
}
