//! Connections of Machines that leave from the addresses of another node. Both ends of the backhaul stream are here.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use skein_cluster::backhaul::{Backhaul, FrameSender, FrameStream, OpenError, raw_stream};
use skein_descriptors::{Holder, Share};
use skein_model::code::ErrorCode;
use skein_model::facts::{AddressPair, EgressPair};
use skein_model::policy::Transport;
use skein_model::wire::{Frame, Outbound, OutboundDatagrams, RefuseReason, Refused};
use skein_model::{MachineId, NodeNumber, codec};
use skein_splice::splice;
use skein_wireguard::UdpFlow;

use super::{Egress, OutsideConnection};
use crate::outside_address;
use crate::udp_flows::connected;
use crate::udp_flows::nat::Owner;
use crate::udp_flows::relayed::{self, Framing, RelayedFlow};

/// The timeout for a stream to the other node.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest wait until this node knows that a Machine has one of its pairs.
const ASSIGNMENT_TIMEOUT: Duration = Duration::from_secs(2);
/// The format level from which nodes know `Open::Datagrams`.
const DATAGRAMS_LEVEL: u32 = 3;

impl Egress {
    /// Connects a Machine of this node from a pair of another node.
    pub(super) async fn connect_remote(
        &self,
        machine: MachineId,
        pair: &EgressPair,
        to: SocketAddr,
    ) -> io::Result<OutsideConnection> {
        let connection = Outbound { machine, transport: Transport::Tcp, to };
        let (stream, source) =
            answered(&self.backhaul, self.backhaul.open_outbound(pair.node, connection, OPEN_TIMEOUT).await)
                .await?;
        let source = codec::decode(&source).map_err(io::Error::other)?;
        let (sender, receiver) = stream.split();
        Ok(OutsideConnection { source, stream: Box::new(raw_stream(sender, receiver)) })
    }

    /// Opens a UDP flow of a Machine of this node that leaves from `node`.
    pub(crate) async fn open_remote_udp(
        &self,
        node: NodeNumber,
        flow: OutboundDatagrams,
    ) -> io::Result<Box<dyn UdpFlow>> {
        let (opened, framing) = if self.cluster_store.state().level() >= DATAGRAMS_LEVEL {
            (self.backhaul.open_datagrams(node, flow, OPEN_TIMEOUT).await, Framing::Events)
        } else if flow.is_service {
            return Err(io::ErrorKind::Unsupported.into());
        } else {
            let connection = Outbound { machine: flow.machine, transport: Transport::Udp, to: flow.to };
            (self.backhaul.open_outbound(node, connection, OPEN_TIMEOUT).await, Framing::Payloads)
        };
        Ok(Box::new(RelayedFlow(answered(&self.backhaul, opened).await?.0, framing)))
    }

    /// Opens a UDP flow for a Machine of the node `peer` from the Machine's pair.
    pub(crate) async fn open_udp_for(
        &self,
        peer: NodeNumber,
        flow: OutboundDatagrams,
    ) -> io::Result<Box<dyn UdpFlow>> {
        let pair = self.own_pair(peer, flow.machine).await.ok_or(io::ErrorKind::PermissionDenied)?;
        self.open_udp_here(Some(pair), (Owner::Remote(flow.machine), flow.from), flow.to)
    }

    /// Answers the opening of a stream with `Open::Datagrams`, and carries its flow until it ends.
    pub(crate) async fn serve_udp(
        mut stream: FrameStream,
        outer: io::Result<Box<dyn UdpFlow>>,
    ) -> io::Result<()> {
        let outer = match outer {
            Ok(outer) => outer,
            Err(error) => {
                refuse(stream.send, reason(&error)).await;
                return Err(error);
            }
        };
        stream.send.send(Frame::Answer(Ok(Bytes::new()))).await.map_err(io::Error::other)?;
        relayed::carry(stream, outer, Framing::Events).await
    }

    /// Opens a connection for a Machine of the node `peer`, and carries it until it ends.
    pub(crate) async fn serve(&self, peer: NodeNumber, connection: Outbound, stream: FrameStream) {
        let Outbound { machine, to, .. } = connection;
        let Some(pair) = self.own_pair(peer, machine).await else {
            tracing::warn!(%machine, node = %peer, "a Machine without an egress address of this node wanted to use one");
            return refuse(stream.send, RefuseReason::Unknown).await;
        };
        let Some(_share) = Share::take(Holder::Remote(machine.bits())) else {
            return refuse(stream.send, reason(&io::ErrorKind::ConnectionRefused.into())).await;
        };
        let carried = match connection.transport {
            Transport::Tcp => carry_tcp(self, pair, to, stream).await,
            Transport::Udp => carry_udp(self, pair, to, stream).await,
        };
        if let Err(error) = carried {
            tracing::debug!(%machine, %to, %error, "a connection for a Machine of another node ended");
        }
    }

    /// The pair of this node that a Machine of `peer` has. The cluster store of this node may learn of it later than
    /// that of the Machine's node.
    async fn own_pair(&self, peer: NodeNumber, machine: MachineId) -> Option<AddressPair> {
        let mut states = self.cluster_store.watch();
        let is_known = states.wait_for(|(_, state)| {
            let assigned = state.egress_assignment(machine).is_some_and(|assignment| assignment.node == peer);
            assigned && state.egress_of_machine(machine).is_some_and(|pair| pair.node == self.own)
        });
        let state = tokio::time::timeout(ASSIGNMENT_TIMEOUT, is_known).await.ok()?.ok()?;
        state.1.egress_of_machine(machine).map(|pair| pair.addresses)
    }
}

/// Waits until the other node has opened the connection or flow. Returns the stream and the content of the answer.
async fn answered(
    backhaul: &Backhaul,
    opened: Result<FrameStream, OpenError>,
) -> io::Result<(FrameStream, Bytes)> {
    let unreachable = |reason: String| io::Error::new(io::ErrorKind::HostUnreachable, reason);
    let mut stream = opened.map_err(|error| unreachable(error.to_string()))?;
    let first = backhaul.next_answer(&mut stream).await.map_err(|error| unreachable(error.to_string()))?;
    match first {
        Some(Frame::Answer(Ok(answer))) => Ok((stream, answer)),
        Some(Frame::Refused(Refused { reason: RefuseReason::Connect(ErrorCode::PC01), .. })) => {
            Err(io::ErrorKind::ConnectionRefused.into())
        }
        answer => Err(unreachable(format!("the other node answered {answer:?}"))),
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

/// Carries a flow below format level 3. Its opening does not name the Machine's socket, so it gets a port of its own.
async fn carry_udp(
    egress: &Egress,
    pair: AddressPair,
    to: SocketAddr,
    mut stream: FrameStream,
) -> io::Result<()> {
    let opening = async {
        let to = outside_address::check(to)?;
        connected::open(egress.source(Some(pair), to.ip())?, to).await
    };
    let outer = match opening.await {
        Ok(outer) => outer,
        Err(error) => {
            refuse(stream.send, reason(&error)).await;
            return Ok(());
        }
    };
    // No version uses the port of this answer.
    let source = SocketAddr::new(pair.source_for(to.ip()), 0);
    stream.send.send(Frame::Answer(Ok(codec::encode(&source).into()))).await.map_err(io::Error::other)?;
    relayed::carry(stream, outer, Framing::Payloads).await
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
