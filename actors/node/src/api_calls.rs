//! Counts the calls of the API until their responses begin, so that a restart can finish them. Streams are not waited for.

use std::net::SocketAddr;
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::http::{HeaderValue, header};
use axum::middleware::{Next, from_fn};
use axum::serve::Listener;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// The time in which the call of a connection arrives that was just accepted.
const ARRIVAL_TIME: Duration = Duration::from_millis(300);
const LAST_CALLS_TIME: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Default)]
pub(crate) struct ApiCalls {
    before_signal: TaskTracker,
    after_signal: TaskTracker,
    /// Cancelled when new connections are left to the next process.
    pub(crate) handed_over: CancellationToken,
}

impl ApiCalls {
    pub(crate) fn count(&self, router: Router) -> Router {
        let this = self.clone();
        router.layer(from_fn(move |request: Request, next: Next| {
            let Self { before_signal, after_signal, .. } = this.clone();
            async move {
                let calls = if before_signal.is_closed() { &after_signal } else { &before_signal };
                let mut response = calls.track_future(next.run(request)).await;
                if before_signal.is_closed() {
                    response
                        .headers_mut()
                        .entry(header::CONNECTION)
                        .or_insert(HeaderValue::from_static("close"));
                }
                response
            }
        }))
    }

    /// Marks the time of the signal. The future waits for the calls that are in flight now.
    pub(crate) fn in_flight(&self) -> impl Future<Output = ()> {
        self.before_signal.close();
        self.before_signal.wait()
    }

    pub(crate) async fn hand_over(&self) {
        self.handed_over.cancel();
        sleep(ARRIVAL_TIME).await;
        self.after_signal.close();
        if timeout(LAST_CALLS_TIME, self.after_signal.wait()).await.is_err() {
            tracing::info!("some calls of the API are still waiting, and are cut by the restart");
        }
    }
}

/// Accepts connections until `handed_over` is cancelled.
pub(crate) struct ApiListener {
    pub(crate) socket: TcpListener,
    pub(crate) handed_over: CancellationToken,
}

impl Listener for ApiListener {
    type Io = TcpStream;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (TcpStream, SocketAddr) {
        match self.handed_over.run_until_cancelled(Listener::accept(&mut self.socket)).await {
            Some(accepted) => accepted,
            None => std::future::pending().await,
        }
    }

    fn local_addr(&self) -> std::io::Result<SocketAddr> {
        self.socket.local_addr()
    }
}
