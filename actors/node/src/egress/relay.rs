//! Connections of Machines that leave from the addresses of another node. Both ends of the backhaul stream are here.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;
use skein_cluster::backhaul::{FrameSender, FrameStream, raw_stream};
use skein_cluster::registry::Registry as _;
use skein_model::code::ErrorCode;
use skein_model::facts::{AddressPair, EgressPair};
use skein_model::policy::Transport;
use skein_model::wire::{Frame, Outbound, RefuseReason, Refused};
use skein_model::{MachineId, NodeNumber, codec};
use skein_splice::splice;
use tokio::net::UdpSocket;

use super::{Egress, OutsideConnection};

/// The timeout for a stream to the other node.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest wait until this node knows that a Machine has one of its pairs.
const ASSIGNMENT_TIMEOUT: Duration = Duration::from_secs(2);
/// A UDP flow ends after this time without a datagram. It is longer than that of the Machine's node, which ends first.
const IDLE_TIMEOUT: Duration = Duration::from_secs(150);
/// The largest payload of a UDP datagram, in bytes.
const MAX_DATAGRAM: usize = 65_507;

impl Egress {
    /// Connects a Machine of this node from a pair of another node.
    pub(super) async fn connect_remote(
        &self,
        machine: MachineId,
        pair: &EgressPair,
        to: SocketAddr,
    ) -> io::Result<OutsideConnection> {
        let connection = Outbound { machine, transport: Transport::Tcp, to };
        let (stream, source) = self.open_stream(pair, connection).await?;
        let (sender, receiver) = stream.split();
        Ok(OutsideConnection { source, stream: Box::new(raw_stream(sender, receiver)) })
    }

    /// As [`Self::connect_remote`], by UDP. The returned socket is connected to one of this node, whose datagrams the
    /// backhaul carries.
    pub(super) async fn open_remote_udp(
        &self,
        machine: MachineId,
        pair: &EgressPair,
        to: SocketAddr,
    ) -> io::Result<UdpSocket> {
        let connection = Outbound { machine, transport: Transport::Udp, to };
        let (stream, _) = self.open_stream(pair, connection).await?;
        let any = (Ipv4Addr::LOCALHOST, 0);
        let (near, far) = (UdpSocket::bind(any).await?, UdpSocket::bind(any).await?);
        near.connect(far.local_addr()?).await?;
        far.connect(near.local_addr()?).await?;
        let shutdown = self.tasks.shutdown_token().clone();
        self.tasks.spawn(async move {
            if let Some(Err(error)) = shutdown.run_until_cancelled(relay_datagrams(stream, &far)).await {
                tracing::debug!(%machine, %to, %error, "a UDP flow through another node ended");
            }
        });
        Ok(near)
    }

    /// Has the node of the pair open a connection. Returns the stream to it, and the source address.
    async fn open_stream(
        &self,
        pair: &EgressPair,
        connection: Outbound,
    ) -> io::Result<(FrameStream, SocketAddr)> {
        let unreachable = |reason: String| {
            let (Outbound { machine, to, .. }, node) = (connection, pair.node);
            tracing::debug!(%machine, %to, %node, reason, "the node of a Machine's egress address opened no connection");
            io::Error::new(io::ErrorKind::HostUnreachable, reason)
        };
        let stream = self.backhaul.open_outbound(pair.node, connection, OPEN_TIMEOUT).await;
        let mut stream = stream.map_err(|error| unreachable(error.to_string()))?;
        match stream.recv.next().await.map_err(|error| unreachable(error.to_string()))? {
            Some(Frame::Answer(Ok(source))) => {
                let source = codec::decode(&source).map_err(|error| unreachable(error.to_string()))?;
                Ok((stream, source))
            }
            Some(Frame::Refused(Refused { reason: RefuseReason::Connect(ErrorCode::PC01), .. })) => {
                Err(io::ErrorKind::ConnectionRefused.into())
            }
            answer => Err(unreachable(format!("{answer:?}"))),
        }
    }

