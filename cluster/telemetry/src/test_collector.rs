//! A collector for HTTP and gRPC that keeps its requests, and answers as a test says.

use std::sync::{Arc, Mutex};

use axum::Router;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use http::Request;
use http::request::Parts;
use http_body_util::{BodyExt as _, Full};
use skein_http::Body;
use tokio::runtime::Runtime;
use tokio_util::sync::CancellationToken;

pub(crate) struct TestCollector {
    /// Without a path, so that it stands for gRPC in a node's settings.
    pub(crate) url: String,
    requests: Arc<Mutex<Vec<Request<Bytes>>>>,
    _runtime: Runtime,
}

impl TestCollector {
    /// The first requests get `failures`, and the others are accepted.
    pub(crate) fn start(failures: impl IntoIterator<Item = Response>) -> Self {
        let runtime = Runtime::new().unwrap();
        let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let requests = Arc::<Mutex<Vec<_>>>::default();
        let received = Arc::clone(&requests);
        let failures = Arc::new(Mutex::new(Vec::from_iter(failures).into_iter()));
        let router = Router::new().fallback(move |head: Parts, body: Bytes| async move {
            let response = failures.lock().unwrap().next().unwrap_or_else(|| acceptance(&head));
            received.lock().unwrap().push(Request::from_parts(head, body));
            response
        });
        runtime.spawn(skein_http::serve(listener, router, |_| (), CancellationToken::new()));
        Self { url, requests, _runtime: runtime }
    }

    pub(crate) fn requests(&self) -> Vec<Request<Bytes>> {
        self.requests.lock().unwrap().clone()
    }
}

fn acceptance(request: &Parts) -> Response {
    if request.headers["content-type"] != "application/grpc" {
        return ().into_response();
    }
    grpc_success(&[])
}

pub(crate) fn grpc_success(message: &[u8]) -> Response {
    let (head, ()) = tonic::Status::ok("").into_http().into_parts();
    let framed = [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat();
    Response::new(Body::new(Full::new(Bytes::from(framed)).with_trailers(async { Some(Ok(head.headers)) })))
}
