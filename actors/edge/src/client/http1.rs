//! Serves HTTP/1 on a client's connection, which may continue as a tunnel after an upgrade.
//!
//! hyper needs about 20 KiB for a connection, and most connections of an edge wait for their next request. So hyper's
//! state exists only while there are requests, and is made again when bytes arrive.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::Poll;
use std::time::Duration;

use http::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use skein_clock as clock;
use skein_splice::Stream;
use tokio::io::AsyncWriteExt as _;
use tokio_util::sync::CancellationToken;

use crate::client::closing::{self, CloseReason, close_reason, forced_close};
use crate::client::connection::Connection;
use crate::client::metered_stream::MeteredStream;
use crate::client::request::handle;
use crate::client::tunnel::Tunnel;
use crate::shared::config::EdgeConfig;
use crate::shared::connections::Connections;
use crate::shared::subtask_waker::{First, select_with_rare};

/// hyper's default limit for the number of header fields. Setting the limit explicitly makes hyper allocate
/// memory for each head.
const DEFAULT_FIELDS: usize = 100;

/// A client that pauses for less than this between requests keeps hyper's state, so that it does not pay for it each time.
const SHORT_PAUSE: Duration = Duration::from_millis(100);

/// What is left of a connection when hyper is done with it.
enum Served<S> {
    /// All requests are answered, and no further one has begun.
    Idle(Box<MeteredStream<S>>),
    Upgraded(Box<Tunnel>),
    Closed,
}

/// Serves requests until the client disconnects or exceeds a timeout, the node drains, or `connections` are closed.
///
/// An idle connection keeps this future, so everything large in it is boxed.
pub(super) async fn serve<S: Stream + 'static>(
    connection: Arc<Connection>,
    mut stream: Box<MeteredStream<S>>,
    connections: Arc<Connections>,
) {
    let stopped = &connections.force_close;
    let epoch = connection.guard.epoch();
    let mut closing = pin!(close_reason(&connection, stopped, epoch.close_idle.cancelled(), true));
    stream.enable_head_checks();
    loop {
        let idle_since = clock::now();
        let woken = select_with_rare(pin!(poll_fn(|cx| stream.poll_bytes(cx))), closing.as_mut()).await;
        match woken {
            First::Main(Ok(())) => {}
            First::Main(Err(error)) => {
                return tracing::debug!(client = %connection.addresses.client, %error, "connection ended");
            }
            First::Rare(CloseReason::Stopped) => return,
            First::Rare(CloseReason::Timeout(phase)) => return connection.on_timeout(phase),
            First::Rare(CloseReason::Drain) => break,
        }
        let is_busy = connection.timeouts.begun() > 0 && clock::now() - idle_since < SHORT_PAUSE;
        let serving = Box::pin(serve_requests(&connection, stream, is_busy, closing.as_mut(), stopped));
        let tunnel = match serving.await {
            Ok(Served::Idle(idle)) => {
                stream = idle;
                continue;
            }
            Ok(Served::Upgraded(tunnel)) => tunnel,
            Ok(Served::Closed) => return,
            Err(error) => return closing::report(&connection, &error),
        };
        let stopping = epoch.ending.cancelled();
        let forced = forced_close(&connection, stopped);
        return Box::pin(tunnel.run::<Box<MeteredStream<S>>>(&connection, stopping, forced)).await;
    }
    // An error means that the client has disconnected.
    let _gone = Box::pin(select_with_rare(pin!(stream.shutdown()), forced_close(&connection, stopped))).await;
}

fn builder(config: &EdgeConfig) -> http1::Builder {
    // hyper's own timeout for heads would set a timer per request. `ClientTimeouts` needs one per connection.
    let mut builder = http1::Builder::new();
    builder.max_buf_size(config.max_head.max(8192)).max_header_size(config.max_head);
    if config.max_fields != DEFAULT_FIELDS {
        builder.max_headers(config.max_fields);
    }
    builder
}

/// Runs hyper until the connection is idle. A client that `is_busy` also has to pause for [`SHORT_PAUSE`].
async fn serve_requests<S: Stream + 'static>(
    connection: &Arc<Connection>,
    stream: Box<MeteredStream<S>>,
    mut is_busy: bool,
    mut closing: Pin<&mut impl Future<Output = CloseReason>>,
    stopped: &CancellationToken,
) -> hyper::Result<Served<S>> {
    let upgraded = Mutex::new(None);
    let shared = connection.shared_headers();
    let service = service_fn(async |request: Request<Incoming>| {
        let (response, tunnel) = handle(connection, &shared, request).await;
        if tunnel.is_some() {
            *upgraded.lock().unwrap_or_else(PoisonError::into_inner) = tunnel;
        }
        Ok::<_, Infallible>(response)
    });
    let mut hyper =
        builder(&connection.state.config).serve_connection(TokioIo::new(stream), service).with_upgrades();
    loop {
        let first = {
            let serving = poll_fn(|cx| match Pin::new(&mut hyper).poll(cx) {
                Poll::Pending if !is_busy && connection.is_idle() => Poll::Ready(None),
                polled @ (Poll::Pending | Poll::Ready(_)) => polled.map(Some),
            });
            let interruption = async {
                tokio::select! {
                    biased;
                    reason = closing.as_mut() => Some(reason),
                    () = until_paused(connection), if is_busy => None,
                }
            };
            select_with_rare(pin!(serving), interruption).await
        };
        match first {
            First::Main(Some(result)) => break result?,
            First::Main(None) => {
                return Ok(hyper
                    .into_parts()
                    .map_or(Served::Closed, |parts| Served::Idle(parts.io.into_inner())));
            }
            First::Rare(None) => is_busy = false,
            First::Rare(Some(CloseReason::Stopped)) => return Ok(Served::Closed),
            First::Rare(Some(CloseReason::Timeout(phase))) => {
                connection.on_timeout(phase);
                return Ok(Served::Closed);
            }
            First::Rare(Some(CloseReason::Drain)) => {
                Pin::new(&mut hyper).graceful_shutdown();
                match select_with_rare(Pin::new(&mut hyper), forced_close(connection, stopped)).await {
                    First::Main(result) => break result?,
                    First::Rare(()) => return Ok(Served::Closed),
                }
            }
        }
    }
    let tunnel = upgraded.lock().unwrap_or_else(PoisonError::into_inner).take();
    Ok(tunnel.map_or(Served::Closed, Served::Upgraded))
}

/// Waits until no request has begun for [`SHORT_PAUSE`].
async fn until_paused(connection: &Connection) {
    let mut begun = None;
    while begun.replace(connection.timeouts.begun()) != begun {
        tokio::time::sleep(SHORT_PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shared::batched_writer::BatchedWriter;

    fn size<F>(
        _: impl FnOnce(Arc<Connection>, Box<MeteredStream<BatchedWriter>>, Arc<Connections>) -> F,
    ) -> usize {
        size_of::<F>()
    }

    #[test]
    fn idle_connection_is_small() {
        let sizes = [size(serve), size_of::<Connection>(), size_of::<MeteredStream<BatchedWriter>>()];
        assert!(sizes.iter().sum::<usize>() <= 1_792, "{sizes:?} bytes");
    }
}
