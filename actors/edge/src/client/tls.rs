//! Terminates TLS. The public address and the server name of the client's hello (SNI) select the app and the
//! certificate, and the app's port defines the offered versions and the protocol inside TLS. [`accept`] takes any
//! stream, so TLS can start after a plain-text exchange.

mod config;
pub(crate) mod expiry;
mod hello;
mod stream;

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use config::config;
use rustls::{HandshakeKind, ProtocolVersion, ServerConfig};
use skein_clock as clock;
use skein_model::AppId;
use skein_model::cluster_view::ClusterView;
use skein_model::code::ErrorCode;
use skein_model::service::HandlerChain;
use skein_model::tls::{Coverage, TlsSettings};
use skein_tls::KeyExchange;
pub(crate) use stream::ClientTlsStream;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio_util::sync::CancellationToken;

use crate::client::{challenge, config_wait};
use crate::proxy::hosts;
use crate::proxy::state::ProxyState;
use crate::shared::client_addresses::ClientAddresses;
use crate::shared::http_version::HttpVersion;
use crate::shared::metrics::ServerName;

/// The first byte of a TLS connection: the type of its first record (RFC 8446 section 5.1).
pub(crate) const HANDSHAKE: u8 = 22;
/// The alert `internal_error` (RFC 8446 section 6.2).
const INTERNAL_ERROR: u8 = 80;
/// The alert `unrecognized_name` (RFC 6066 section 3).
const UNRECOGNIZED_NAME: u8 = 112;

/// The result of a TLS handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TlsSession {
    /// The app whose certificate was used.
    pub(crate) app: AppId,
    /// The handlers of the app's port, which are one of the accepted chains.
    pub(crate) chain: HandlerChain,
    /// The HTTP version that ALPN selected. If `None`, the first bytes determine it.
    pub(crate) http_version: Option<HttpVersion>,
}

/// The reason why a TLS handshake failed.
#[derive(Debug, thiserror::Error)]
enum HandshakeFailure {
    #[error("too many from this client")]
    ClientLimit,
    #[error("too many for {0:?}")]
    NameLimit(String),
    #[error("it took too long")]
    TimedOut,
    #[error("the client hello could not be read: {0}")]
    Hello(io::Error),
    #[error("no certificate for {0:?}")]
    NoCertificate(Option<String>),
    #[error(
        "no certificate for {0:?} that covers no other app, which a port needs that passes HTTP/2 to the app"
    )]
    NoOwnCertificate(String),
    #[error("the port speaks HTTP without TLS")]
    NotTls,
    #[error("the certificate cannot be used: {0}")]
    Unusable(String),
    #[error("{0}")]
    Handshake(io::Error),
}

impl HandshakeFailure {
    fn code(&self) -> ErrorCode {
        match self {
            Self::ClientLimit => ErrorCode::PT01,
            Self::NameLimit(_) => ErrorCode::PT02,
            Self::TimedOut => ErrorCode::PT08,
            Self::Hello(error) | Self::Handshake(error) => io_error_code(error),
            Self::NoCertificate(_) | Self::NoOwnCertificate(_) | Self::NotTls => ErrorCode::PT05,
            Self::Unusable(_) => ErrorCode::PT06,
        }
    }
}

/// The code of an error that the stream or rustls reported during a handshake.
#[expect(clippy::wildcard_enum_match_arm, reason = "io::ErrorKind is open")]
pub(crate) fn io_error_code(error: &io::Error) -> ErrorCode {
    match error.kind() {
        // The client disconnected.
        ErrorKind::UnexpectedEof
        | ErrorKind::ConnectionReset
        | ErrorKind::ConnectionAborted
        | ErrorKind::BrokenPipe => ErrorCode::PT03,
        // rustls reports all errors of the TLS protocol with this kind.
        ErrorKind::InvalidData => ErrorCode::PT04,
        _ => ErrorCode::PT07,
    }
}

