//! Both ends of a backhaul stream that carries a UDP flow of a Machine to the node from which it leaves.

use std::io;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use skein_cluster::BoxFuture;
use skein_cluster::backhaul::FrameStream;
use skein_model::code::ErrorCode;
use skein_model::wire::{Frame, RefuseReason, Refused};
use skein_wireguard::{UdpEvent, UdpFlow};

/// A flow ends after this time without a datagram. It is longer than that of the Machine's node, which ends first.
const IDLE_TIMEOUT: Duration = Duration::from_secs(150);

/// What a stream carries to the Machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Framing {
    /// Only the payloads of the destination's port, as below format level 3.
    Payloads,
    /// What `Open::Datagrams` describes.
    Events,
}

/// The end at the Machine's node.
pub(crate) struct RelayedFlow(pub(crate) FrameStream, pub(crate) Framing);

impl UdpFlow for RelayedFlow {
    fn send<'a>(&'a mut self, payload: &'a [u8]) -> BoxFuture<'a, io::Result<()>> {
        let frame = Frame::Data(Bytes::copy_from_slice(payload));
        Box::pin(async { self.0.send.send(frame).await.map_err(io::Error::other) })
    }

    fn receive(&mut self) -> BoxFuture<'_, io::Result<UdpEvent>> {
        Box::pin(async {
            match self.0.recv.next().await.map_err(io::Error::other)? {
                Some(Frame::Data(mut payload)) => {
                    let port = if self.1 == Framing::Events { payload.try_get_u16()? } else { 0 };
                    Ok(UdpEvent::Datagram { other_port: (port != 0).then_some(port), payload })
                }
                Some(Frame::Refused(refused)) if refused.reason == RefuseReason::Connect(ErrorCode::PC01) => {
                    Ok(UdpEvent::Refused)
                }
                Some(Frame::Refused(_)) => Ok(UdpEvent::Unreachable),
                Some(_) | None => Err(io::ErrorKind::ConnectionAborted.into()),
            }
        })
    }
}

/// Carries datagrams between a stream and the outer end of its flow, until neither has sent one for [`IDLE_TIMEOUT`].
pub(crate) async fn carry(
    mut stream: FrameStream,
    mut outer: Box<dyn UdpFlow>,
    framing: Framing,
) -> io::Result<()> {
    loop {
        let event = tokio::select! {
            frame = stream.recv.next() => {
                let Some(Frame::Data(payload)) = frame.map_err(io::Error::other)? else { return Ok(()) };
                outer.send(&payload).await?;
                continue;
            }
            event = outer.receive() => event?,
            () = tokio::time::sleep(IDLE_TIMEOUT) => return Ok(()),
        };
        let error =
            |code| Frame::Refused(Refused { reason: RefuseReason::Connect(code), age_ms: 0, load: 0 });
        let frame = match (event, framing) {
            (UdpEvent::Datagram { payload, .. }, Framing::Payloads) => Frame::Data(payload),
            (UdpEvent::Refused | UdpEvent::Unreachable, Framing::Payloads) => return Ok(()),
            (UdpEvent::Datagram { other_port, payload }, Framing::Events) => {
                Frame::Data([&other_port.unwrap_or(0).to_be_bytes()[..], &payload].concat().into())
            }
            (UdpEvent::Refused, Framing::Events) => error(ErrorCode::PC01),
            (UdpEvent::Unreachable, Framing::Events) => error(ErrorCode::PC06),
        };
        stream.send.send(frame).await.map_err(io::Error::other)?;
    }
}
