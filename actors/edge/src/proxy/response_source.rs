//! The source of a response's body, and the resources that the response holds until it is complete.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Body as _, Frame};
use hyper::upgrade::OnUpgrade;
use skein_cluster::backhaul::{FrameReceiver, FrameSender, LinkWait};
use skein_model::MachineId;
use tokio::task::JoinHandle;

use crate::body::error::BodyError;
use crate::body::frames::FrameBody;
use crate::proxy::encode::Encoded;
use crate::shared::estimates::InFlight;
use crate::shared::trace::Trace;
use crate::worker::admission::MachineBody;

#[derive(Debug)]
pub(crate) enum ResponseSource {
    /// The proxy generates the body; `None` if there is no body, or after it was read.
    Own(Option<Bytes>),
    Machine(Box<MachineBody>),
    /// A Machine of another node.
    Frames(Box<FrameBody>),
    /// One of the other sources, compressed.
    Encoded(Box<Encoded>),
    /// There is no body: the connection is upgraded.
    Upgraded(Box<UpgradedMachine>),
}

impl ResponseSource {
    pub(crate) fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        match self {
            Self::Own(bytes) => Poll::Ready(bytes.take().map(|bytes| Ok(Frame::data(bytes)))),
            Self::Machine(body) => Pin::new(body.as_mut()).poll_frame(cx),
            Self::Frames(body) => Pin::new(body.as_mut()).poll_frame(cx),
            Self::Encoded(body) => body.poll_frame(cx),
            Self::Upgraded(_) => Poll::Ready(None),
        }
    }

    pub(crate) fn is_end_stream(&self) -> bool {
        match self {
            Self::Own(bytes) => bytes.is_none(),
            Self::Machine(body) => body.is_end_stream(),
            Self::Frames(body) => body.is_end_stream(),
            Self::Encoded(body) => body.is_end_stream(),
            Self::Upgraded(_) => true,
        }
    }
}

/// Aborts a task when this value is dropped.
#[derive(Debug)]
pub(crate) struct AbortOnDrop(pub(crate) JoinHandle<()>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// The resources that an attempt holds until its response is complete.
#[derive(Debug, Default)]
pub(crate) struct AttemptGuards {
    pub(crate) in_flight: Option<InFlight>,
    /// The task that sends the rest of the request's body to another node.
    pub(crate) _upload: Option<AbortOnDrop>,
    pub(crate) link_wait: Option<LinkWait>,
    pub(crate) _trace: Option<Trace>,
}

/// The Machine's side of an upgraded connection.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "the value is always boxed")]
pub(crate) enum UpgradedMachine {
    /// A Machine of this node.
    Local { machine: MachineId, body: Box<MachineBody>, upgrade: OnUpgrade },
    /// A Machine of another node. The backhaul stream carries raw bytes from here on.
    Remote { receiver: FrameReceiver, sender: FrameSender },
}