/// Performs the server's side of a TLS handshake for a port with one of `chains`, within the configured
/// timeout. The client's next bytes must be its hello. Returns `None` if `stopped` is cancelled or the
/// handshake fails. A failure is counted and logged, and most failures are reported to the client by an alert.
///
/// Shutting the stream down sends `close_notify`. If the client disconnects without `close_notify`, the stream
/// ends as well.
pub(crate) async fn accept<S>(
    state: &ProxyState,
    addresses: ClientAddresses,
    stream: S,
    chains: &[HandlerChain],
    stopped: &CancellationToken,
) -> Option<(ClientTlsStream<S>, TlsSession)>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let began = clock::now();
    let mut name = None;
    let result = perform_handshake(state, addresses, stream, chains, &mut name);
    let result = tokio::time::timeout(state.config.tls_handshake_timeout, result);
    let result = tokio::select! {
        biased;
        () = stopped.cancelled() => return None,
        result = result => result.unwrap_or(Err(HandshakeFailure::TimedOut)),
    };
    match result {
        Ok(Some((stream, session, version))) => {
            state.metrics.app(session.app).record_handshake(version, clock::now() - began);
            Some((stream, session))
        }
        // The handshake was a TLS-ALPN-01 challenge, which is complete.
        Ok(None) => None,
        Err(failure) => {
            report_failure(state, addresses, &failure, name.as_ref());
            None
        }
    }
}

/// Reports a failed handshake. `name` is the server name that the client sent, if it belongs to an app.
fn report_failure(
    state: &ProxyState,
    addresses: ClientAddresses,
    failure: &HandshakeFailure,
    name: Option<&ServerName>,
) {
    let code = failure.code();
    state.metrics.tls.add(code, name);
    if !matches!(failure, HandshakeFailure::ClientLimit | HandshakeFailure::NameLimit(_))
        || state.handshakes.should_log()
    {
        let ClientAddresses { client, public, .. } = addresses;
        tracing::info!(%client, %public, %code, %failure, "a TLS handshake failed");
    }
}

/// Reports a client that did not start the handshake in time.
pub(crate) fn report_late_client(state: &ProxyState, addresses: ClientAddresses) {
    report_failure(state, addresses, &HandshakeFailure::TimedOut, None);
}

/// Refuses a TLS client on a port without TLS. The client gets an alert, so that it can report the reason.
pub(crate) async fn refuse(
    state: &ProxyState,
    addresses: ClientAddresses,
    stream: &mut (impl AsyncWrite + Unpin),
) {
    report_failure(state, addresses, &HandshakeFailure::NotTls, None);
    hello::send_alert(stream, UNRECOGNIZED_NAME).await;
}

/// Performs the handshake for [`accept`]. Returns `None` after a TLS-ALPN-01 challenge, and the TLS version with
/// the stream otherwise. `server_name` is set to the name that the client sent, if the name belongs to an app.
async fn perform_handshake<S>(
    state: &ProxyState,
    addresses: ClientAddresses,
    stream: S,
    chains: &[HandlerChain],
    server_name: &mut Option<ServerName>,
) -> Result<Option<(ClientTlsStream<S>, TlsSession, &'static str)>, HandshakeFailure>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    if !state.handshakes.allow_client(addresses.client.ip()) {
        // Send no alert: this would require reading the hello first, because closing a connection with unread
        // data resets it.
        return Err(HandshakeFailure::ClientLimit);
    }
    let mut hello = hello::read(stream).await.map_err(HandshakeFailure::Hello)?;
    let name = hello.client_hello().server_name().map(|name| name.trim_end_matches('.').to_ascii_lowercase());
    let key_exchange = KeyExchange::preferred_by(&hello.client_hello());
    if challenge::is_tls_alpn_01(&hello.client_hello())
        && let Some(challenge) =
            Box::pin(challenge::tls_alpn_01(state, name.as_deref().unwrap_or_default())).await
    {
        let config =
            config::challenge_config(&challenge, key_exchange).map_err(HandshakeFailure::Unusable)?;
        let mut stream = hello.into_stream(Arc::new(config)).await.map_err(HandshakeFailure::Handshake)?;
        tracing::info!(host = %challenge.host, client = %addresses.client, "an ACME challenge was answered in a TLS handshake (tls-alpn-01)");
        // No data follows the handshake (RFC 8737 section 4), so the CA may have disconnected already.
        let _gone = stream.shutdown().await;
        return Ok(None);
    }
    let is_pending = |cluster_view: &ClusterView| {
        let app = hosts::app(cluster_view, addresses.public.ip(), name.as_deref().unwrap_or_default());
        app.is_ok_and(|app| config_wait::is_port_pending(cluster_view, app, addresses.public.port()))
    };
    let cluster_view = config_wait::wait_while(state, is_pending).await;
    *server_name = name.clone().and_then(|name| {
        let app = hosts::app(&cluster_view, addresses.public.ip(), &name).ok()?.app.id;
        Some(ServerName { app, name })
    });
    let chosen = choose(state, &cluster_view, addresses, name, chains, key_exchange);
    let (app, chain, config) = match chosen {
        Ok(chosen) => chosen,
        Err(failure) => {
            let alert = if matches!(failure, HandshakeFailure::NameLimit(_)) {
                INTERNAL_ERROR
            } else {
                UNRECOGNIZED_NAME
            };
            hello::send_alert(&mut hello.io, alert).await;
            return Err(failure);
        }
    };
    let stream = hello.into_stream(Arc::new(config)).await.map_err(HandshakeFailure::Handshake)?;
    if stream.get_ref().1.handshake_kind() == Some(HandshakeKind::Resumed) {
        state.metrics.resumed.fetch_add(1, Ordering::Relaxed);
    }
    let http_version = match stream.get_ref().1.alpn_protocol() {
        Some(b"h2") => Some(HttpVersion::Http2),
        Some(b"http/1.1" | config::HTTP_10) => Some(HttpVersion::Http1),
        _ => None,
    };
    let version = match stream.get_ref().1.protocol_version() {
        Some(ProtocolVersion::TLSv1_2) => "1.2",
        _ => "1.3",
    };
    Ok(Some((ClientTlsStream::new(stream), TlsSession { app, chain, http_version }, version)))
}

