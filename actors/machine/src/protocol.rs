//! The messages between a node and its `machine-init` processes, which are the parents of the Machines'
//! processes.
//!
//! A message is a frame: its length in four bytes (big endian), and its content as `skein_model::codec`
//! encodes it. Some messages of machine-init bring file descriptors, which the kernel sends with the first
//! byte.

use std::fs::File;
use std::io;
use std::net::Ipv6Addr;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use skein_model::codec;
use skein_model::codec::{CodecError, Encoded};

use crate::restart::Exit;

/// The longest frame, in bytes. Environment and arguments of a process fit: the kernel allows 2 MiB.
pub const MAX_FRAME: usize = 4 << 20;
/// The maximum number of bytes of output in one frame.
pub const MAX_OUTPUT: usize = 32 << 10;

/// The user of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunAs {
    /// User id.
    pub uid: u32,
    /// Group id. The process has no supplementary groups.
    pub gid: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Program {
    /// A command, which is looked up in the `PATH` of the process.
    Named(String),
    /// This binary itself. It works even if its path can't be read.
    Own,
}

/// A process to start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    pub program: Program,
    /// The arguments, without the name of the program.
    pub args: Vec<String>,
    /// The whole environment.
    pub env: Vec<(String, String)>,
    /// The working directory; `/` if the user may not enter it.
    pub dir: PathBuf,
    /// The user; that of the node when `None`.
    pub run_as: Option<RunAs>,
}

/// A Machine to start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Launch {
    /// The first process.
    pub process: Process,
    /// How long the processes keep running without a node, in milliseconds.
    pub adopt_grace_ms: u64,
    /// The secret that a node needs to take the Machine over.
    pub secret: [u8; 32],
    /// The path of the socket at which machine-init waits for that node.
    pub adopt_at: Option<PathBuf>,
    /// The settings of namespaces. Without them the Machine has the network and the file system of the node.
    pub inside: Option<NamespaceSettings>,
    /// The first signal with which machine-init stops the Machine by itself.
    pub kill_signal: i32,
    /// The time between that signal and SIGTERM, in milliseconds.
    pub kill_timeout_ms: u64,
    /// The directory of the control group that all processes except machine-init join.
    pub cgroup: Option<PathBuf>,
    /// The user namespace of the processes. It takes the place of [`Process::run_as`].
    pub users: Option<UserMap>,
    /// Whether machine-init sends [`FromInit::Root`].
    pub sends_root: bool,
}

impl Launch {
    /// Whether the Machine's files are those of an image alone, and none of the server.
    pub(crate) fn has_own_root(&self) -> bool {
        let image = self.inside.as_ref().and_then(|inside| inside.image.as_ref());
        image.is_some_and(|image| image.at.is_none())
    }
}

/// The users of an image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserMap {
    /// The first ids that the image has. Commands run as this user: root, unless there is only one id.
    pub first: RunAs,
    /// The same ids for the node.
    pub first_outside: RunAs,
    pub count: u32,
    /// The one of these ids that creates the namespace. The kernel counts inotify instances, message queues and the like
    /// of all its processes for that user of the server.
    pub owner: u32,
    /// The user of the first process, and its supplementary groups.
    pub user: RunAs,
    pub groups: Vec<u32>,
    /// Whether root in the image may mount file systems, change its network and create namespaces.
    pub is_trusted: bool,
}

/// An unpacked image, with a new writable layer. Commands in it get the environment, the working directory and the
/// [`Process::run_as`] of the first process, which a node that has adopted the Machine does not know.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageMount {
    /// As in [`skein_images::PreparedImage`].
    pub tree: PathBuf,
    /// As in [`skein_images::Scratch`].
    pub scratch: PathBuf,
    /// Where a packed directory appears among the server's files; `None` for an image that is the whole file system.
    pub at: Option<PathBuf>,
    /// The ids that the node has for the image's root, and for the user of the first process.
    pub root: RunAs,
    pub user: RunAs,
    /// The files of the configuration.
    pub files: Vec<WrittenFile>,
}

