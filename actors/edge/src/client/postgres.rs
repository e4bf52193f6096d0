//! Starts TLS with PostgreSQL clients. A client either asks for TLS in the PostgreSQL protocol or starts
//! the handshake directly; `crate::protocol::pg_tls` decides what to answer.

use std::io;

use skein_model::AppId;
use skein_model::code::ErrorCode;
use skein_model::service::HandlerChain;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;

use crate::client::tls::{self, ClientTlsStream};
use crate::protocol::pg_tls::{MAX_DECISION_BYTES, Negotiation, NegotiationStep, tls_required_error};
use crate::proxy::state::ProxyState;
use crate::shared::batched_writer::BatchedWriter;
use crate::shared::client_addresses::ClientAddresses;

/// The ALPN protocol that a direct client must offer, so that clients of other protocols cannot be redirected
/// here.
const ALPN: &[u8] = b"postgresql";

/// How a client starts TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TlsStart {
    /// The client asked for TLS, and the edge agreed.
    Requested,
    /// The client's first bytes are a TLS handshake.
    Direct,
}

/// The reason why a client's TLS handshake does not begin.
#[derive(Debug, thiserror::Error)]
enum NoTls {
    #[error("it took too long")]
    TimedOut,
    #[error("the client does not use TLS")]
    PlainText,
    #[error("the client does not speak the PostgreSQL protocol")]
    NotPostgres,
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Starts TLS with a client, and returns the stream with its app. `None` if that fails, or `stopped` is cancelled.
pub(crate) async fn accept(
    state: &ProxyState,
    addresses: ClientAddresses,
    mut stream: TcpStream,
    stopped: &CancellationToken,
) -> Option<(ClientTlsStream<BatchedWriter>, AppId)> {
    let start = tokio::select! {
        biased;
        () = stopped.cancelled() => return None,
        start = tokio::time::timeout(state.config.tls_handshake_timeout, start_tls(&mut stream)) => start,
    };
    let start = match start.unwrap_or(Err(NoTls::TimedOut)) {
        Ok(start) => start,
        Err(why) => {
            let code = match &why {
                NoTls::TimedOut => ErrorCode::PT08,
                NoTls::PlainText | NoTls::NotPostgres => ErrorCode::PT04,
                NoTls::Io(error) => tls::io_error_code(error),
            };
            state.metrics.tls.add(code, None);
            let ClientAddresses { client, public, .. } = addresses;
            tracing::info!(%client, %public, %code, %why, "a PostgreSQL client did not start TLS");
            return None;
        }
    };
    let (stream, session) =
        tls::accept(state, addresses, BatchedWriter::new(stream), &[HandlerChain::PgTls], stopped).await?;
    (start == TlsStart::Requested || is_asked_for(&stream, addresses)).then_some((stream, session.app))
}

/// Whether a client that began with the TLS handshake has asked for PostgreSQL.
pub(crate) fn is_asked_for(stream: &ClientTlsStream<BatchedWriter>, addresses: ClientAddresses) -> bool {
    let is_asked = stream.alpn() == Some(ALPN);
    if !is_asked {
        tracing::info!(client = %addresses.client, "a direct TLS connection does not ask for PostgreSQL (ALPN)");
    }
    is_asked
}

/// Negotiates with a client until its next byte belongs to TLS. Reads no bytes beyond the client's request:
/// plain-text data that was sent together with the request reaches the TLS handshake and makes it fail.
async fn start_tls(stream: &mut TcpStream) -> Result<TlsStart, NoTls> {
    // If this fails, small writes are only delayed.
    let _ignored = stream.set_nodelay(true);
    let mut negotiation = Negotiation::default();
    loop {
        let mut first = [0];
        if stream.peek(&mut first).await? == 0 {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        // Only `Direct` matters here: other bytes are read and examined below.
        if negotiation.clone().next_step(&first) == NegotiationStep::Direct {
            return Ok(TlsStart::Direct);
        }
        let mut head = Vec::with_capacity(MAX_DECISION_BYTES);
        let step = loop {
            // Reading stops at the end of the client's request, so `Answer` and `AcceptTls` have no bytes left
            // to consume.
            let mut rest = stream.take((MAX_DECISION_BYTES - head.len()) as u64);
            if rest.read_buf(&mut head).await? == 0 {
                return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
            }
            let step = negotiation.next_step(&head);
            if step != NegotiationStep::Wait {
                break step;
            }
        };
        match step {
            NegotiationStep::Answer(_, byte) => stream.write_all(&[byte]).await?,
            NegotiationStep::AcceptTls(_, byte) => {
                stream.write_all(&[byte]).await?;
                return Ok(TlsStart::Requested);
            }
            NegotiationStep::NoTls(length) => {
                let rest = length.saturating_sub(head.len()) as u64;
                tokio::io::copy(&mut stream.take(rest), &mut tokio::io::sink()).await?;
                stream.write_all(&tls_required_error()).await?;
                stream.shutdown().await?;
                return Err(NoTls::PlainText);
            }
            NegotiationStep::Cancel => return Err(NoTls::PlainText),
            NegotiationStep::Wait | NegotiationStep::Direct | NegotiationStep::NotPostgres => {
                return Err(NoTls::NotPostgres);
            }
        }
    }
}