/// Selects the app for a server name at the public address, and the TLS configuration of the app's port.
fn choose(
    state: &ProxyState,
    cluster_view: &ClusterView,
    addresses: ClientAddresses,
    name: Option<String>,
    chains: &[HandlerChain],
    key_exchange: KeyExchange,
) -> Result<(AppId, HandlerChain, ServerConfig), HandshakeFailure> {
    let server_name = name.as_deref().unwrap_or_default();
    let found = hosts::app(cluster_view, addresses.public.ip(), server_name).ok().and_then(|app| {
        let (chain, port) = hosts::service(app, addresses.public.port())?;
        let is_served = chains.contains(&chain)
            && hosts::is_open(&cluster_view.cluster_store, app, addresses.public, chain);
        is_served.then_some((app, chain, port))
    });
    let (Some((app, chain, port)), Some(certificates)) = (found, &state.config.certificates) else {
        return Err(HandshakeFailure::NoCertificate(name));
    };
    if !state.handshakes.allow_name(app.app.id, server_name) {
        return Err(HandshakeFailure::NameLimit(server_name.to_owned()));
    }
    let settings = TlsSettings::read(chain, port.tls_options.as_deref())
        .map_err(|error| HandshakeFailure::Unusable(error.to_string()))?;
    let public = addresses.public.ip();
    let is_default = hosts::is_default_name(cluster_view, app, public, server_name);
    let coverage = Coverage::of(chain, port.tls_options.as_deref());
    let certificate = |name: &str, is_default| {
        certificates
            .of(&cluster_view.cluster_store, app.app.id, name, is_default, coverage)
            .map_err(HandshakeFailure::Unusable)
    };
    let mut key = certificate(server_name, is_default)?;
    if key.is_none()
        && chain == HandlerChain::PgTls
        && let Some(default) = hosts::default_name(cluster_view, app, public)
    {
        // A PostgreSQL server always presents its certificate: many clients send no server name, and
        // verification is up to them.
        key = certificate(&default, true)?;
    }
    if key.is_none() && settings.self_signed {
        key = Some(certificates.self_signed().map_err(HandshakeFailure::Unusable)?);
    }
    let (key, tickets) = match (key, coverage) {
        (Some(key), Coverage::Any) => (key, state.config.tickets.as_ref()),
        // A client that resumes a session goes by the certificate of its first handshake, when the port may have had
        // other handlers.
        (Some(key), Coverage::OwnNames) => (key, None),
        (None, Coverage::Any) => return Err(HandshakeFailure::NoCertificate(name)),
        (None, Coverage::OwnNames) => return Err(HandshakeFailure::NoOwnCertificate(server_name.to_owned())),
    };
    Ok((app.app.id, chain, config(app.app.id, &settings, key, tickets, key_exchange)))
}
