//! Answers the challenges by which certificate authorities verify that a host name belongs to the cluster.
//! Every edge answers them, before it routes the request or selects a certificate, whichever node ordered the
//! certificate. Challenges are replicated to all edges before the CA is notified. An edge without the
//! challenge, for example after a restart, asks the node that orders certificates.

use std::sync::Arc;
use std::time::Duration;

use http::{Method, Uri, request};
use rustls::server::ClientHello;
use skein_cluster::certificates::ACME_ALPN;
use skein_model::cluster_view::ClusterView;
use skein_model::facts::{Challenge, ChallengeKind, Duty};
use skein_model::wire::Query;
use skein_model::{HostName, codec};

use crate::proxy::hosts;
use crate::proxy::state::ProxyState;

/// The path of HTTP-01 challenges (RFC 8555 section 8.3).
const HTTP_01_PATH: &str = "/.well-known/acme-challenge/";
/// The timeout for an answer of the node that orders certificates.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// The token of an HTTP-01 request.
pub(crate) fn token<'u>(method: &Method, uri: &'u Uri) -> Option<&'u str> {
    let token = uri.path().strip_prefix(HTTP_01_PATH)?;
    (!token.is_empty() && matches!(*method, Method::GET | Method::HEAD)).then_some(token)
}

/// The answer to an HTTP-01 request. `None` if the cluster did not order the certificate: an app may manage
/// its own certificates, and then gets the request.
pub(crate) async fn http_01(state: &ProxyState, parts: &request::Parts) -> Option<String> {
    let token = token(&parts.method, &parts.uri)?;
    let host = hosts::host(&parts.uri, &parts.headers).ok()?.parse().ok()?;
    let matches = |challenge: &Challenge| challenge.kind == ChallengeKind::Http01 && challenge.token == token;
    find_challenge(state, &host, matches).await.map(|challenge| challenge.answer.clone())
}

/// Whether a client is a certificate authority that uses TLS-ALPN-01: its hello offers no other protocol (RFC
/// 8737 section 4).
pub(crate) fn is_tls_alpn_01(hello: &ClientHello<'_>) -> bool {
    let mut offered = hello.alpn().into_iter().flatten();
    offered.next() == Some(ACME_ALPN.as_bytes()) && offered.next().is_none()
}

/// The TLS-ALPN-01 challenge for a server name.
pub(crate) async fn tls_alpn_01(state: &ProxyState, name: &str) -> Option<Arc<Challenge>> {
    let host = name.parse().ok()?;
    find_challenge(state, &host, |challenge| challenge.kind == ChallengeKind::TlsAlpn01).await
}

async fn find_challenge(
    state: &ProxyState,
    host: &HostName,
    matches: impl Fn(&Challenge) -> bool,
) -> Option<Arc<Challenge>> {
    let cluster_view = state.reader.load();
    let known = cluster_view.cluster_store.challenge(host.as_str()).filter(|challenge| matches(challenge));
    if let Some(challenge) = known {
        return Some(Arc::clone(challenge));
    }
    let challenge = query_orderer(state, &cluster_view, host).await?;
    matches(&challenge).then(|| Arc::new(challenge))
}

/// Asks the node that orders certificates for the challenge of a host name. `None` if that node has no
/// such challenge, if no other node orders certificates, if the cluster orders none for the name, if too many such
/// queries are in progress, or if the query fails.
async fn query_orderer(state: &ProxyState, cluster_view: &ClusterView, host: &HostName) -> Option<Challenge> {
    let facts = &cluster_view.cluster_store;
    let orderer = facts.lease(Duty::Certificates).filter(|lease| lease.node != state.config.node)?;
    if facts.hostname(host.as_str()).is_some_and(|hostname| !hostname.acme) {
        return None;
    }
    let _permit = state.challenge_queries.try_acquire().ok()?;
    let answer = state.backhaul.ask(orderer.node, Query::Challenge(host.clone()), ANSWER_TIMEOUT).await;
    let answer = answer.inspect_err(
        |error| tracing::warn!(%error, "no challenge received from the node that orders certificates"),
    );
    let challenge = answer.ok().filter(|answer| !answer.is_empty())?;
    codec::decode(&challenge)
        .inspect_err(|error| tracing::warn!(%error, "a challenge from another node can't be decoded"))
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_get_and_head_of_the_well_known_path_have_a_token() {
        let token = |method: Method, uri: &'static str| {
            let uri = Uri::from_static(uri);
            super::token(&method, &uri).map(str::to_owned)
        };
        assert_eq!(token(Method::GET, "/.well-known/acme-challenge/abc?x").as_deref(), Some("abc"));
        assert_eq!(
            token(Method::HEAD, "http://a.example/.well-known/acme-challenge/abc").as_deref(),
            Some("abc")
        );
        assert_eq!(token(Method::POST, "/.well-known/acme-challenge/abc"), None);
        assert_eq!(token(Method::GET, "/.well-known/acme-challenge/"), None);
        assert_eq!(token(Method::GET, "/x/.well-known/acme-challenge/abc"), None);
    }
}
