//! Upgrades at a port with `h2_backend`. HTTP/2 has no `Upgrade`, so each gets a connection of its own.
//!
//! HTTP/1.1 is tried first, because most WebSocket libraries know nothing else, even where their server announces
//! RFC 8441. An app that speaks only HTTP/2 gets a WebSocket as the extended CONNECT of that RFC.

use std::time::Duration;

use http::header::{SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri};
use hyper::body::Incoming;
use hyper::client::conn::http2::Builder;
use hyper::ext::Protocol;
use hyper_util::rt::TokioIo;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use skein_cluster::{Destination, LocalMachine};
use skein_routing::headers::set_upgrade;
use tokio::time::{Instant, sleep};
use tokio_util::task::TaskTracker;

use crate::body::buffered::RequestBody;
use crate::worker::upstream::connect::{self, ConnectError, Connector};
use crate::worker::upstream::early_response::EarlyResponseStream;
use crate::worker::upstream::h1_connection::H1Connection;
use crate::worker::upstream::h2_pool::{SEND_BUFFER, STREAM_WINDOW, Tasks, to_http2};

/// RFC 6455, section 1.3.
const WEBSOCKET_GUID: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
/// How often a new connection is checked for the app's settings. hyper does not signal their arrival.
const SETTINGS_INTERVAL: Duration = Duration::from_millis(2);

/// A GET that asks for an upgrade. It has no body, and may be sent more than once.
pub(crate) struct Handshake<'a> {
    pub(crate) target: &'a Uri,
    pub(crate) headers: &'a HeaderMap,
    pub(crate) machine: &'a LocalMachine,
    pub(crate) address: Destination,
    pub(crate) connector: Connector,
    pub(crate) tasks: &'a TaskTracker,
}

/// The app's response, as a client of HTTP/1.1 expects it.
pub(crate) struct HandshakeResponse {
    pub(crate) response: Response<Incoming>,
    /// The connection, if it has HTTP/1.1. A task drives one with HTTP/2.
    pub(crate) connection: Option<H1Connection>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum HandshakeError {
    #[error("no connection: {0:?}")]
    Connect(ConnectError),
    #[error(transparent)]
    Http(#[from] hyper::Error),
    #[error("the app offers no such upgrade over HTTP/2")]
    NotOffered,
}

impl Handshake<'_> {
    /// # Errors
    /// If the app takes the upgrade by neither version of HTTP.
    pub(crate) async fn send(self) -> Result<HandshakeResponse, HandshakeError> {
        // Some servers of HTTP/2 refuse HTTP/1.1 with a response, and others close the connection.
        let refusals = [StatusCode::BAD_REQUEST, StatusCode::HTTP_VERSION_NOT_SUPPORTED];
        match self.send_http1().await {
            Ok(answered) if refusals.contains(&answered.response.status()) => {
                self.send_http2().await.or(Ok(answered))
            }
            Ok(answered) => Ok(answered),
            Err(_) => self.send_http2().await,
        }
    }

    fn copy_request(&self) -> Request<RequestBody> {
        let mut copy = Request::new(RequestBody::empty());
        *copy.uri_mut() = self.target.clone();
        *copy.headers_mut() = self.headers.clone();
        copy
    }

    async fn send_http1(&self) -> Result<HandshakeResponse, HandshakeError> {
        let connecting = self.connector.http1(self.machine, self.address);
        let mut connection = connecting.await.map_err(HandshakeError::Connect)?;
        let response =
            connection.send(Box::new(self.copy_request())).await.map_err(|error| error.into_error())?;
        Ok(HandshakeResponse { response, connection: Some(connection) })
    }

    async fn send_http2(&self) -> Result<HandshakeResponse, HandshakeError> {
        let mut request = self.copy_request();
        let key = request.headers_mut().remove(SEC_WEBSOCKET_KEY).ok_or(HandshakeError::NotOffered)?;
        *request.method_mut() = Method::CONNECT;
        request.extensions_mut().insert(Protocol::from_static("websocket"));
        to_http2(&mut request, self.address);

        let connecting = connect::tcp(self.machine, self.address, self.connector.timeout);
        let (stream, connection_guard) = connecting.await.map_err(HandshakeError::Connect)?;
        let (mut sender, connection) = Builder::new(Tasks(self.tasks.clone()))
            // The app's settings raise this.
            .initial_max_send_streams(0)
            .initial_stream_window_size(STREAM_WINDOW)
            .max_header_list_size(u32::try_from(self.connector.max_head).unwrap_or(u32::MAX))
            .max_send_buf_size(SEND_BUFFER)
            .handshake(TokioIo::new(EarlyResponseStream::new(stream, connection_guard)))
            .await?;
        let deadline = Instant::now() + self.connector.timeout;
        while connection.current_max_send_streams() == 0 && Instant::now() < deadline {
            sleep(SETTINGS_INTERVAL).await;
        }
        if !connection.is_extended_connect_protocol_enabled() {
            return Err(HandshakeError::NotOffered);
        }
        // The connection ends with its only stream, which also gets its errors.
        self.tasks.spawn(connection);

        let mut response = sender.send_request(request).await?;
        if response.status() == StatusCode::OK {
            *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
            set_upgrade(response.headers_mut(), HeaderValue::from_static("websocket"));
            response.headers_mut().insert(SEC_WEBSOCKET_ACCEPT, accept_value(&key));
        }
        Ok(HandshakeResponse { response, connection: None })
    }
}

/// The answer to a client's key (RFC 6455, section 4.2.2), which RFC 8441 leaves out.
fn accept_value(key: &HeaderValue) -> HeaderValue {
    let hash = digest(&SHA1_FOR_LEGACY_USE_ONLY, &[key.as_bytes(), WEBSOCKET_GUID].concat());
    data_encoding::BASE64.encode(hash.as_ref()).try_into().expect("invariant: Base64 is valid in a header")
}
