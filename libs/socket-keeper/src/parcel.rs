//! Descriptors and bytes that one node leaves to the next.
//!
//! A parcel travels as a Unix socket in whose queue its content waits. So a keeper of any version holds it like a
//! listening socket, and a node that does not know parcels closes it with all that it contains. Reading empties the queue:
//! no second node can get the same content, even if the first one crashes before it has told the keeper.

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut, Read as _, Seek as _, Write as _};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::fs::{MemfdFlags, memfd_create};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use socket2::{Domain, SockRef, Socket, Type};

/// The most descriptors in one message (`SCM_MAX_FD` in `unix(7)`).
const BATCH: usize = 253;
/// The queue in bytes, of which a message takes about 800. Linux's default limit cuts it to 130,000 descriptors.
const QUEUE_SIZE: usize = 4 << 20;

/// The first message has a file with the bytes. The others have the descriptors.
const BYTES: u8 = b'b';
const DESCRIPTORS: u8 = b'd';

#[derive(Debug)]
pub struct Parcel {
    pub bytes: Vec<u8>,
    pub descriptors: Vec<OwnedFd>,
}

impl Parcel {
    /// Whether a socket is a packed parcel.
    pub(crate) fn is_packed_in(socket: &OwnedFd) -> bool {
        SockRef::from(socket).domain().is_ok_and(|domain| domain == Domain::UNIX)
    }

    pub(crate) fn pack(self) -> io::Result<OwnedFd> {
        let mut file = File::from(memfd_create(c"parcel", MemfdFlags::CLOEXEC)?);
        file.write_all(&self.bytes)?;
        file.rewind()?;

        let (sender, packed) = Socket::pair(Domain::UNIX, Type::SEQPACKET.nonblocking(), None)?;
        sender.set_send_buffer_size(QUEUE_SIZE)?;
        send(&sender, BYTES, &[file.as_fd()])?;
        for batch in self.descriptors.chunks(BATCH) {
            send(&sender, DESCRIPTORS, &Vec::from_iter(batch.iter().map(AsFd::as_fd)))?;
        }
        Ok(packed.into())
    }

    /// Returns `None` if an earlier node has taken the content.
    pub(crate) fn unpack(packed: &OwnedFd) -> io::Result<Option<Self>> {
        let Some((kind, mut files)) = receive(packed)? else { return Ok(None) };
        let (BYTES, Some(file)) = (kind, files.pop()) else {
            return Err(io::Error::other("an earlier process has taken a part of them"));
        };
        let mut parcel = Self { bytes: Vec::new(), descriptors: Vec::new() };
        File::from(file).read_to_end(&mut parcel.bytes)?;

        while let Some((_, batch)) = receive(packed)? {
            parcel.descriptors.extend(batch);
        }
        Ok(Some(parcel))
    }
}

fn send(socket: &Socket, kind: u8, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(BATCH))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(descriptors));
    sendmsg(socket, &[IoSlice::new(&[kind])], &mut control, SendFlags::NOSIGNAL)?;
    Ok(())
}

/// The kind and the descriptors of the next message; `None` after the last one.
fn receive(socket: &OwnedFd) -> io::Result<Option<(u8, Vec<OwnedFd>)>> {
    let mut kind = [0];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(BATCH))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let message = recvmsg(socket, &mut [IoSliceMut::new(&mut kind)], &mut control, RecvFlags::CMSG_CLOEXEC)?;
    if message.flags.contains(ReturnFlags::CTRUNC) {
        return Err(io::Error::other("the limit of open files is too low for them"));
    }
    Ok(match control.drain().next() {
        Some(RecvAncillaryMessage::ScmRights(descriptors)) => Some((kind[0], descriptors.collect())),
        _ => None,
    })
}
