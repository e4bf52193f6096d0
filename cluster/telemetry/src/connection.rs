//! The connections to one collector: through the host's network, or to an app of the cluster.

use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};

use http::Uri;
use hyper_rustls::HttpsConnectorBuilder;
use hyper_util::client::legacy;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use skein_cluster::BoxFuture;
use skein_http::{Body, Client, ClientOptions, Proxies, Stream, TcpConnector};
use tonic::transport::{Channel, Endpoint};

use super::collector::{AppConnector, Collector, Transport};

const DEFAULT_PORT: u16 = 80;

/// Clones share their connections, which are opened on demand.
#[derive(Debug, Clone)]
pub(super) enum Connections {
    Grpc(Channel),
    Http(Client),
    HttpToApp(Arc<legacy::Client<ToApp, Body>>),
}

impl Connections {
    pub(super) fn new(collector: &Collector) -> Self {
        let to_app = collector.app.as_ref().map(|app| ToApp(Arc::clone(&app.connector)));
        let endpoint = || Endpoint::from(collector.url.clone()).connect_timeout(collector.timeout);
        let proxies = Proxies::from_environment();
        match (collector.transport, to_app) {
            (Transport::Grpc, Some(to_app)) => Self::Grpc(endpoint().connect_with_connector_lazy(to_app)),
            (Transport::Grpc, None) => {
                let connector = HttpsConnectorBuilder::new()
                    .with_tls_config(collector.tls())
                    .https_or_http()
                    .enable_http2()
                    .wrap_connector(TcpConnector::new(proxies, None));
                Self::Grpc(endpoint().connect_with_connector_lazy(connector))
            }
            (Transport::Http | Transport::HttpJson, Some(to_app)) => {
                let client =
                    legacy::Client::builder(TokioExecutor::new()).pool_timer(TokioTimer::new()).build(to_app);
                Self::HttpToApp(Arc::new(client))
            }
            (Transport::Http | Transport::HttpJson, None) => Self::Http(Client::new(
                collector.tls(),
                ClientOptions { proxies, ..ClientOptions::default() },
            )),
        }
    }
}

#[derive(Debug, Clone)]
pub(super) struct ToApp(Arc<dyn AppConnector>);

impl tower::Service<Uri> for ToApp {
    type Response = TokioIo<Box<dyn Stream>>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, url: Uri) -> Self::Future {
        let connecting =
            self.0.connect(url.host().unwrap_or_default(), url.port_u16().unwrap_or(DEFAULT_PORT));
        Box::pin(async { connecting.await.map(TokioIo::new) })
    }
}
