//! Joining a cluster, from both sides.
//!
//! The join token pins the CA's certificate, and the private key never leaves the new node.
//! The join uses a QUIC connection with its own ALPN protocol and one stream: the new node sends
//! its request, and the member answers with the certificate or the reason for the refusal.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quinn::crypto::rustls::QuicClientConfig;
use quinn::{Connection, ConnectionError, Endpoint, TransportConfig, TransportErrorCode};
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::CryptoProvider;
use rustls::server::ParsedCertificate;
use rustls::version::TLS13;
use rustls::{CertificateError, ClientConfig, RootCertStore};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use skein_model::wire::{JOIN_ALPNS, JoinRefusal, JoinReply, JoinRequest};
use skein_model::{NodeName, Random as _, RegionCode, codec};

use crate::backhaul::tls::{provider, unusable, verifies_tls13_signatures};
use crate::backhaul::{Counters, JOIN_ENDED, JoinPolicy, TlsError};
use crate::identity::{Identity, IdentityError, NodeKey, sha256};
use crate::token::{InvalidToken, JoinTokenText};
use skein_clock as clock;
use skein_entropy::Entropy;

/// The maximum size of a join request, in bytes.
const REQUEST_LIMIT: usize = 16 << 10;
/// The maximum size of a reply, in bytes. The reply lists all nodes.
const REPLY_LIMIT: usize = 256 << 10;
/// The timeout for one member's answer. The member needs a write to the cluster store.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(4);
/// The member's timeout for receiving the request, and again for delivering the answer.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a member is asked that does not answer the handshake. It may be busy, or behind a lossy link.
const SILENT_ROUNDS: u32 = 3;
/// The interval at which a joining node sends keep-alive packets, so that the connection does not time out
/// while the cluster store decides.
const KEEP_ALIVE: Duration = Duration::from_secs(1);

/// The properties of a new node.
#[derive(Debug, Clone)]
pub struct JoinArgs {
    /// The directory for the node's key and identity.
    pub data_dir: PathBuf,
    /// The requested name. If `None`, the cluster generates a name.
    pub name: Option<NodeName>,
    pub region: RegionCode,
    /// The address at which other nodes reach the node's backhaul.
    pub backhaul: SocketAddr,
}

/// Why a node did not join.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JoinError {
    /// The text is not a valid join token.
    #[error(transparent)]
    Token(#[from] InvalidToken),
    /// The cluster refused the node, for example because the token is wrong, expired or used up, or because
    /// the name is taken.
    #[error("the cluster refused the join: {0}")]
    Refused(String),
    /// Members answered, but none could decide before the retries ended. The text is the reason
    /// from the last member. The node may have been admitted; joining again with the same key is
    /// safe.
    #[error("the cluster could not decide on the join: {0}")]
    Undecided(String),
    /// No member could be reached, or none proved to belong to the token's cluster. The list has the error
    /// for each member.
    #[error("no member of the cluster could be asked to join: {}", .0.join("; "))]
    Unreachable(Vec<String>),
    /// The node and the members have addresses of different versions of IP.
    #[error(transparent)]
    Family(#[from] OtherFamily),
    /// The reply or a stored file does not match this node.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// TLS could not be set up.
    #[error(transparent)]
    Tls(#[from] TlsError),
}

/// A node and a member can't connect, because one has an IPv4 address and the other an IPv6 address.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the new node has the address {own} and the cluster's nodes have addresses such as {member}, but all nodes must use \
     the same version of IP with each other; give it an address of that version (`advertise`, `backhaul_bind`). \
     Clients can still use both versions"
)]
pub struct OtherFamily {
    own: IpAddr,
    member: IpAddr,
}

/// Checks that a new node has the version of IP of some member.
pub fn check_family(own: IpAddr, members: &[SocketAddr]) -> Result<(), OtherFamily> {
    let is_v4 = |ip: IpAddr| ip.to_canonical().is_ipv4();
    match members.first() {
        Some(member) if members.iter().all(|member| is_v4(member.ip()) != is_v4(own)) => {
            Err(OtherFamily { own, member: member.ip() })
        }
        Some(_) | None => Ok(()),
    }
}

