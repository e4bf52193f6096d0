//! The connection between a node and the keeper. Each side sends whole lists, of which the last one counts.
//!
//! A keeper outlives upgrades, so these messages must stay as they are. Unknown ones are skipped.

use std::fs::{self, File, Permissions};
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use rustix::io::{Errno, retry_on_intr};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, recv, recvmsg, sendmsg,
};
use socket2::{Domain, SockAddr, Socket, Type};

const FILE: &str = "keeper.sock";
const TIMEOUT: Duration = Duration::from_secs(5);

const SOCKET: u8 = b's';
const NOTICE: u8 = b'n';
const END: u8 = b'e';

/// A datagram that the keeper sends when the node has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Notice {
    pub to: SocketAddr,
    pub bytes: Vec<u8>,
}

impl Notice {
    fn parse(message: &[u8]) -> Option<Self> {
        let mut parts = message.splitn(2, |byte| *byte == b' ');
        Some(Self { to: str::from_utf8(parts.next()?).ok()?.parse().ok()?, bytes: parts.next()?.to_vec() })
    }
}

/// What one side tells the other.
#[derive(Debug, Default)]
pub struct List {
    pub sockets: Vec<OwnedFd>,
    pub notices: Vec<Notice>,
    pub is_serving: bool,
}

/// One end of the connection.
#[derive(Debug)]
pub struct Channel(Socket);

/// The path of a socket has at most 107 bytes, so it leads through a descriptor of its directory.
fn socket_at(directory: &Path, attach: fn(&Socket, &SockAddr) -> io::Result<()>) -> io::Result<Socket> {
    let directory = File::open(directory)?;
    let socket = Socket::new(Domain::UNIX, Type::SEQPACKET, None)?;
    socket.set_write_timeout(Some(TIMEOUT))?;
    attach(&socket, &SockAddr::unix(format!("/proc/self/fd/{}/{FILE}", directory.as_raw_fd()))?)?;
    Ok(socket)
}

/// Only the own user can connect.
pub(crate) fn listen(directory: &Path) -> io::Result<Socket> {
    let path = directory.join(FILE);
    if path.exists() {
        fs::remove_file(&path)?;
    }
    let socket = socket_at(directory, Socket::bind)?;
    fs::set_permissions(path, Permissions::from_mode(0o600))?;
    socket.listen(8)?;
    Ok(socket)
}

/// Whether the node of this directory has a keeper.
pub fn is_running(directory: &Path) -> bool {
    Channel::connect(directory).is_ok()
}

impl AsFd for Channel {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl Channel {
    pub fn new(socket: Socket) -> io::Result<Self> {
        socket.set_read_timeout(Some(TIMEOUT))?;
        socket.set_write_timeout(Some(TIMEOUT))?;
        Ok(Self(socket))
    }

    pub(crate) fn connect(directory: &Path) -> io::Result<Self> {
        Self::new(socket_at(directory, Socket::connect)?)
    }

    pub(crate) fn is_open(&self) -> bool {
        recv(self, &mut [0], RecvFlags::DONTWAIT | RecvFlags::PEEK) == Err(Errno::AGAIN)
    }

    pub fn send<'a>(
        &self,
        sockets: impl IntoIterator<Item = &'a OwnedFd>,
        notices: &[Notice],
        is_serving: bool,
    ) -> io::Result<()> {
        for socket in sockets {
            self.send_message(&[SOCKET], &[socket.as_fd()])?;
        }
        for Notice { to, bytes } in notices {
            self.send_message(&[&[NOTICE], format!("{to} ").as_bytes(), bytes].concat(), &[])?;
        }
        self.send_message(&[END, is_serving.into()], &[])
    }

    fn send_message(&self, bytes: &[u8], sockets: &[BorrowedFd<'_>]) -> io::Result<()> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        control.push(SendAncillaryMessage::ScmRights(sockets));
        retry_on_intr(|| sendmsg(self, &[IoSlice::new(bytes)], &mut control, SendFlags::NOSIGNAL))?;
        Ok(())
    }

    pub fn receive(&self) -> io::Result<List> {
        let mut list = List::default();
        loop {
            let mut bytes = [0; 1_024];
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
            let mut control = RecvAncillaryBuffer::new(&mut space);
            let receive =
                || recvmsg(self, &mut [IoSliceMut::new(&mut bytes)], &mut control, RecvFlags::CMSG_CLOEXEC);
            let length = retry_on_intr(receive)?.bytes;
            match (&bytes[..length], control.drain().next()) {
                ([], _) => return Err(io::ErrorKind::UnexpectedEof.into()),
                ([SOCKET], Some(RecvAncillaryMessage::ScmRights(sockets))) => list.sockets.extend(sockets),
                ([NOTICE, notice @ ..], _) => list.notices.extend(Notice::parse(notice)),
                ([END, is_serving, ..], _) => return Ok(List { is_serving: *is_serving > 0, ..list }),
                _ => {}
            }
        }
    }
}
