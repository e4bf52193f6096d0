//! Converts bodies to and from frames of the backhaul, which connects the nodes of a cluster. A `Trailers` frame,
//! which may be empty, ends each body. A stream that ends without this frame was truncated, and the receiver reports
//! an error.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue};
use http_body::{Body, Frame as BodyFrame};
use skein_cluster::backhaul::{FrameReceiver, FrameSender, StreamError};
use skein_model::wire::{Frame, MAX_DATA};

use crate::body::error::BodyError;

#[derive(Debug)]
pub(crate) struct FrameBody {
    /// `None` after the end of the body.
    receiver: Option<FrameReceiver>,
}

impl FrameBody {
    pub(crate) fn new(receiver: FrameReceiver) -> Self {
        Self { receiver: Some(receiver) }
    }
}

impl Body for FrameBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<BodyFrame<Bytes>, BodyError>>> {
        loop {
            let Some(receiver) = &mut self.receiver else { return Poll::Ready(None) };
            match ready!(receiver.poll_next(cx)) {
                Ok(Some(Frame::Data(data))) => {
                    if !data.is_empty() {
                        return Poll::Ready(Some(Ok(BodyFrame::data(data))));
                    }
                }
                Ok(Some(Frame::Trailers(trailers))) => {
                    self.receiver = None;
                    if !trailers.is_empty() {
                        return Poll::Ready(Some(Ok(BodyFrame::trailers(to_map(&trailers)))));
                    }
                }
                // A reset, an unexpected frame, or an end without trailers.
                Ok(_) | Err(_) => {
                    self.receiver = None;
                    return Poll::Ready(Some(Err(BodyError::Upstream)));
                }
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.receiver.is_none()
    }
}

/// The reason why a body could not be sent as frames.
#[derive(Debug)]
pub(crate) enum SendBodyError {
    Body,
    Stream(StreamError),
}

/// Sends the frames of `first` and then the whole body, in frames of at most 64 KiB and with backpressure.
/// Frames that are available at the same time are sent in one write.
pub(crate) async fn send_body<B>(
    first: impl IntoIterator<Item = Frame>,
    mut body: B,
    sender: &mut FrameSender,
) -> Result<(), SendBodyError>
where
    B: Body<Data = Bytes, Error = BodyError> + Unpin,
{
    let mut pending: Vec<Frame> = first.into_iter().collect();
    let mut bytes = 0;
    let trailers = loop {
        let frame = match ready_frame(&mut body).await {
            Some(frame) => frame,
            None => {
                if !pending.is_empty() {
                    sender.send_all(pending.drain(..)).await.map_err(SendBodyError::Stream)?;
                    bytes = 0;
                }
                // A body may pause for a long time. If the peer stops reading, do not wait for the next
                // frame.
                tokio::select! {
                    biased;
                    frame = std::future::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)) => frame,
                    error = sender.stopped() => return Err(SendBodyError::Stream(error)),
                }
            }
        };
        match frame {
            None => break Vec::new(),
            Some(Err(_)) => {
                sender.send_all(pending).await.map_err(SendBodyError::Stream)?;
                return Err(SendBodyError::Body);
            }
            Some(Ok(frame)) => match frame.into_data() {
                Ok(data) => {
                    bytes += data.len();
                    pending.push(Frame::Data(data));
                    if bytes >= MAX_DATA {
                        sender.send_all(pending.drain(..)).await.map_err(SendBodyError::Stream)?;
                        bytes = 0;
                    }
                }
                Err(frame) => break to_pairs(&frame.into_trailers().unwrap_or_default()),
            },
        }
    };
    pending.push(Frame::Trailers(trailers));
    sender.send_all(pending).await.map_err(SendBodyError::Stream)?;
    // An error means that the stream is closed already: the peer has all frames, or has stopped reading.
    let _closed = sender.finish();
    Ok(())
}

/// The next frame of the body, if it is available without waiting.
async fn ready_frame<B: Body + Unpin>(body: &mut B) -> Option<Option<Result<BodyFrame<B::Data>, B::Error>>> {
    std::future::poll_fn(|cx| match Pin::new(&mut *body).poll_frame(cx) {
        Poll::Ready(frame) => Poll::Ready(Some(frame)),
        Poll::Pending => Poll::Ready(None),
    })
    .await
}

/// Converts headers to the form that frames contain.
pub(crate) fn to_pairs(headers: &HeaderMap) -> Vec<(String, Bytes)> {
    let pair = |(name, value): (&HeaderName, &HeaderValue)| {
        (name.as_str().to_owned(), Bytes::copy_from_slice(value.as_bytes()))
    };
    headers.iter().map(pair).collect()
}

/// Converts headers from the form that frames contain. Names and values that HTTP does not allow are left
/// out.
pub(crate) fn to_map(pairs: &[(String, Bytes)]) -> HeaderMap {
    let mut headers = HeaderMap::with_capacity(pairs.len() + 4);
    for (name, value) in pairs {
        if let (Ok(name), Ok(value)) =
            (HeaderName::from_bytes(name.as_bytes()), HeaderValue::from_maybe_shared(value.clone()))
        {
            headers.append(name, value);
        }
    }
    headers
}
