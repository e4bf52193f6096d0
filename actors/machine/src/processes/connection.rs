//! The node's end of the socket to a machine-init, the parent of a Machine's processes: messages, and the
//! descriptors that come with some of them.

use std::collections::VecDeque;
use std::io::{self, IoSliceMut};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::path::Path;
use std::time::Duration;

use nix::cmsg_space;
use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg};
use skein_cluster::sockets::MAX_BATCH;
use skein_model::codec::CodecError;
use tokio::io::{AsyncWriteExt, Interest};
use tokio::net::UnixStream;
use tokio_util::sync::CancellationToken;

use crate::protocol::{self, FromInit, ToInit};

/// How long a machine-init may take to answer a node that takes over its Machine.
const ADOPT_TIMEOUT: Duration = Duration::from_secs(3);

/// A socket to a machine-init, with its receive buffer.
pub(crate) struct InitConnection {
    pub(crate) stream: UnixStream,
    pub(crate) received: Received,
    /// The process id of the machine-init, if an earlier process of this node started it.
    pub(crate) adopted_pid: Option<i32>,
}

impl InitConnection {
    pub(crate) fn new(stream: UnixStream) -> Self {
        Self { stream, received: Received::default(), adopted_pid: None }
    }

    /// Takes over the Machine of the machine-init that listens at `path`, and waits for its answer.
    pub(crate) async fn adopt(path: &Path, secret: [u8; 32]) -> io::Result<Self> {
        let adopting = async {
            let (_directory, short_path) = protocol::short_socket_path(path)?;
            let mut connection = Self::new(UnixStream::connect(short_path).await?);
            connection.adopted_pid = connection.stream.peer_cred()?.pid();
            connection.stream.write_all(&protocol::frame(&ToInit::Adopt(secret))).await?;
            // A machine-init that does not know the secret closes the socket without an answer.
            match connection.received.read_from(&connection.stream).await? {
                0 => Err(io::Error::other("its machine-init rejected the secret")),
                _ => Ok(connection),
            }
        };
        tokio::time::timeout(ADOPT_TIMEOUT, adopting)
            .await
            .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
    }

    /// Whether the machine-init has answered [`Self::adopt`] with [`FromInit::Stopping`].
    pub(crate) fn is_stopping(&self) -> bool {
        self.received.bytes.starts_with(&protocol::frame(&FromInit::Stopping))
    }

    /// Waits until no process of the Machine is left. They are killed when `kill` is cancelled.
    pub(crate) async fn wait_for_end(self, kill: &CancellationToken) {
        let (mut read, mut write) = self.stream.into_split();
        let killing = async {
            kill.cancelled().await;
            // A failed write means that the machine-init is gone.
            let _gone = write.write_all(&protocol::frame(&ToInit::Kill)).await;
            std::future::pending::<()>().await;
        };
        let mut output = tokio::io::sink();
        tokio::select! {
            // The machine-init closes the socket when no process is left. An error means the same.
            _ = tokio::io::copy(&mut read, &mut output) => {}
            () = killing => {}
        }
    }
}

/// Kills the processes that an earlier process of this node left to the machine-init at `path`, and waits
/// until they are gone.
pub(crate) async fn kill_left_over(path: &Path, secret: [u8; 32]) -> io::Result<()> {
    let InitConnection { mut stream, .. } = InitConnection::adopt(path, secret).await?;
    stream.write_all(&protocol::frame(&ToInit::Kill)).await?;
    // The machine-init closes the socket when no process is left.
    tokio::io::copy(&mut stream, &mut tokio::io::sink()).await.map(drop)
}

/// The received bytes and descriptors that were not read yet.
#[derive(Default)]
pub(crate) struct Received {
    bytes: Vec<u8>,
    /// The descriptors of each message that brings some.
    descriptors: VecDeque<Vec<OwnedFd>>,
}

impl Received {
    /// Waits for more. Returns how many bytes there were, 0 at the end of the stream.
    pub(crate) async fn read_from(&mut self, stream: &UnixStream) -> io::Result<usize> {
        stream.async_io(Interest::READABLE, || self.receive(stream)).await
    }

    /// Reads once, without waiting. The kernel never returns descriptors of two messages at once.
    fn receive(&mut self, stream: &UnixStream) -> io::Result<usize> {
        let mut piece = [0; 16 << 10];
        let mut bytes = [IoSliceMut::new(&mut piece)];
        let mut space = cmsg_space!([RawFd; MAX_BATCH]);
        let flags = MsgFlags::MSG_CMSG_CLOEXEC;
        let message = recvmsg::<()>(stream.as_raw_fd(), &mut bytes, Some(&mut space), flags)?;
        let mut descriptors = Vec::new();
        for control in message.cmsgs()? {
            let ControlMessageOwned::ScmRights(raw) = control else { continue };
            #[allow(unsafe_code, reason = "the kernel just made them, and they have no other owner")]
            descriptors.extend(raw.into_iter().map(|fd| unsafe { OwnedFd::from_raw_fd(fd) }));
        }
        let is_truncated = message.flags.contains(MsgFlags::MSG_CTRUNC);
        let read = message.bytes;
        if is_truncated {
            tracing::error!("descriptors from machine-init were lost: this node has too many open files");
        }
        if is_truncated || !descriptors.is_empty() {
            self.descriptors.push_back(descriptors);
        }
        self.bytes.extend_from_slice(&piece[..read]);
        Ok(read)
    }

    /// The next whole message; `None` when more bytes are needed.
    pub(crate) fn next(&mut self) -> Result<Option<FromInit>, CodecError> {
        protocol::take(&mut self.bytes)
    }

    /// The descriptors of the message that was returned last, if it is one that brings some.
    pub(crate) fn take_descriptors(&mut self) -> Vec<OwnedFd> {
        self.descriptors.pop_front().unwrap_or_default()
    }
}
