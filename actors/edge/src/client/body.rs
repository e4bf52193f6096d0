//! The response body that hyper sends to the client. It owns the resources that the response needs until its
//! end: the request's record, the upload task and the trace.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use http_body::{Body, Frame, SizeHint};
use skein_routing::headers::clean_trailers;
use tokio::time::Sleep;

use crate::body::buffered::BufferedBody;
use crate::body::error::BodyError;
use crate::client::context::RequestContext;
use crate::protocol::grpc;
use crate::proxy::response_source::{AttemptGuards, ResponseSource};
use crate::shared::idle_timer::IdleTimer;

/// How long an HTTP/2 stream delays the error of its body: hyper does not signal when the bytes of a single
/// stream are written.
const HTTP2_DELAY: Duration = Duration::from_millis(50);

/// The error of a body, which is delayed until the bytes before it are written. See
/// [`flush_signal`](crate::shared::flush_signal).
#[derive(Debug)]
struct DelayedError {
    error: BodyError,
    /// The state of [`FlushSignal::poll_flushed`](crate::shared::flush_signal::FlushSignal::poll_flushed),
    /// for HTTP/1.
    since: Option<u64>,
    /// The timer for HTTP/2.
    timer: Option<Pin<Box<Sleep>>>,
}

/// The body that hyper sends to the client. An error in it ends the connection or stream without a regular
/// end, so that the client detects the truncation.
#[derive(Debug)]
pub(crate) struct ResponseBody {
    source: ResponseSource,
    /// The length that the head announces.
    content_length: Option<u64>,
    /// The request's record. `None` for an upgraded connection, whose tunnel has the record.
    context: Option<Box<RequestContext>>,
    /// The app's `idle_timeout`, if the app sets one.
    idle_timeout: Option<Box<IdleTimeout>>,
    delayed_error: Option<Box<DelayedError>>,
    protocol: ClientProtocol,
    guards: AttemptGuards,
}

/// The protocol of the client, which decides how it learns of an error in the body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClientProtocol {
    /// The connection is closed.
    Http1,
    /// The stream is reset.
    Http2,
    /// Trailers end the call with a status. Clients would take a reset for `INTERNAL`, which they do not retry.
    Grpc,
}

/// Limits the time in which no data moves in either direction.
#[derive(Debug)]
struct IdleTimeout {
    timer: IdleTimer,
    request_body: Option<BufferedBody>,
}

impl IdleTimeout {
    /// As [`IdleTimer::exceeded_after_poll`].
    fn exceeded_after_poll(&mut self, has_data: bool, cx: &mut Context<'_>) -> bool {
        if !self.timer.exceeded_after_poll(has_data, cx) {
            return false;
        }
        let Some(body) = &self.request_body else { return true };
        self.timer.restart_from(body.time_since_last_frame());
        self.timer.exceeded_after_poll(false, cx)
    }
}

impl ResponseBody {
    pub(crate) fn new(
        source: ResponseSource,
        content_length: Option<u64>,
        context: Box<RequestContext>,
        guards: AttemptGuards,
    ) -> Self {
        Self {
            source,
            content_length,
            context: Some(context),
            idle_timeout: None,
            delayed_error: None,
            protocol: ClientProtocol::Http1,
            guards,
        }
    }

    pub(crate) fn with_protocol(mut self, protocol: ClientProtocol) -> Self {
        self.protocol = protocol;
        self
    }

    /// Sets the longest time in which neither this body nor that of the request moves, if there is a limit. The
    /// response ends with an error after it.
    pub(crate) fn with_idle_timeout(
        mut self,
        limit: Option<Duration>,
        request_body: Option<BufferedBody>,
    ) -> Self {
        self.idle_timeout =
            limit.map(|limit| Box::new(IdleTimeout { timer: IdleTimer::new(limit), request_body }));
        self
    }

