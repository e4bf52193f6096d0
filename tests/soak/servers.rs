//! HTTP servers of the test that stand behind Machines and count their requests in flight, to check that a
//! Machine never gets more than its limit.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio_util::task::TaskTracker;

use crate::support::{Cluster, TIMEOUT, eventually};

#[derive(Debug, Default)]
pub(crate) struct RequestCounter {
    now: AtomicUsize,
    maximum: AtomicUsize,
    total: AtomicUsize,
}

impl RequestCounter {
    /// Returns the number of requests in flight.
    pub(crate) fn now(&self) -> usize {
        self.now.load(Ordering::SeqCst)
    }

    /// Returns the maximum number of requests in flight so far.
    pub(crate) fn maximum(&self) -> usize {
        self.maximum.load(Ordering::SeqCst)
    }

    /// Returns the total number of requests so far.
    pub(crate) fn total(&self) -> usize {
        self.total.load(Ordering::SeqCst)
    }

    fn begin(self: &Arc<Self>) -> RequestInFlight {
        self.total.fetch_add(1, Ordering::SeqCst);
        let now = self.now.fetch_add(1, Ordering::SeqCst) + 1;
        self.maximum.fetch_max(now, Ordering::SeqCst);
        RequestInFlight(Arc::clone(self))
    }
}

/// A request in flight. Dropped just before the response is sent.
struct RequestInFlight(Arc<RequestCounter>);

impl Drop for RequestInFlight {
    fn drop(&mut self) {
        self.0.now.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Servers that delay each response by the same time.
pub(crate) struct Servers {
    _runtime: Runtime,
    addresses: Vec<SocketAddr>,
    counts: Vec<Arc<RequestCounter>>,
}

/// A function that makes the response to a request.
pub(crate) type Handler = fn(&Request<Incoming>) -> Response<Full<Bytes>>;

impl Servers {
    pub(crate) fn start(count: usize, hold: Duration) -> Self {
        Self::with_handler(count, hold, |_| Response::new(Full::new(Bytes::from_static(b"done\n"))))
    }

    pub(crate) fn with_handler(count: usize, hold: Duration, handler: Handler) -> Self {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let counts: Vec<Arc<RequestCounter>> = (0..count).map(|_| Arc::default()).collect();
        let mut addresses = Vec::new();
        for count in &counts {
            let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
            addresses.push(listener.local_addr().unwrap());
            let count = Arc::clone(count);
            runtime.spawn(async move {
                let tasks = TaskTracker::new();
                while let Ok((stream, _)) = listener.accept().await {
                    let count = Arc::clone(&count);
                    let service = hyper::service::service_fn(move |request: Request<Incoming>| {
                        let in_flight = count.begin();
                        let answer = handler(&request);
                        async move {
                            if !hold.is_zero() {
                                tokio::time::sleep(hold).await;
                            }
                            drop(in_flight);
                            Ok::<_, Infallible>(answer)
                        }
                    });
                    let serving = hyper::server::conn::http1::Builder::new()
                        .serve_connection(TokioIo::new(stream), service);
                    // The proxy may close the connection at any time.
                    tasks.spawn(async move { drop(serving.await) });
                }
            });
        }
        Self { _runtime: runtime, addresses, counts }
    }

    /// Returns the counters, in the order of the servers.
    pub(crate) fn counts(&self) -> &[Arc<RequestCounter>] {
        &self.counts
    }

    /// Creates an app with one Machine per server, in a region, with these service settings. Returns the
    /// Machines' ids in the order of the servers when all are started.
    pub(crate) fn deploy(&self, cluster: &Cluster, app: &str, region: &str, settings: &Value) -> Vec<String> {
        cluster.skein(&["apps", "create", app]).expect_success();
        let mut service = json!({
            "protocol": "tcp", "internal_port": 8080, "ports": [{"port": 80, "handlers": ["http"]}],
        });
        service.as_object_mut().unwrap().extend(settings.as_object().unwrap().clone());
        let ids = self.addresses.iter().map(|address| {
            let config = json!({"metadata": {"skein_external": address.to_string()}, "services": [service]});
            let body = json!({"region": region, "config": config}).to_string();
            let call = cluster.api("POST", &format!("/v1/apps/{app}/machines"));
            call.header("content-type", "application/json").body(body).expect_success().field("id")
        });
        let ids = ids.collect();
        cluster.skein(&["ips", "allocate-v6", "-a", app]).expect_success();
        eventually("the Machines are started", TIMEOUT, || {
            let machines = cluster.machines(app);
            let started = machines.iter().filter(|machine| machine["state"] == "started").count();
            if started == self.addresses.len() { Ok(()) } else { Err(machines) }
        });
        ids
    }
}