/// The source of the overlay for the run with this directory. Unlike its environment, no program can change that.
pub(crate) fn mount_source(scratch: &Path) -> String {
    format!("image-{}", scratch.file_name().unwrap_or_default().display())
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WrittenFile {
    pub path: PathBuf,
    #[serde(with = "bytes_vec")]
    pub content: Vec<u8>,
    pub mode: u32,
}

impl From<RunAs> for folder_tree::Owner {
    fn from(RunAs { uid, gid }: RunAs) -> Self {
        Self { uid, gid }
    }
}

impl From<folder_tree::Owner> for RunAs {
    fn from(folder_tree::Owner { uid, gid }: folder_tree::Owner) -> Self {
        Self { uid, gid }
    }
}

/// The settings of a Machine with namespaces of its own.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamespaceSettings {
    /// The host name.
    pub hostname: String,
    /// The address in the private network.
    pub address: Ipv6Addr,
    /// A directory of this host with a socket to the API. The Machine sees the socket as `/.fly/api`.
    pub api: Option<PathBuf>,
    /// Directories and files of this host that the Machine does not see.
    pub hidden: Vec<PathBuf>,
    /// Directories of this host, and where the Machine sees them.
    pub mounts: Vec<(PathBuf, PathBuf)>,
    pub image: Option<ImageMount>,
}

/// The steps that create the namespaces of a Machine, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum NamespaceStep {
    Namespaces,
    User,
    /// Starting the first process in the namespaces.
    Process,
    /// Opening the device that makes TUN interfaces.
    Device,
    /// Mounting the file system of the Machine.
    Root,
    /// Mounting `/proc`, with the processes of the Machine only.
    Proc,
    /// Replacing `/etc/hosts` and `/etc/resolv.conf`.
    Files,
    /// Setting the host name.
    Hostname,
    Interface,
    /// Setting the addresses and routes of the interface.
    Addresses,
}

/// Why namespaces could not be created.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamespaceError {
    pub step: NamespaceStep,
    /// The error number of the kernel.
    pub errno: i32,
}

/// Messages of the node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ToInit {
    /// Starts a Machine. This is the first message to a new machine-init.
    Launch(Box<Launch>),
    /// Takes a Machine over, with its secret. This is the first message of a restarted node.
    Adopt([u8; 32]),
    /// Sends the first process a signal.
    Signal(i32),
    Kill,
    /// Stops all processes. The answer is [`FromInit::Suspended`] or [`FromInit::SuspendFailed`].
    Suspend,
    /// Continues all processes. The answer is [`FromInit::Resumed`].
    Resume,
    /// Only tests whether namespaces can be created. This is the first and only message then.
    Probe(NamespaceSettings),
    /// Asks for this many unconnected TCP sockets in the network of the Machine.
    Sockets(u32),
    /// Starts a command beside the first process. The number identifies it in the answers.
    Exec(u64, Box<Process>),
    /// Kills the command with that number, and its process group.
    EndExec(u64),
    /// Stops all processes because of an injected fault (`true`), or continues them unless the Machine is
    /// suspended. There is no answer.
    Freeze(bool),
}

/// An output of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Output {
    Stdout,
    /// Standard error.
    Stderr,
}

/// Messages of machine-init.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FromInit {
    /// The first process has started, or still runs when a restarted node takes the Machine over.
    Started {
        /// The process id.
        pid: i32,
    },
    /// The first process could not be started.
    Refused {
        /// The error number of the kernel, if there is one.
        errno: Option<i32>,
        /// The reason, for people.
        text: String,
    },
    /// The first process wrote these bytes.
    Output(Output, #[serde(with = "bytes_vec")] Vec<u8>),
    /// The first process has ended, and no other process is left.
    Exited(ProcessEnd),
    /// All processes are stopped.
    Suspended,
    /// Some process did not stop, so all of them run.
    SuspendFailed,
    /// All processes run again.
    Resumed,
    /// The namespaces were created. Brings the descriptor of the TUN interface, except after
    /// [`ToInit::Probe`].
    NamespacesReady,
    NamespacesFailed(NamespaceError),
    /// Brings the descriptors of this many TCP sockets, which may be fewer than the node asked for.
    Sockets(u32),
    /// The command with that number has started. Brings descriptors for its standard input, output and error,
    /// in this order.
    Exec(u64),
    /// The command with that number could not be started.
    ExecRefused(u64, String),
    /// The command with that number has ended. Processes that it started may still run.
    ExecEnded(u64, ProcessEnd),
    /// The socket at [`Launch::adopt_at`] could not be created, for this reason, so the Machine ends with its
    /// node. Sent only to the node that started this machine-init.
    NotAdoptable(String),
    /// The answer to [`ToInit::Adopt`] of a machine-init that has begun to stop the Machine by itself. The Machine can't
    /// be taken over, and the socket closes when no process is left.
    Stopping,
    /// Brings a descriptor of the Machine's root directory.
    Root,
}

