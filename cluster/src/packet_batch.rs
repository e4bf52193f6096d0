//! Sends the packets of the private network in batches. A system call and the kernel's work for it cost more than a
//! packet's encryption, and are paid once for a batch.
//!
//! Within [`run`], consecutive datagrams to one address are sent together (UDP GSO), and consecutive segments of a TCP
//! connection reach an interface as one packet. Packets keep their order. Those that can't be sent are lost, as on a full
//! link.

use std::cell::RefCell;
use std::fs::File;
use std::io::{self, IoSlice, Write as _};
use std::net::SocketAddr;
use std::sync::Arc;

use quinn::AsyncUdpSocket;
use quinn::udp::Transmit;
use tokio::io::unix::AsyncFd;

use skein_tun::offload::{self, Joined};

/// The most bytes of datagrams in one system call.
const MAX_BYTES: usize = 65_000;

#[derive(Default)]
struct Batch {
    is_open: bool,
    /// The socket and the destination of `datagrams`, and the length of the first one. Only the last may be shorter.
    path: Option<(Arc<dyn AsyncUdpSocket>, SocketAddr, usize)>,
    datagrams: Vec<u8>,
    /// The interface of `segments`.
    device: Option<Arc<AsyncFd<File>>>,
    segments: Joined,
}

thread_local! {
    static BATCH: RefCell<Batch> = RefCell::default();
}

/// Sends the rest of the batch when it is dropped.
struct OpenBatch;

impl Drop for OpenBatch {
    fn drop(&mut self) {
        BATCH.with_borrow_mut(|batch| {
            batch.is_open = false;
            batch.send_datagrams();
            batch.write_segments();
        });
    }
}

fn open() -> Option<OpenBatch> {
    BATCH.with_borrow_mut(|batch| !std::mem::replace(&mut batch.is_open, true)).then(|| OpenBatch)
}

/// Runs `work`, whose packets are sent at the latest when it returns.
pub fn run<T>(work: impl FnOnce() -> T) -> T {
    let _batch = open();
    work()
}

impl Batch {
    fn send_datagrams(&mut self) {
        let Some((socket, destination, size)) = self.path.take() else { return };
        let contents = &self.datagrams[..];
        let segment_size = Some(size).filter(|size| *size < self.datagrams.len());
        if let Err(error) =
            socket.try_send(&Transmit { destination, ecn: None, contents, segment_size, src_ip: None })
        {
            tracing::trace!(%error, %destination, "datagrams of the private network were not sent");
        }
        self.datagrams.clear();
    }

    fn write_segments(&mut self) {
        let Some(device) = self.device.take() else { return };
        self.segments.finish(|frame| {
            if let Err(error) = device.get_ref().write(frame) {
                tracing::trace!(%error, "segments were not written to an interface");
            }
        });
    }
}

pub(crate) fn send(
    socket: &Arc<dyn AsyncUdpSocket>,
    destination: SocketAddr,
    contents: &[u8],
) -> io::Result<()> {
    BATCH.with_borrow_mut(|batch| {
        if !batch.is_open || contents.is_empty() {
            return socket.try_send(&Transmit {
                destination,
                ecn: None,
                contents,
                segment_size: None,
                src_ip: None,
            });
        }
        let length = batch.datagrams.len();
        let continues = batch.path.as_ref().is_some_and(|(used, to, size)| {
            (Arc::ptr_eq(used, socket) && *to == destination)
                && (contents.len() <= *size && length % size == 0)
                && length + contents.len() <= MAX_BYTES.min(size * socket.max_transmit_segments())
        });
        if !continues {
            batch.send_datagrams();
            batch.path = Some((Arc::clone(socket), destination, contents.len()));
        }
        batch.datagrams.extend_from_slice(contents);
        Ok(())
    })
}

/// Writes the segments that wait, so that no later packet overtakes them.
pub(crate) fn flush_segments() {
    BATCH.with_borrow_mut(Batch::write_segments);
}

/// Writes a packet to an interface that has offloads.
pub(crate) fn write(device: &Arc<AsyncFd<File>>, packet: &[u8]) -> io::Result<()> {
    BATCH.with_borrow_mut(|batch| {
        if batch.device.as_ref().is_some_and(|used| Arc::ptr_eq(used, device)) && batch.segments.add(packet) {
            return Ok(());
        }
        batch.write_segments();
        if batch.is_open && batch.segments.add(packet) {
            batch.device = Some(Arc::clone(device));
            return Ok(());
        }
        device
            .get_ref()
            .write_vectored(&[IoSlice::new(&[0; offload::HEADER]), IoSlice::new(packet)])
            .map(drop)
    })
}