/// Connects from a new port to the backhaul of a member, so that no earlier traffic has opened a firewall.
///
/// # Errors
/// Why no member of the cluster with this CA has answered.
pub async fn reach(member: SocketAddr, authority_sha256: [u8; 32]) -> Result<(), String> {
    let config = client_config(authority_sha256).map_err(|error| error.to_string())?;
    let (endpoint, connection) = connect(member, config).await.map_err(|error| error.to_string())?;
    connection
        .inspect(|connection| connection.close(JOIN_ENDED, b""))
        .ok_or("it has too many connections now")?;
    endpoint.wait_idle().await;
    Ok(())
}

/// Joins a cluster. Asks the members in the token one after the other and stores the identity from
/// the first member that admits the node. If none does and one of them could not decide or did not
/// answer the request, all are asked again for up to a minute. The node's key is stored before the
/// first request.
///
/// # Errors
/// [`JoinError`]. The refusal of a member is final; an unreachable member is skipped. If members are only silent, the
/// join fails after the third round.
pub async fn join(token: &str, args: JoinArgs) -> Result<(Identity, JoinReply), JoinError> {
    join_within(token, args, &Retries::default()).await
}

/// The retry policy for members that cannot decide yet.
#[derive(Debug)]
struct Retries {
    /// The longest pause after the first round. It doubles after each round.
    first: Duration,
    /// The longest pause after any round.
    longest: Duration,
    /// The time limit for all retries, measured from the start of the first round.
    within: Duration,
    answer_timeout: Duration,
}

impl Default for Retries {
    fn default() -> Self {
        // A cluster store that lost its leader elects another within about two seconds.
        Self {
            first: Duration::from_millis(250),
            longest: Duration::from_secs(4),
            within: Duration::from_secs(60),
            answer_timeout: ANSWER_TIMEOUT,
        }
    }
}

async fn join_within(
    token: &str,
    args: JoinArgs,
    retries: &Retries,
) -> Result<(Identity, JoinReply), JoinError> {
    let token: JoinTokenText = token.parse()?;
    check_family(args.backhaul.ip(), &token.seeds)?;
    let key = NodeKey::load_or_create(&args.data_dir)?;
    let (id, secret) = token.credentials();
    let request = JoinRequest {
        token: id,
        secret,
        name: args.name,
        region: args.region,
        csr: key.certificate_request().map_err(IdentityError::from)?,
        backhaul: args.backhaul,
    };
    let reply = ask_until_decided(&token, &request, retries).await?;
    if sha256(&reply.authority) != token.authority_sha256 {
        let reason = "another CA than the token's".to_owned();
        return Err(IdentityError::Mismatch(reason).into());
    }
    let identity = Identity::from_reply(key, &reply)?;
    identity.save(&args.data_dir)?;
    Ok((identity, reply))
}

async fn ask_until_decided(
    token: &JoinTokenText,
    request: &JoinRequest,
    retries: &Retries,
) -> Result<JoinReply, JoinError> {
    let deadline = clock::now() + retries.within;
    let mut entropy = Entropy::default();
    let mut max_pause = retries.first;
    let mut silent_rounds = 0;
    let mut result = ask_seeds(token, request, retries.answer_timeout, &mut silent_rounds).await;
    while let Err(JoinError::Undecided(reason)) = &result {
        // The random part of the pause keeps nodes that join at the same time from retrying at the
        // same time.
        let pause = max_pause.mul_f64(0.5 + entropy.fraction() / 2.0);
        max_pause = (max_pause * 2).min(retries.longest);
        tracing::warn!(reason, again_in = ?pause, "the join is not decided yet");
        let retry = async {
            tokio::time::sleep(pause).await;
            ask_seeds(token, request, retries.answer_timeout, &mut silent_rounds).await
        };
        match tokio::time::timeout_at(deadline.into(), retry).await {
            Ok(answer) => result = answer,
            Err(_) => break,
        }
    }
    result
}

