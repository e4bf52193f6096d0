//! Moves packets between clients and the namespace, and accepts the connections there.

use std::fs::File;
use std::io::{self, IoSlice, Read as _, Write as _};
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Duration;

use skein_cluster::interface::{self, TcpFrame};
use skein_cluster::packet_batch;
use skein_descriptors::{DescriptorShortage, DescriptorUse};
use skein_model::sixpn::{FlowAddresses, PrivateAddress};
use skein_tun::offload::{self, ADDRESSED, HEADER};
use socket2::SockRef;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::kept::TcpNamespace;
use super::layout::Number;
use super::translations::{Translation, Translations};
use crate::delivery::{Delivery, outcome_of_write};
use crate::faults::AppFaults;
use crate::outcome::Outcome;
use crate::packets::reply;
use crate::packets::transport::{Control, tcp_control};

/// The number of packets or whole frames after which the task that reads the interface yields to others.
const BURST: usize = 64;
/// The pause after the listener has failed. It usually lacks a descriptor.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// How long a hand-over waits for the next connection. Only one that is still in its handshake takes any time.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(1);
/// The header of a single packet with complete checksums.
const NO_OFFLOADS: [u8; HEADER] = [0; HEADER];

pub(crate) struct KernelTcp {
    device: AsyncFd<File>,
    listener: TcpListener,
    pub(super) translations: Translations,
    delivery: Arc<Delivery>,
    faults: Arc<AppFaults>,
}

impl KernelTcp {
    /// The caller resumes the connections of the namespace.
    ///
    /// # Errors
    /// If the runtime cannot watch the descriptors.
    pub(crate) fn new(
        namespace: TcpNamespace,
        delivery: Arc<Delivery>,
        faults: Arc<AppFaults>,
    ) -> io::Result<Self> {
        Ok(Self {
            device: interface::watch_device(namespace.device)?,
            listener: TcpListener::from_std(namespace.listener.into())?,
            translations: Translations::beginning_at(namespace.next_number),
            delivery,
            faults,
        })
    }

    /// The connections that are open, or were closed a moment ago.
    pub(crate) fn entry_count(&self) -> usize {
        self.translations.len()
    }

    /// Pauses the direct connections to other hosts, and returns them with the namespace. Their packets still pass.
    ///
    /// # Errors
    /// If no descriptor is free. No connection is paused then.
    pub(crate) async fn hand_over(&self) -> io::Result<TcpNamespace> {
        let device = self.device.as_fd().try_clone_to_owned()?;
        let listener = self.listener.as_fd().try_clone_to_owned()?;

        let (collector, mut paused) = mpsc::unbounded_channel();
        self.translations.request_hand_over(&collector);
        drop(collector);
        let mut connections = Vec::new();
        while let Ok(Some(connection)) = timeout(HAND_OVER_TIMEOUT, paused.recv()).await {
            connections.push(connection);
        }
        Ok(TcpNamespace { device, listener, next_number: self.translations.next_number(), connections })
    }

    /// Passes a client's segment to its connection. Returns `None` if it belongs to none.
    pub(crate) fn pass(
        &self,
        client: PrivateAddress,
        addresses: FlowAddresses,
        packet: &[u8],
    ) -> Option<Outcome> {
        let translation = self.translations.by_client(client, addresses)?;
        Some(match tcp_control(packet) {
            Control::Opens { .. } if translation.is_closed() => return None,
            // The client has forgotten the connection, and uses its port again. The kernel answers a stray segment, the
            // client resets that answer, and its next SYN finds the port free (RFC 9293, section 3.5.1).
            Control::Opens { sequence } if sequence != translation.first_sequence => {
                let stray = reply::stray_segment(addresses.from, addresses.to, fastrand::u32(..));
                stray.map_or(Outcome::Malformed, |stray| self.send_packet(&translation, &stray))
            }
            Control::Resets => self.send_reset(&translation, packet),
            Control::Opens { .. } | Control::Continues => self.send_packet(&translation, packet),
        })
    }

    /// The function that passes a frame whole to its connection. Returns `None` if the frame belongs to none.
    pub(crate) fn prepare_frame(
        &self,
        client: PrivateAddress,
        frame: TcpFrame<'_>,
    ) -> Option<impl FnOnce() -> Outcome> {
        let (from, to) = offload::addresses(frame.bytes())?;
        let translation = self.translations.by_client(client, FlowAddresses { from, to })?;
        let (header, packet) = frame.bytes().split_first_chunk()?;
        Some(move || self.send(&translation, header, packet))
    }

    fn send_reset(&self, translation: &Translation, packet: &[u8]) -> Outcome {
        translation.reset.notify_one();
        self.send_packet(translation, packet)
    }

    pub(super) fn send_packet(&self, translation: &Translation, packet: &[u8]) -> Outcome {
        self.send(translation, &NO_OFFLOADS, packet)
    }

