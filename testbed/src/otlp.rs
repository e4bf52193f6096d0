//! A receiver for traces in the OpenTelemetry protocol (OTLP), over gRPC and HTTP. It keeps a bounded number
//! of traces in memory.
//!
//! The receiver has a thread of its own, because spans arrive in bursts and must not delay the launcher's proxies.

mod convert;
mod serve;
mod store;
mod view;

use std::net::SocketAddr;
use std::sync::{Mutex, PoisonError};

pub use store::{Store, StoreLimits};
use tokio::net::TcpListener;
use tokio::sync::oneshot;
pub use view::Viewer;

/// The running receiver. Dropping it stops the receiver.
#[derive(Debug)]
pub struct Collector {
    store: Store,
    grpc: SocketAddr,
    http: SocketAddr,
    serving: Mutex<Option<Serving>>,
}

/// The thread of the receiver.
#[derive(Debug)]
struct Serving {
    /// Stops the thread when it is dropped.
    stop: oneshot::Sender<()>,
    /// Closed when the thread has ended.
    ended: oneshot::Receiver<()>,
}

/// The receiver cannot listen on loopback.
#[derive(Debug, thiserror::Error)]
#[error("listen on loopback for traces")]
pub struct CollectorError(#[from] std::io::Error);

impl Collector {
    /// Starts a receiver on two free ports of loopback.
    ///
    /// # Errors
    /// If no port can be opened.
    pub fn start(limits: StoreLimits) -> Result<Self, CollectorError> {
        let store = Store::new(limits);
        let listen = || {
            let listener = std::net::TcpListener::bind(("127.0.0.1", 0))?;
            listener.set_nonblocking(true).map(|()| listener)
        };
        let grpc = listen()?;
        let http = listen()?;
        let grpc_address = grpc.local_addr()?;
        let http_address = http.local_addr()?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (stop, stop_requested) = oneshot::channel::<()>();
        let (end_guard, ended) = oneshot::channel::<()>();
        let receiver_store = store.clone();
        let receive = move || {
            // Dropped when the thread ends, which closes the channel.
            let _end_guard = end_guard;
            let serve = async {
                let (Ok(grpc), Ok(http)) = (TcpListener::from_std(grpc), TcpListener::from_std(http)) else {
                    return;
                };
                tokio::join!(serve::serve(grpc, receiver_store.clone()), serve::serve(http, receiver_store));
            };
            runtime.block_on(async {
                tokio::select! {
                    _ = stop_requested => {}
                    () = serve => {}
                }
            });
            // The runtime is dropped first, so that the ports are free when the end is reported.
            drop(runtime);
        };
        std::thread::Builder::new().name("collector".to_owned()).spawn(receive)?;
        let serving = Mutex::new(Some(Serving { stop, ended }));
        Ok(Self { store, grpc: grpc_address, http: http_address, serving })
    }

    /// Returns the collected traces.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Returns the URL for OTLP over gRPC: `http://127.0.0.1:…`.
    pub fn grpc_url(&self) -> String {
        format!("http://{}", self.grpc)
    }

    /// Returns the base URL for OTLP over HTTP. The path is `/v1/traces`.
    pub fn http_url(&self) -> String {
        format!("http://{}", self.http)
    }

    /// Stops the receiver. Returns when its ports are free.
    pub async fn stop(&self) {
        let serving = self.serving.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(Serving { stop, ended }) = serving {
            drop(stop);
            // Nothing is sent on this channel. The receive fails when the other end is dropped.
            let _closed = ended.await;
        }
    }
}

#[cfg(test)]
mod tests;