/// How a process ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProcessEnd {
    Code(i32),
    Signal(i32),
}

impl From<ProcessEnd> for Exit {
    fn from(ended: ProcessEnd) -> Self {
        match ended {
            ProcessEnd::Code(code) => Self::Code(code),
            ProcessEnd::Signal(signal) => Self::Signal(signal),
        }
    }
}

mod bytes_vec {
    use serde::{Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(bytes)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
        struct Visitor;
        impl serde::de::Visitor<'_> for Visitor {
            type Value = Vec<u8>;
            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("bytes")
            }
            fn visit_bytes<E>(self, bytes: &[u8]) -> Result<Vec<u8>, E> {
                Ok(bytes.to_vec())
            }
            fn visit_byte_buf<E>(self, bytes: Vec<u8>) -> Result<Vec<u8>, E> {
                Ok(bytes)
            }
        }
        deserializer.deserialize_byte_buf(Visitor)
    }
}

// A machine-init of an earlier version may read these messages, when an updated node takes its Machine over.
// `Launch` and `Probe` can still get new fields, because a node sends them only to a machine-init that it has
// started itself.
skein_model::formats! {
    ToInit: "message to machine-init",
    FromInit: "message of machine-init",
}

/// Opens the directory of a socket, and returns it with a short path to the socket. This process can use the
/// path while the directory is open. The kernel permits at most 107 bytes for the path of a socket (`unix(7)`).
pub(crate) fn short_socket_path(socket: &Path) -> io::Result<(File, PathBuf)> {
    let (Some(directory), Some(name)) = (socket.parent(), socket.file_name()) else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    let directory = File::open(directory)?;
    let path = Path::new("/proc/self/fd").join(directory.as_raw_fd().to_string()).join(name);
    Ok((directory, path))
}

pub fn frame<T: Encoded + Serialize>(message: &T) -> Vec<u8> {
    let body = codec::encode(message);
    let mut bytes = Vec::with_capacity(4 + body.len());
    bytes.extend_from_slice(&(body.len() as u32).to_be_bytes());
    bytes.extend_from_slice(&body);
    bytes
}

/// Removes the next message from `buffer`; `None` if more bytes are needed.
///
/// # Errors
/// [`CodecError`] if the bytes are no valid message. The connection can't be used any more.
pub fn take<T: Encoded + serde::de::DeserializeOwned>(buffer: &mut Vec<u8>) -> Result<Option<T>, CodecError> {
    let Some(length) = buffer.first_chunk::<4>() else { return Ok(None) };
    let length = u32::from_be_bytes(*length) as usize;
    if length > MAX_FRAME {
        return Err(CodecError::Malformed(format!("a frame of {length} bytes is more than {MAX_FRAME}")));
    }
    if buffer.len() < 4 + length {
        return Ok(None);
    }
    let message = codec::decode(&buffer[4..4 + length])?;
    buffer.drain(..4 + length);
    Ok(Some(message))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn messages_round_trip_in_pieces_of_any_size(
            outputs in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..50), 0..5), cut in 1usize..20,
        ) {
            let sent: Vec<_> = outputs.into_iter().map(|o| FromInit::Output(Output::Stderr, o)).collect();
            let bytes: Vec<u8> = sent.iter().flat_map(frame).collect();
            let mut buffer = Vec::new();
            let mut received = Vec::new();
            for piece in bytes.chunks(cut) {
                buffer.extend_from_slice(piece);
                while let Some(message) = take::<FromInit>(&mut buffer).unwrap() { received.push(message); }
            }
            prop_assert_eq!(received, sent);
            prop_assert!(buffer.is_empty());
        }

        #[test]
        fn any_bytes_give_messages_or_an_error(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let mut buffer = bytes;
            while let Ok(Some(message)) = take::<ToInit>(&mut buffer) {
                let mut again = frame(&message);
                prop_assert_eq!(take::<ToInit>(&mut again).unwrap(), Some(message));
            }
        }
    }
}