/// Asks each member once. `silent_rounds` counts the calls in which a member did not answer the handshake.
async fn ask_seeds(
    token: &JoinTokenText,
    request: &JoinRequest,
    answer_timeout: Duration,
    silent_rounds: &mut u32,
) -> Result<JoinReply, JoinError> {
    let config = client_config(token.authority_sha256)?;
    let mut failures = Vec::new();
    let mut undecided = None;
    let mut was_silent = false;
    for seed in &token.seeds {
        match tokio::time::timeout(answer_timeout, ask(*seed, config.clone(), request)).await {
            Ok(Ok(Ok(reply))) => return Ok(reply),
            Ok(Ok(Err(JoinRefusal::Final(reason)))) => return Err(JoinError::Refused(reason)),
            Ok(Ok(Err(JoinRefusal::NotNow(reason)))) => undecided = Some(reason),
            Ok(Err(failure)) => {
                was_silent |= matches!(failure, AskError::Silent);
                failures.push(format!("{seed}: {failure}"));
            }
            // The member may have admitted the node anyway. A repeated request with the same key
            // does not use the token again.
            Err(_) => undecided = Some(format!("{seed}: no answer in {answer_timeout:?}")),
        }
    }
    *silent_rounds += u32::from(was_silent);
    if was_silent && *silent_rounds < SILENT_ROUNDS {
        undecided.get_or_insert_with(|| failures.join("; "));
    }
    Err(undecided.map_or(JoinError::Unreachable(failures), JoinError::Undecided))
}

type Answer = Result<JoinReply, JoinRefusal>;

/// Why a member could not be asked.
#[derive(Debug, thiserror::Error)]
enum AskError {
    #[error("no answer in {} s", HANDSHAKE_TIMEOUT.as_secs())]
    Silent,
    #[error("{0}")]
    Failed(String),
}

fn failed(error: impl ToString) -> AskError {
    AskError::Failed(error.to_string())
}

