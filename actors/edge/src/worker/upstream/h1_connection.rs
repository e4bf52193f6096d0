//! An HTTP/1.1 connection to a Machine, which is polled by the request that uses it.
//!
//! hyper splits a connection into a handle and a future that does the I/O and usually runs as a task, which
//! would cost a proxy two task switches per request in each direction. Here the user of the handle polls the
//! future itself, and idle connections are not polled until [`H1Connection::is_open`] checks them. The two
//! halves wake each other while one task polls both; a [`SubtaskWaker`] keeps such wakes from scheduling the
//! task again.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use http::{Request, Response};
use http_body::{Body, Frame};
use hyper::body::Incoming;
use hyper::client::conn::TrySendError;
use hyper::client::conn::http1::SendRequest;
use skein_cluster::Destination;
use tokio_util::task::TaskTracker;

use crate::body::buffered::RequestBody;
use crate::shared::subtask_waker::SubtaskWaker;

/// The future that does the connection's I/O until the connection ends or is upgraded.
pub(crate) type Drive = Pin<Box<dyn Future<Output = hyper::Result<()>> + Send>>;

/// The maximum number of rounds in one poll, after which the task yields. hyper and tokio yield by waking
/// their own task, which would loop here forever.
const MAX_ROUNDS: usize = 16;

/// An HTTP/1.1 connection to a Machine.
pub(crate) struct H1Connection {
    sender: SendRequest<RequestBody>,
    /// `None` after the connection has ended, or once a task drives it.
    drive: Option<Drive>,
    address: Destination,
    subtask: Arc<SubtaskWaker>,
    /// The waker that sets `subtask`.
    waker: Waker,
}

impl std::fmt::Debug for H1Connection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("H1Connection").field("address", &self.address).finish_non_exhaustive()
    }
}

impl H1Connection {
    pub(crate) fn new(sender: SendRequest<RequestBody>, drive: Drive, address: Destination) -> Self {
        let (subtask, waker) = SubtaskWaker::new();
        Self { sender, drive: Some(drive), address, subtask, waker }
    }

    pub(crate) fn address(&self) -> Destination {
        self.address
    }

    /// Whether the connection can be used for another request: the last exchange is complete, and the Machine
    /// has neither closed the connection nor sent unexpected bytes. Never waits. False for a connection that
    /// a task drives.
    pub(crate) fn is_open(&mut self) -> bool {
        // The last request is complete, so its task must not be woken any more.
        self.subtask.unregister_task();
        for _ in 0..MAX_ROUNDS {
            let woken = self.subtask.take_wake();
            let Some(drive) = &mut self.drive else { return false };
            if !woken && self.sender.is_ready() {
                return true;
            }
            if let Poll::Ready(ended) = drive.as_mut().poll(&mut Context::from_waker(&self.waker)) {
                self.drive = None;
                log_end(self.address, ended);
                return false;
            }
            if !self.subtask.is_woken() {
                return self.sender.is_ready();
            }
        }
        false
    }

    /// Sends a request and waits for the response's head.
    ///
    /// # Errors
    /// As [`SendRequest::try_send_request`].
    #[expect(clippy::result_large_err, reason = "hyper's error gives the request back")]
    pub(crate) async fn send(
        &mut self,
        request: Box<Request<RequestBody>>,
    ) -> Result<Response<Incoming>, TrySendError<Request<RequestBody>>> {
        self.subtask.unregister_task();
        let mut answer = pin!(self.sender.try_send_request(*request));
        let drive = &mut self.drive;
        let subtask = &self.subtask;
        let waker = &self.waker;
        let address = self.address;
        std::future::poll_fn(|cx| {
            poll_with_connection(drive, subtask, waker, address, cx, |cx| answer.as_mut().poll(cx))
        })
        .await
    }

    /// The next frame of the response's body.
    pub(crate) fn poll_body(
        &mut self,
        incoming: &mut Incoming,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let drive = &mut self.drive;
        let subtask = &self.subtask;
        let waker = &self.waker;
        let address = self.address;
        poll_with_connection(drive, subtask, waker, address, cx, |cx| Pin::new(&mut *incoming).poll_frame(cx))
    }

    /// Drives the connection until it ends or its protocol is upgraded.
    pub(crate) async fn run_to_end(mut self) {
        if let Some(drive) = self.drive.take() {
            log_end(self.address, drive.await);
        }
    }

    /// Spawns a task that drives the connection from now on. The request is still being sent while the
    /// response is read, and a slow reader must not block the upload.
    pub(crate) fn detach(&mut self, tasks: &TaskTracker) {
        if let Some(drive) = self.drive.take() {
            let address = self.address;
            tasks.spawn(async move { log_end(address, drive.await) });
        }
    }
}

/// Polls `poll_value` and the connection alternately, until neither wakes the other.
fn poll_with_connection<T>(
    drive: &mut Option<Drive>,
    subtask: &SubtaskWaker,
    waker: &Waker,
    address: Destination,
    cx: &mut Context<'_>,
    mut poll_value: impl FnMut(&mut Context<'_>) -> Poll<T>,
) -> Poll<T> {
    for _ in 0..MAX_ROUNDS {
        subtask.take_wake();
        let mut inner = Context::from_waker(waker);
        if let Poll::Ready(value) = poll_value(&mut inner) {
            return Poll::Ready(value);
        }
        let Some(connection) = drive else {
            // A task drives the connection, or its end has already reached `poll_value`.
            return poll_value(cx);
        };
        if let Poll::Ready(ended) = connection.as_mut().poll(&mut inner) {
            *drive = None;
            log_end(address, ended);
            continue;
        }
        if subtask.register_task(cx) {
            return Poll::Pending;
        }
        subtask.unregister_task();
    }
    cx.waker().wake_by_ref();
    Poll::Pending
}

fn log_end(address: Destination, ended: hyper::Result<()>) {
    if let Err(error) = ended {
        // The request on this connection got the same error and reports it.
        tracing::debug!(%address, %error, "connection to a Machine ended");
    }
}