    /// Writes a client's packet to the namespace. Only its headers are copied.
    fn send(&self, translation: &Translation, header: &[u8; HEADER], packet: &[u8]) -> Outcome {
        let (start, rest) = packet.split_at(packet.len().min(ADDRESSED - HEADER));
        let mut head = [0; ADDRESSED];
        let head = &mut head[..HEADER + start.len()];
        head[..HEADER].copy_from_slice(header);
        head[HEADER..].copy_from_slice(start);

        let FlowAddresses { from, to } = translation.inner();
        if offload::readdress(head, from, to).is_none() {
            return Outcome::Malformed;
        }
        // A TUN interface takes a frame whole or not at all.
        match self.device.get_ref().write_vectored(&[IoSlice::new(head), IoSlice::new(rest)]).map(drop) {
            Ok(()) => Outcome::Carried,
            // The client sends the packet again.
            Err(error) => {
                tracing::debug!(%error, "the TCP namespace did not take a packet");
                Outcome::Full
            }
        }
    }

    /// Delivers the packets of the namespace, and accepts its connections.
    ///
    /// # Errors
    /// If the interface can't be read.
    pub(crate) async fn run(&self) -> io::Result<()> {
        tokio::try_join!(self.deliver_packets(), self.accept_connections()).map(drop)
    }

    async fn deliver_packets(&self) -> io::Result<()> {
        let mut buffer = vec![0; offload::MAX_FRAME];
        loop {
            self.device.async_io(Interest::READABLE, |_| self.deliver_burst(&mut buffer)).await?;
            tokio::task::yield_now().await;
        }
    }

    /// Delivers the packets that wait in the interface.
    ///
    /// # Errors
    /// As [`Self::run`].
    pub(crate) async fn flush(&self) -> io::Result<()> {
        let mut buffer = vec![0; offload::MAX_FRAME];
        loop {
            match self.deliver_burst(&mut buffer) {
                Ok(()) => tokio::task::yield_now().await,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error),
            }
        }
    }

    /// Delivers [`BURST`] packets, or fails with [`io::ErrorKind::WouldBlock`] after fewer.
    fn deliver_burst(&self, buffer: &mut [u8]) -> io::Result<()> {
        packet_batch::run(|| {
            let mut count = 0;
            while count < BURST {
                let length = self.device.get_ref().read(buffer)?;
                count += self.deliver(&mut buffer[..length]).unwrap_or(1);
            }
            Ok(())
        })
    }

    /// Delivers a frame of the namespace to its client, and returns in how many pieces. `None` if it has no client.
    fn deliver(&self, frame: &mut [u8]) -> Option<usize> {
        let (local, _) = offload::addresses(frame)?;
        let translation = self.translations.by_number(Number::of(local)?)?;
        let client = translation.flow.caller;
        let FlowAddresses { from, to } = translation.flow.addresses;
        offload::readdress(frame, to, from)?;

        if self.deliver_whole(client, frame) {
            return Some(1);
        }
        let mut count = 0;
        offload::split(frame, &mut |packet| {
            count += 1;
            // A client that is gone can't reset its connections, so the node does.
            if self.faults.deliver(client, packet) == Outcome::Absent
                && !translation.is_paused()
                && let Some(reset) = reply::reset(packet)
            {
                self.send_reset(&translation, &reset);
            }
        })?;
        Some(count)
    }

    /// Writes a frame to a Machine of this node. Returns `false` for other clients, and during faults, which act on
    /// single packets.
    fn deliver_whole(&self, client: PrivateAddress, frame: &[u8]) -> bool {
        let Some(frame) = TcpFrame::parse(frame) else { return false };
        let Some(interface) = self.delivery.interface(client) else { return false };
        if self.faults.is_active() || !interface.has_offloads() {
            return false;
        }
        outcome_of_write(&interface, interface.deliver_frame(frame)) != Outcome::Absent
    }

    async fn accept_connections(&self) -> io::Result<()> {
        loop {
            if let Err(error) = self.listener.accept().await.and_then(|(socket, _)| self.pass_socket(socket))
            {
                if DescriptorShortage::is_cause_of(&error) {
                    DescriptorShortage::log("the connection of a Machine waits");
                } else {
                    tracing::warn!(%error, "a connection in the TCP namespace was not accepted");
                }
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }

    /// Gives a socket to the task of its connection. Otherwise it is dropped, which resets the client.
    fn pass_socket(&self, socket: TcpStream) -> io::Result<()> {
        let translation =
            Number::of(socket.local_addr()?).and_then(|number| self.translations.by_number(number));
        let Some(translation) = translation else { return Ok(()) };
        let Some(waiter) = translation.take_waiter() else { return Ok(()) };
        if self.delivery.is_attached(translation.flow.caller) && !self.faults.is_active() {
            send_without_pacing(&socket);
        }

        if DescriptorUse::Machine.may_keep(&socket) {
            // The task may have given up.
            drop(waiter.send(socket));
        } else {
            DescriptorShortage::log("the connection of a Machine was reset");
        }
        Ok(())
    }
}

/// The path to a Machine of this node has no bottleneck. If the host's default is BBR, its pacing nearly halves the rate.
fn send_without_pacing(socket: &TcpStream) {
    if let Err(error) = SockRef::from(socket).set_tcp_congestion(b"cubic") {
        tracing::debug!(%error, "a connection keeps the host's congestion control");
    }
}