    /// The trailers that end a gRPC call whose response has failed.
    fn end_call(&self, error: BodyError) -> Frame<Bytes> {
        let id = self.context.as_ref().map(|context| context.id.to_string()).unwrap_or_default();
        let mut trailers = HeaderMap::new();
        grpc::Status::Unavailable
            .add_to(&mut trailers, &format!("{error} (request {id}; skein explain {id})"));
        Frame::trailers(trailers)
    }

    /// An empty body without a request record.
    pub(crate) fn empty() -> Self {
        let source = ResponseSource::Own(None);
        let guards = AttemptGuards::default();
        Self {
            source,
            content_length: None,
            context: None,
            idle_timeout: None,
            delayed_error: None,
            protocol: ClientProtocol::Http1,
            guards,
        }
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = self.get_mut();
        if let (Some(delayed), Some(context)) = (&mut this.delayed_error, &this.context) {
            match &mut delayed.timer {
                Some(timer) => ready!(timer.as_mut().poll(cx)),
                None => ready!(context.connection.flush_signal.poll_flushed(&mut delayed.since, cx)),
            }
            return Poll::Ready(Some(Err(delayed.error)));
        }
        let polled = this.source.poll_frame(cx);
        if let Some(idle_timeout) = &mut this.idle_timeout
            && idle_timeout.exceeded_after_poll(polled.is_ready(), cx)
        {
            if let Some(context) = &mut this.context {
                context.on_idle_timeout();
            }
            let is_grpc = this.protocol == ClientProtocol::Grpc;
            return Poll::Ready(Some(if is_grpc {
                Ok(this.end_call(BodyError::Idle))
            } else {
                Err(BodyError::Idle)
            }));
        }
        let mut frame = ready!(polled);
        let Some(context) = &mut this.context else { return Poll::Ready(frame) };
        match &mut frame {
            Some(Ok(frame)) => match (frame.data_ref().map(Bytes::len), frame.trailers_mut()) {
                (Some(data), _) => context.sent += data as u64,
                (None, Some(trailers)) => {
                    clean_trailers(trailers);
                    // Trailers are the last frame, and hyper may not poll again after them.
                    context.complete = true;
                }
                (None, None) => {}
            },
            Some(Err(error)) if this.protocol == ClientProtocol::Grpc => {
                return Poll::Ready(Some(Ok(this.end_call(*error))));
            }
            Some(Err(error)) => {
                let is_http2 = this.protocol == ClientProtocol::Http2;
                let timer = is_http2.then(|| Box::pin(tokio::time::sleep(HTTP2_DELAY)));
                this.delayed_error = Some(Box::new(DelayedError { error: *error, since: None, timer }));
                return Pin::new(this).poll_frame(cx);
            }
            None => context.complete = true,
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.source.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        match &self.source {
            // A call that fails ends with trailers, which must not contradict an announced length.
            _ if self.protocol == ClientProtocol::Grpc => SizeHint::default(),
            ResponseSource::Own(bytes) => {
                SizeHint::with_exact(bytes.as_ref().map_or(0, |bytes| bytes.len() as u64))
            }
            ResponseSource::Machine(body) => body.size_hint(),
            ResponseSource::Frames(_) | ResponseSource::Encoded(_) | ResponseSource::Upgraded(_) => {
                SizeHint::default()
            }
        }
    }
}

impl Drop for ResponseBody {
    fn drop(&mut self) {
        let has_ended = self.is_end_stream();
        let Some(context) = &mut self.context else { return };
        if let Some(wait) = &self.guards.link_wait {
            context.link_wait = wait.so_far();
        }
        // hyper does not poll a body again after its announced length, and does not poll a body that the
        // response must not have.
        let is_fully_sent = self.content_length.is_some_and(|content_length| context.sent >= content_length);
        let must_be_empty = context.method == http::Method::HEAD || context.status == Some(304);
        context.complete |= is_fully_sent || must_be_empty || has_ended;
    }
}
