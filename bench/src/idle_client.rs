//! Clients that use their connection once, and again after it was idle.

use std::net::SocketAddr;

use anyhow::Context as _;
use http_body_util::{BodyExt as _, Empty};
use hyper::body::Bytes;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_rustls::client::TlsStream;

use crate::app::{BODY, UPGRADE, head_end};
use crate::load::Client;
use crate::tls::{self, HOST};

/// A WebSocket frame with one byte of text. The app returns it as it is.
const FRAME: [u8; 7] = [0x81, 0x81, 0, 0, 0, 0, b'x'];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    Plain,
    Tls,
    Http2,
    WebSocket,
}

pub(crate) enum IdleClient {
    Plain(Client<TcpStream>),
    Tls(Box<Client<TlsStream<TcpStream>>>),
    Http2 { sender: http2::SendRequest<Empty<Bytes>>, _driver: JoinSet<hyper::Result<()>> },
    WebSocket(TcpStream),
}

impl IdleClient {
    pub(crate) async fn connect(address: SocketAddr, protocol: Protocol) -> anyhow::Result<Self> {
        Ok(match protocol {
            Protocol::Plain => Self::Plain(Client::connect(address, "/").await?),
            Protocol::Tls => Self::Tls(Box::new(Client::new(tls::connect(address, b"http/1.1").await?, "/"))),
            Protocol::Http2 => {
                let stream = TokioIo::new(tls::connect(address, b"h2").await?);
                let (sender, connection) = http2::handshake(TokioExecutor::new(), stream).await?;
                let mut _driver = JoinSet::new();
                _driver.spawn(connection);
                Self::Http2 { sender, _driver }
            }
            Protocol::WebSocket => Self::WebSocket(upgrade(address).await?),
        })
    }

    /// Sends a request or a message, and checks the answer.
    pub(crate) async fn exchange(&mut self) -> anyhow::Result<()> {
        match self {
            Self::Plain(client) => client.send_request().await?,
            Self::Tls(client) => client.send_request().await?,
            Self::Http2 { sender, .. } => {
                let request = hyper::Request::get(format!("https://{HOST}/")).body(Empty::new())?;
                let body = sender.send_request(request).await?.into_body().collect().await?.to_bytes();
                anyhow::ensure!(body == BODY[..], "not the app's body");
            }
            Self::WebSocket(stream) => {
                stream.write_all(&FRAME).await?;
                let mut echo = [0; FRAME.len()];
                stream.read_exact(&mut echo).await.context("read a frame")?;
                anyhow::ensure!(echo == FRAME, "not the frame that was sent");
            }
        }
        Ok(())
    }
}

async fn upgrade(address: SocketAddr) -> anyhow::Result<TcpStream> {
    let mut stream = TcpStream::connect(address).await?;
    let mut head = Vec::with_capacity(1 << 10);
    let fields = "Connection: upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==";
    stream
        .write_all(format!("GET {UPGRADE} HTTP/1.1\r\nHost: {HOST}\r\n{fields}\r\n\r\n").as_bytes())
        .await?;
    while head_end(&head).is_none() {
        anyhow::ensure!(stream.read_buf(&mut head).await? > 0, "closed instead of an answer");
    }
    anyhow::ensure!(head.starts_with(b"HTTP/1.1 101 "), "{}", String::from_utf8_lossy(&head));
    Ok(stream)
}
