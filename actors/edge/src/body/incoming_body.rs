//! The body of a client's request, read from the client's connection.
//!
//! An app may respond before the client has sent the whole body, for example to refuse an upload. If the edge
//! closed the connection at that moment, the client would get a connection reset and might never read the
//! response. So the edge reads and discards the rest of the body in the background, for a limited time.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Method, Version};
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use tokio_util::task::TaskTracker;

use crate::body::error::{BodyError, check_end};

/// The longest time for which the rest of a body is read and discarded.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest pause between two frames of a body that is discarded.
const DISCARD_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for the first frame of a body that may be empty.
const FIRST_FRAME_TIMEOUT: Duration = Duration::from_millis(100);

/// A request body. Boxed, because each connection reserves space for a body, even while it is idle.
#[derive(Debug)]
pub(crate) struct IncomingBody(Box<Stream>);

#[derive(Debug)]
struct Stream {
    /// `None` after the last frame.
    incoming: Option<Incoming>,
    /// The frame or error that [`IncomingBody::wait_for_data`] has read.
    first: Option<Result<Frame<Bytes>, BodyError>>,
    http2: bool,
    /// The maximum number of fields in the trailers.
    max_fields: usize,
    /// Whether the client waits for `100 Continue` before it sends the body.
    expects_continue: bool,
    /// Runs the task that discards the rest.
    tasks: TaskTracker,
}

impl IncomingBody {
    /// The body of a request; `None` if the request has none. `expects_continue` tells whether the client
    /// waits for `100 Continue`. Trailers with more than `max_fields` fields are an error.
    pub(crate) fn from_incoming(
        incoming: Incoming,
        version: Version,
        expects_continue: bool,
        max_fields: usize,
        tasks: &TaskTracker,
    ) -> Option<Self> {
        if incoming.is_end_stream() {
            return None;
        }
        Some(Self(Box::new(Stream {
            incoming: Some(incoming),
            first: None,
            http2: version == Version::HTTP_2,
            max_fields,
            expects_continue,
            tasks: tasks.clone(),
        })))
    }

    /// Whether the body may turn out to be empty. Over HTTP/2, some clients end a request without a body with an
    /// empty DATA frame, so only the first frame shows whether there is a body.
    pub(crate) fn may_be_empty(&self, method: &Method, headers: &HeaderMap) -> bool {
        let is_bodiless = [Method::GET, Method::HEAD, Method::DELETE, Method::OPTIONS].contains(method);
        self.0.http2 && is_bodiless && !headers.contains_key(http::header::CONTENT_LENGTH)
    }

    /// Waits up to [`FIRST_FRAME_TIMEOUT`] for the first bytes; `None` when the body is empty.
    pub(crate) async fn wait_for_data(mut self) -> Option<Self> {
        let first = std::future::poll_fn(|cx| {
            loop {
                match ready!(Pin::new(&mut self).poll_frame(cx)) {
                    Some(Ok(frame)) if frame.data_ref().is_some_and(Bytes::is_empty) => {}
                    first => return Poll::Ready(first),
                }
            }
        });
        match tokio::time::timeout(FIRST_FRAME_TIMEOUT, first).await {
            Ok(None) => return None,
            Ok(first) => self.0.first = first,
            Err(_) => {}
        }
        Some(self)
    }
}

impl Body for IncomingBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let stream = &mut *self.0;
        if let Some(first) = stream.first.take() {
            return Poll::Ready(Some(first));
        }
        stream.expects_continue = false;
        let Some(incoming) = &mut stream.incoming else { return Poll::Ready(None) };
        let frame = ready!(Pin::new(&mut *incoming).poll_frame(cx));
        let frame = if stream.http2 {
            check_end(frame, incoming, BodyError::Client)
        } else {
            frame.map(|frame| frame.map_err(|_| BodyError::Client))
        };
        if frame.is_none() {
            stream.incoming = None;
        }
        // hyper does not limit the number of fields over HTTP/2.
        if let Some(Ok(frame)) = &frame
            && frame.trailers_ref().is_some_and(|trailers| trailers.len() > stream.max_fields)
        {
            return Poll::Ready(Some(Err(BodyError::Client)));
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.0.first.is_none() && self.0.incoming.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        match (&self.0.first, &self.0.incoming) {
            (None, Some(incoming)) => incoming.size_hint(),
            _ => SizeHint::default(),
        }
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        if let Some(incoming) =
            self.incoming.take().filter(|incoming| !self.expects_continue && !incoming.is_end_stream())
        {
            self.tasks.spawn(discard(incoming));
        }
    }
}

/// Reads and discards the rest of a body, until the body ends or fails, or a time limit is reached.
async fn discard(mut incoming: Incoming) {
    let reading = async {
        loop {
            let frame = std::future::poll_fn(|cx| Pin::new(&mut incoming).poll_frame(cx));
            match tokio::time::timeout(DISCARD_IDLE_TIMEOUT, frame).await {
                Ok(Some(Ok(_))) => {}
                Ok(Some(Err(_)) | None) | Err(_) => return,
            }
        }
    };
    // After the limit, the HTTP/1 connection or the HTTP/2 stream ends, even if the client is still sending.
    let _limit_reached = tokio::time::timeout(DISCARD_TIMEOUT, reading).await;
}
