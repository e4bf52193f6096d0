//! Serves the routes of axum at a listener, or on one connection.

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use axum::Router;
use axum::serve::ListenerExt as _;
use http::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;
use tower::Service as _;

use crate::stream::Stream;

/// Serves the clients of a listener until `shutdown`, and then finishes their requests. Each request has the client's
/// address as its `ConnectInfo`.
pub async fn serve(
    listener: impl axum::serve::Listener<Io = TcpStream, Addr = SocketAddr>,
    router: Router,
    on_accept: fn(&mut TcpStream),
    shutdown: CancellationToken,
) -> io::Result<()> {
    let service = router.into_make_service_with_connect_info::<SocketAddr>();
    let server = axum::serve(listener.tap_io(on_accept), service);
    server.with_graceful_shutdown(shutdown.cancelled_owned()).await
}

/// How [`serve_connection`] treats its client.
#[derive(Debug, Default)]
pub struct ServerOptions {
    /// The time for the head of each request.
    pub head_timeout: Option<Duration>,
    /// Whether a route can take the connection over.
    pub allows_upgrades: bool,
    /// Closes the connection after its current request.
    pub shutdown: CancellationToken,
}

/// Serves HTTP/1.1 on one connection. `identify` adds to each request what is known about the client.
pub async fn serve_connection(
    stream: impl Stream + 'static,
    router: Router,
    identify: impl Fn(&mut Request<Incoming>),
    options: ServerOptions,
) -> hyper::Result<()> {
    let service = service_fn(move |mut request: Request<Incoming>| {
        identify(&mut request);
        if !options.allows_upgrades {
            request.extensions_mut().remove::<hyper::upgrade::OnUpgrade>();
        }
        // A router is always ready.
        router.clone().call(request)
    });
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(options.head_timeout);
    let mut connection = pin!(builder.serve_connection(TokioIo::new(stream), service).with_upgrades());
    tokio::select! {
        result = &mut connection => return result,
        () = options.shutdown.cancelled() => {}
    }
    connection.as_mut().graceful_shutdown();
    connection.await
}

#[cfg(test)]
mod tests {
    use http::StatusCode;
    use tokio::sync::mpsc;
    use tokio::task::JoinSet;

    use super::*;
    use crate::{Body, send_http1};

    #[tokio::test]
    async fn route_takes_a_connection_over_only_if_that_is_allowed() {
        for allows_upgrades in [true, false] {
            let (sender, mut upgrades) = mpsc::channel(1);
            let router = Router::new().fallback(move |request: Request<Body>| async move {
                sender.send(hyper::upgrade::on(request)).await.unwrap();
                StatusCode::SWITCHING_PROTOCOLS
            });
            let (client, server) = tokio::io::duplex(1_024);
            let mut tasks = JoinSet::new();
            let options = ServerOptions { allows_upgrades, ..ServerOptions::default() };
            tasks.spawn(serve_connection(server, router, |_| (), options));
            let request = Request::get("/").header("connection", "upgrade").header("upgrade", "tcp");
            let _open = send_http1(client, request.body(Body::empty()).unwrap()).await.unwrap();
            assert_eq!(upgrades.recv().await.unwrap().await.is_ok(), allows_upgrades);
        }
    }
}
