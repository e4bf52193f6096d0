//! The body of a request as it is sent to a Machine.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};

use super::{BodyBuffer, BufferedBodyReader};
use crate::body::error::BodyError;
use crate::body::frames::FrameBody;
use crate::body::incoming_body::IncomingBody;

/// A body that the client has not sent, because it waits for `100 Continue`. If the client still waits when
/// this value is dropped, the body's current reader ends with an error. It would wait forever otherwise.
#[derive(Debug)]
pub(crate) struct UnsentBody {
    body: Arc<BodyBuffer<IncomingBody>>,
    generation: u64,
}

impl Drop for UnsentBody {
    fn drop(&mut self) {
        let waker = self.body.with(|state| {
            if state.generation != self.generation || !state.awaits_continue {
                return None;
            }
            state.generation += 1;
            state.waker.take()
        });
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

#[derive(Debug)]
pub(crate) struct RequestBody {
    source: Source,
    /// Set when the connection has dropped the body. The connection can be reused only after that.
    done: Option<Arc<AtomicBool>>,
}

#[derive(Debug)]
enum Source {
    Empty,
    Buffered(BufferedBodyReader),
    Frames(Box<FrameBody>),
}

impl RequestBody {
    pub(crate) fn empty() -> Self {
        Self { source: Source::Empty, done: None }
    }

    pub(crate) fn buffered(reader: BufferedBodyReader) -> Self {
        Self { source: Source::Buffered(reader), done: Some(Arc::default()) }
    }

    pub(crate) fn frames(body: FrameBody) -> Self {
        Self { source: Source::Frames(Box::new(body)), done: Some(Arc::default()) }
    }

    /// A function that tells whether the client still waits for `100 Continue`; `None` if it does not wait
    /// now.
    pub(crate) fn awaits_continue(&self) -> Option<impl Fn() -> bool + use<>> {
        let Source::Buffered(reader) = &self.source else { return None };
        let buffer = Arc::clone(&reader.body);
        let awaits_continue = move || buffer.with(|state| state.awaits_continue);
        awaits_continue().then_some(awaits_continue)
    }

    /// A guard for a body that the client has not sent; `None` if the client does not wait for `100 Continue`
    /// now.
    pub(crate) fn unsent(&self) -> Option<UnsentBody> {
        let Source::Buffered(reader) = &self.source else { return None };
        let awaits_continue = reader.body.with(|state| state.awaits_continue);
        awaits_continue.then(|| UnsentBody { body: Arc::clone(&reader.body), generation: reader.generation })
    }

    /// A flag that becomes true when the connection has dropped the body. `None` if the request has no body.
    pub(crate) fn done(&self) -> Option<Arc<AtomicBool>> {
        self.done.clone()
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        if let Some(done) = &self.done {
            done.store(true, Ordering::Release);
        }
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        match &mut self.source {
            Source::Empty => Poll::Ready(None),
            Source::Buffered(reader) => Pin::new(reader).poll_frame(cx),
            Source::Frames(frames) => Pin::new(frames.as_mut()).poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match &self.source {
            Source::Empty => true,
            Source::Buffered(reader) => reader.is_end_stream(),
            Source::Frames(frames) => frames.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.source {
            Source::Empty => SizeHint::with_exact(0),
            Source::Buffered(reader) => reader.size_hint(),
            Source::Frames(_) => SizeHint::default(),
        }
    }
}
