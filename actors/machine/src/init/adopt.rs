//! The socket through which a restarted node takes over a running Machine.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::time::Duration;

use nix::unistd::{UnlinkatFlags, unlinkat};

use crate::protocol::{self, Launch, ToInit};

/// A listening socket, whose path the node has stored.
pub(super) struct AdoptionSocket {
    listener: UnixListener,
    /// The open directory of the socket, because its path does not exist in the Machine's file system.
    directory: File,
    name: OsString,
}

impl AdoptionSocket {
    /// Listens at the path in `launch`; `None` if the Machine ends with its node.
    pub(super) fn bind(launch: &Launch) -> io::Result<Option<Self>> {
        let Some(path) = launch.adopt_at.as_ref().filter(|_| launch.adopt_grace_ms > 0) else {
            return Ok(None);
        };
        let (directory, short_path) = protocol::short_socket_path(path)?;
        // An earlier machine-init of this Machine may have left its socket.
        let _ = std::fs::remove_file(&short_path);
        let listener = UnixListener::bind(&short_path)?;
        listener.set_nonblocking(true)?;
        Ok(Some(Self { listener, directory, name: path.file_name().unwrap_or_default().to_owned() }))
    }

    /// Accepts a node that knows the secret. Returns the connection, and what was read from it after the
    /// secret.
    pub(super) fn accept(&self, secret: &[u8; 32]) -> Option<(UnixStream, Vec<u8>)> {
        let (mut stream, _) = self.listener.accept().ok()?;
        let received = authenticate(&mut stream, secret)?;
        Some((stream, received))
    }
}

impl AsFd for AdoptionSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.listener.as_fd()
    }
}

impl Drop for AdoptionSocket {
    fn drop(&mut self) {
        // Fails if the data directory was removed.
        let _ = unlinkat(&self.directory, self.name.as_os_str(), UnlinkatFlags::NoRemoveDir);
    }
}

/// Reads the first message, which has to contain the secret. Returns the bytes that were read after it, or
/// `None` if the secret is wrong or does not arrive in time.
fn authenticate(stream: &mut UnixStream, secret: &[u8; 32]) -> Option<Vec<u8>> {
    // The processes of the Machine are not supervised meanwhile, so this must not take long.
    let timeout = Some(Duration::from_secs(1));
    if stream.set_read_timeout(timeout).is_err() || stream.set_nonblocking(false).is_err() {
        return None;
    }
    let mut buffer = Vec::new();
    let mut piece = [0; 256];
    while buffer.len() < 1024 {
        match protocol::take::<ToInit>(&mut buffer) {
            Ok(Some(ToInit::Adopt(received_secret))) => {
                return (received_secret == *secret).then_some(buffer);
            }
            Ok(Some(_)) | Err(_) => return None,
            Ok(None) => {}
        }
        match stream.read(&mut piece) {
            Ok(0) | Err(_) => return None,
            Ok(read) => buffer.extend_from_slice(&piece[..read]),
        }
    }
    None
}