    /// Opens a connection for a Machine of the node `peer`, and carries it until it ends.
    pub(crate) async fn serve(&self, peer: NodeNumber, connection: Outbound, stream: FrameStream) {
        let Outbound { machine, to, .. } = connection;
        let Some(pair) = self.own_pair(peer, machine).await else {
            tracing::warn!(%machine, node = %peer, "a Machine without an egress address of this node wanted to use one");
            return refuse(stream.send, RefuseReason::Unknown).await;
        };
        let carried = match connection.transport {
            Transport::Tcp => carry_tcp(self, pair, to, stream).await,
            Transport::Udp => carry_udp(self, pair, to, stream).await,
        };
        if let Err(error) = carried {
            tracing::debug!(%machine, %to, %error, "a connection for a Machine of another node ended");
        }
    }

    /// The pair of this node that a Machine of `peer` has. The registry of this node may learn of it later than that of
    /// the Machine's node.
    async fn own_pair(&self, peer: NodeNumber, machine: MachineId) -> Option<AddressPair> {
        let mut states = self.registry.watch();
        let is_known = states.wait_for(|(_, state)| {
            let assigned = state.egress_assignment(machine).is_some_and(|assignment| assignment.node == peer);
            assigned && state.egress_of_machine(machine).is_some_and(|pair| pair.node == self.own)
        });
        let state = tokio::time::timeout(ASSIGNMENT_TIMEOUT, is_known).await.ok()?.ok()?;
        state.1.egress_of_machine(machine).map(|pair| pair.addresses)
    }
}

async fn carry_tcp(
    egress: &Egress,
    pair: AddressPair,
    to: SocketAddr,
    stream: FrameStream,
) -> io::Result<()> {
    let (mut sender, receiver) = stream.split();
    let OutsideConnection { stream: outside, source } = match egress.connect_here(Some(pair), to).await {
        Ok(connection) => connection,
        Err(error) => {
            refuse(sender, reason(&error)).await;
            return Ok(());
        }
    };
    let answer = Frame::Answer(Ok(codec::encode(&source).into()));
    sender.send(answer).await.map_err(io::Error::other)?;
    splice(raw_stream(sender, receiver), outside).await
}

async fn carry_udp(
    egress: &Egress,
    pair: AddressPair,
    to: SocketAddr,
    mut stream: FrameStream,
) -> io::Result<()> {
    let socket = match egress.open_udp_here(Some(pair), to).await {
        Ok(socket) => socket,
        Err(error) => {
            refuse(stream.send, reason(&error)).await;
            return Ok(());
        }
    };
    let answer = Frame::Answer(Ok(codec::encode(&socket.local_addr()?).into()));
    stream.send.send(answer).await.map_err(io::Error::other)?;
    relay_datagrams(stream, &socket).await
}

/// Carries datagrams between a stream and a socket until neither has sent one for [`IDLE_TIMEOUT`].
async fn relay_datagrams(mut stream: FrameStream, socket: &UdpSocket) -> io::Result<()> {
    loop {
        tokio::select! {
            frame = stream.recv.next() => match frame.map_err(io::Error::other)? {
                Some(Frame::Data(payload)) => drop(socket.send(&payload).await?),
                Some(_) | None => return Ok(()),
            },
            ready = socket.readable() => {
                ready?;
                let mut payload = Vec::with_capacity(MAX_DATAGRAM);
                match socket.try_recv_buf(&mut payload) {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                    received => {
                        received?;
                        let payload = Bytes::copy_from_slice(&payload);
                        stream.send.send(Frame::Data(payload)).await.map_err(io::Error::other)?;
                    }
                }
            }
            () = tokio::time::sleep(IDLE_TIMEOUT) => return Ok(()),
        }
    }
}

async fn refuse(mut sender: FrameSender, reason: RefuseReason) {
    let refused = Frame::Refused(Refused { reason, age_ms: 0, load: 0 });
    if sender.send(refused).await.is_ok() {
        // An error means that the other node has closed the stream already.
        let _closed = sender.finish();
    }
}

fn reason(error: &io::Error) -> RefuseReason {
    let is_refused = error.kind() == io::ErrorKind::ConnectionRefused;
    RefuseReason::Connect(if is_refused { ErrorCode::PC01 } else { ErrorCode::PC06 })
}