/// The connection is `None` if the member has too many.
async fn connect(
    seed: SocketAddr,
    config: quinn::ClientConfig,
) -> Result<(Endpoint, Option<Connection>), AskError> {
    let bind_address: SocketAddr = match seed {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let endpoint = Endpoint::client(bind_address).map_err(failed)?;
    let connecting = endpoint.connect_with(config, seed, "join.skein").map_err(failed)?;
    let connection = match tokio::time::timeout(HANDSHAKE_TIMEOUT, connecting).await {
        Ok(Ok(connection)) => Some(connection),
        Ok(Err(ConnectionError::ConnectionClosed(close)))
            if close.error_code == TransportErrorCode::CONNECTION_REFUSED =>
        {
            None
        }
        Ok(Err(error)) => return Err(failed(error)),
        Err(_) => return Err(AskError::Silent),
    };
    Ok((endpoint, connection))
}

async fn ask(
    seed: SocketAddr,
    config: quinn::ClientConfig,
    request: &JoinRequest,
) -> Result<Answer, AskError> {
    let (endpoint, Some(connection)) = connect(seed, config).await? else {
        return Ok(Err(JoinRefusal::NotNow(format!("{seed} has too many connections now"))));
    };
    let answer = exchange(&connection, request).await;
    connection.close(JOIN_ENDED, b"");
    endpoint.wait_idle().await;
    match answer {
        Ok(bytes) => codec::decode(&bytes).map_err(failed),
        // The member may be overloaded, and it may have admitted the node.
        Err(error) => Ok(Err(JoinRefusal::NotNow(format!("{seed}: {error}")))),
    }
}

async fn exchange(connection: &Connection, request: &JoinRequest) -> Result<Vec<u8>, String> {
    let (mut send, mut receive) = connection.open_bi().await.map_err(|error| error.to_string())?;
    send.write_all(&codec::encode(request)).await.map_err(|error| error.to_string())?;
    send.finish().map_err(|error| error.to_string())?;
    receive.read_to_end(REPLY_LIMIT).await.map_err(|error| error.to_string())
}

/// Answers the request of a joining node and waits until the node closes the connection, or closes it
/// after a timeout. The connection has the limits of `backhaul::endpoint::unverified_transport`.
///
/// `format_level` is the newest format level that the joining node's binary reads.
pub(crate) async fn answer(
    connection: Connection,
    format_level: u32,
    policy: &dyn JoinPolicy,
    counters: &Counters,
) {
    // Connections accept datagrams because members need them. A joining node has no reason to send
    // any.
    let datagram = async {
        if connection.read_datagram().await.is_err() {
            // The connection is lost. The exchange below reports it.
            std::future::pending::<()>().await;
        }
    };
    tokio::select! {
        () = answer_request(&connection, format_level, policy, counters) => {}
        () = datagram => connection.close(JOIN_ENDED, b"a joining node sends no datagrams"),
    }
}

async fn answer_request(
    connection: &Connection,
    format_level: u32,
    policy: &dyn JoinPolicy,
    counters: &Counters,
) {
    let from = connection.remote_address();
    let received = tokio::time::timeout(CLIENT_TIMEOUT, async {
        let (send, mut receive) = connection.accept_bi().await.ok()?;
        let bytes = receive.read_to_end(REQUEST_LIMIT).await.ok()?;
        Some((send, codec::decode::<JoinRequest>(&bytes)))
    });
    let Ok(Some((mut send, request))) = received.await else {
        return connection.close(JOIN_ENDED, b"no request");
    };
    let answer = match request {
        Ok(_) if format_level < policy.level() => Err(JoinRefusal::Final(
            "this version of Skein is too old for the cluster; install the version that its nodes run"
                .to_owned(),
        )),
        Ok(request) => policy.join(request, from).await,
        Err(error) => Err(JoinRefusal::Final(format!("the request cannot be read: {error}"))),
    };
    let counter = if answer.is_ok() { &counters.joined } else { &counters.joins_refused };
    counter.fetch_add(1, Ordering::Relaxed);
    if let Err(JoinRefusal::Final(reason) | JoinRefusal::NotNow(reason)) = &answer {
        if counters.may_log_refusal() {
            tracing::warn!(%from, reason, "join refused");
        } else {
            tracing::debug!(%from, reason, "join refused");
        }
    }
    let delivery = async {
        send.write_all(&codec::encode(&answer)).await.ok()?;
        send.finish().ok()?;
        // The joining node closes the connection when it has received the answer.
        connection.closed().await;
        Some(())
    };
    if tokio::time::timeout(CLIENT_TIMEOUT, delivery).await.is_err() {
        connection.close(JOIN_ENDED, b"");
    }
}

fn client_config(authority_sha256: [u8; 32]) -> Result<quinn::ClientConfig, TlsError> {
    client_config_with_protocols(authority_sha256, &JOIN_ALPNS.map(|(_, name)| name))
}

fn client_config_with_protocols(
    authority_sha256: [u8; 32],
    protocols: &[&[u8]],
) -> Result<quinn::ClientConfig, TlsError> {
    let verifier = PinnedAuthorityVerifier { authority_sha256, provider: provider() };
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(unusable)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
    let mut transport = TransportConfig::default();
    transport.keep_alive_interval(Some(KEEP_ALIVE));
    let mut config =
        quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(config).map_err(unusable)?));
    config.transport_config(Arc::new(transport));
    Ok(config)
}

/// Accepts any certificate signed by the CA with this SHA-256. The name is not checked,
/// because any member may answer.
#[derive(Debug)]
struct PinnedAuthorityVerifier {
    authority_sha256: [u8; 32],
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for PinnedAuthorityVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let authority = intermediates
            .iter()
            .find(|certificate| sha256(certificate) == self.authority_sha256)
            .ok_or(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer))?;
        let mut roots = RootCertStore::empty();
        roots.add(authority.clone().into_owned())?;
        verify_server_cert_signed_by_trust_anchor(
            &ParsedCertificate::try_from(end_entity)?,
            &roots,
            &[],
            now,
            self.provider.signature_verification_algorithms.all,
        )?;
        Ok(ServerCertVerified::assertion())
    }

    verifies_tls13_signatures!();
}

#[cfg(test)]
mod tests;
