//! `/call`: the sample app calls another Machine over the private network, as an app calls its database.
//!
//! The route is allowed only with `ALLOW_CALLS=true`, because it lets every client reach the private network.

use std::net::{Ipv6Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use fast_socks5::client::{Config, Socks5Stream};
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::header::HOST;
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;

/// The default port, which is the `internal_port` of the sample app's service.
pub const INTERNAL_PORT: u16 = 8080;

/// The timeout of a call. Packets to another private network are dropped, so such a call ends only then.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The largest response that is passed on, in bytes.
const MAX_RESPONSE: usize = 64 << 10;
/// The first 16 bits of the addresses of private networks.
const PRIVATE_PREFIX: u16 = 0xfdaa;

/// Calls other Machines of the sample app.
#[derive(Debug)]
pub(super) struct Caller {
    /// The value of `SKEIN_PROXY`, which a Machine without a network of its own has.
    pub(super) proxy: Option<String>,
}

/// Parses an address of a private network.
pub(super) fn private_address(text: &str) -> Option<Ipv6Addr> {
    text.parse().ok().filter(|address: &Ipv6Addr| address.segments()[0] == PRIVATE_PREFIX)
}

/// Splits `socks5h://user:password@ip:port`.
fn parse_proxy(url: &str) -> Option<(&str, &str, SocketAddr)> {
    let (credentials, server) = url.split_once("://")?.1.rsplit_once('@')?;
    let (user, password) = credentials.split_once(':')?;
    Some((user, password, server.parse().ok()?))
}

impl Caller {
    /// Sends `GET /` to the sample app at `address`, and returns the body of its response.
    pub(super) async fn get(&self, address: Ipv6Addr) -> anyhow::Result<Bytes> {
        let call = async { get(self.connect(address).await.context("connect")?).await };
        tokio::time::timeout(TIMEOUT, call).await.context("no answer in time")?
    }

    async fn connect(&self, address: Ipv6Addr) -> anyhow::Result<TcpStream> {
        let Some(proxy) = &self.proxy else {
            return Ok(TcpStream::connect(SocketAddr::from((address, INTERNAL_PORT))).await?);
        };
        let (user, password, server) = parse_proxy(proxy).context("read SKEIN_PROXY")?;
        let stream = Socks5Stream::connect_with_password(
            server,
            address.to_string(),
            INTERNAL_PORT,
            user.to_owned(),
            password.to_owned(),
            Config::default(),
        );
        Ok(stream.await?.get_socket())
    }
}

async fn get(stream: TcpStream) -> anyhow::Result<Bytes> {
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    // The connection ends when `sender` is dropped at the end of this block.
    let exchange = async move {
        let request = Request::get("/").header(HOST, "hello").body(Empty::<Bytes>::new())?;
        let response = sender.send_request(request).await?;
        ensure!(response.status() == StatusCode::OK, "the answer has the status {}", response.status());
        let body = Limited::new(response.into_body(), MAX_RESPONSE).collect().await;
        Ok(body.map_err(anyhow::Error::from_boxed)?.to_bytes())
    };
    // An error of the connection also fails the exchange.
    let (body, _connection_error) = tokio::join!(exchange, connection);
    body
}
