//! The client for a certificate authority that supports ACME (RFC 8555). It manages the cluster's account
//! and handles one order at a time.

use std::time::Duration;

use instant_acme::{
    Account, AccountBuilder, AccountCredentials, AuthorizationStatus, CertificateIdentifier, ChallengeType,
    Error, ExternalAccountKey, Identifier, NewAccount, NewOrder, Order, OrderStatus, Problem, RetryPolicy,
};
use rustls::pki_types::CertificateDer;
use skein_cluster::BoxFuture;
use skein_cluster::certificates::CertificateRequest;
use skein_model::HostName;
use skein_model::domain::{CertificateProblem, Reason};
use skein_model::facts::{Challenge, ChallengeKind};

use crate::AcmeConfig;
use crate::http::Http;
use crate::renewals::SuggestedWindow;

/// The prefix of the type of an ACME problem (RFC 8555, section 6.7).
const PROBLEM_PREFIX: &str = "urn:ietf:params:acme:error:";
/// The polling schedule while the CA validates a host name or issues a certificate. The first poll
/// is after a quarter of a second, and the interval grows.
const POLL_POLICY: RetryPolicy = RetryPolicy::new()
    .initial_delay(Duration::from_millis(250))
    .backoff(1.5)
    .timeout(Duration::from_secs(120));

#[derive(Debug)]
pub(crate) struct OrderFailure {
    /// The description of the problem for users.
    pub(crate) trouble: CertificateProblem,
    /// The time at which the CA accepts further requests, in milliseconds since the Unix epoch, if
    /// the CA specified one.
    pub(crate) retry_at_ms: Option<u64>,
    /// The possible immediate reaction.
    pub(crate) recovery: Recovery,
}

/// The possible immediate reactions to a failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Recovery {
    /// None. The order is tried again later.
    Wait,
    /// Repeat the same request. The CA rejected the nonce, although the library has already tried
    /// several (RFC 8555, section 6.5).
    Retry,
    /// Create a new account, because the CA does not know this one.
    Register,
    /// Validate the host name with another challenge type.
    OtherChallenge {
        /// Whether the CA tried to validate the host name. Otherwise it does not offer the challenge type.
        has_validated: bool,
    },
}

/// Publishes a challenge. Returns once every live edge answers it.
pub(crate) type PublishChallenge<'a> =
    &'a (dyn Fn(Challenge) -> BoxFuture<'static, Result<(), CertificateProblem>> + Send + Sync);

/// An account at a certificate authority.
#[derive(Clone)]
pub(crate) struct Authority {
    account: Account,
    http: Http,
}

impl Authority {
    /// Creates an account. Returns it with its credentials as JSON.
    pub(crate) async fn register(
        config: &AcmeConfig,
        directory: &str,
    ) -> Result<(Self, Vec<u8>), OrderFailure> {
        let http = http_client(config)?;
        let contact: Vec<&str> = config.contact.iter().map(String::as_str).collect();
        let account =
            NewAccount { contact: &contact, terms_of_service_agreed: true, only_return_existing: false };
        let builder: AccountBuilder = Account::builder_with_http(Box::new(http.clone()));
        let external = config.external_account.as_ref();
        let external = external.map(|account| ExternalAccountKey::new(account.kid.clone(), &account.key));
        let registration = builder.create(&account, directory.to_owned(), external.as_ref()).await;
        let (account, credentials) = registration.map_err(|error| registration_failure(&http, error))?;
        let credentials =
            serde_json::to_vec(&credentials).map_err(|error| order_failure(&http, error.into()))?;
        Ok((Self { account, http }, credentials))
    }

    pub(crate) async fn open(config: &AcmeConfig, credentials: &[u8]) -> Result<Self, OrderFailure> {
        let http = http_client(config)?;
        let credentials: AccountCredentials =
            serde_json::from_slice(credentials).map_err(|error| order_failure(&http, error.into()))?;
        let builder = Account::builder_with_http(Box::new(http.clone()));
        let account =
            builder.from_credentials(credentials).await.map_err(|error| order_failure(&http, error))?;
        // `acme.contact` may have changed since the account was created. Orders work without the update.
        let contacts: Vec<&str> = config.contact.iter().map(String::as_str).collect();
        if !contacts.is_empty()
            && let Err(error) = account.update_contacts(&contacts).await
        {
            tracing::warn!(%error, "the certificate authority did not take `acme.contact`");
        }
        Ok(Self { account, http })
    }

    /// Returns the renewal window that the CA suggests for a certificate (RFC 9773), or `None` if
    /// there is no suggestion.
    pub(crate) async fn suggested_window(&self, certificate: &[u8]) -> Option<SuggestedWindow> {
        let id = identifier(certificate)?;
        match self.account.renewal_info(&id).await {
            Ok((info, retry_after)) => {
                // A time before 1970 is invalid, and the window then counts as no suggestion.
                let ms =
                    |time: time::OffsetDateTime| (time.unix_timestamp_nanos() / 1_000_000).try_into().ok();
                let window = (ms(info.suggested_window.start)?, ms(info.suggested_window.end)?);
                Some(SuggestedWindow { window, retry_after })
            }
            Err(Error::Unsupported(_)) => None,
            Err(error) => {
                tracing::debug!(%error, "the CA did not say when to renew a certificate");
                None
            }
        }
    }

    /// Creates an order. Some CAs exempt an order from rate limits if it names the certificate that
    /// it replaces.
    async fn create_order(&self, host: &HostName, replaced: Option<&[u8]>) -> Result<Order, Error> {
        let identifiers = [Identifier::Dns(host.to_string())];
        if let Some(replaced) = replaced.and_then(identifier) {
            match self.account.new_order(&NewOrder::new(&identifiers).replaces(replaced)).await {
                // The certificate was already replaced, or another CA issued it.
                Err(Error::Api(problem))
                    if problem.status.is_some_and(|status| matches!(status, 400..=409)) =>
                {
                    tracing::debug!(%host, %problem, "the CA does not accept the order as a replacement");
                }
                Err(Error::Unsupported(_)) => {}
                result => return result,
            }
        }
        self.account.new_order(&NewOrder::new(&identifiers)).await
    }

    /// Orders a certificate for a host name and validates the name with one challenge type. Returns the
    /// certificate chain in PEM format.
    pub(crate) async fn order_certificate(
        &self,
        host: &HostName,
        request: &CertificateRequest,
        kind: ChallengeKind,
        replaced: Option<&[u8]>,
        now_ms: u64,
        publish: PublishChallenge<'_>,
    ) -> Result<String, OrderFailure> {
        let certificate = async {
            let mut order = self.create_order(host, replaced).await?;
            self.answer_challenges(&mut order, host, kind, now_ms, publish).await?;
            // An order is ready at once if the CA has recently validated the name.
            if order.state().status != OrderStatus::Ready {
                match order.poll_ready(&POLL_POLICY).await {
                    Ok(OrderStatus::Ready) => {}
                    // The order itself rarely contains the reason for a failed validation.
                    Ok(_) => return Err(self.validation_error(&mut order, None).await),
                    Err(Error::Api(problem)) => {
                        return Err(self.validation_error(&mut order, Some(problem)).await);
                    }
                    Err(error) => return Err(error.into()),
                }
            }
            order.finalize_csr(&request.csr).await?;
            Ok(order.poll_certificate(&POLL_POLICY).await?)
        };
        certificate.await.map_err(|error| match error {
            OrderError::Error(error) => order_failure(&self.http, error),
            OrderError::ValidationFailed(problem) => OrderFailure {
                recovery: Recovery::OtherChallenge { has_validated: true },
                ..failure_of_problem(&self.http, &problem)
            },
            OrderError::Trouble(trouble) => {
                OrderFailure { trouble, retry_at_ms: None, recovery: Recovery::Wait }
            }
            OrderError::NotOffered => OrderFailure {
                trouble: CertificateProblem::new(
                    Reason::NameRefused,
                    "the CA offers no challenge type that can validate this name",
                ),
                retry_at_ms: None,
                recovery: Recovery::OtherChallenge { has_validated: false },
            },
        })
    }

    /// Publishes the answers to the order's challenges on every edge, and then tells the CA to
    /// validate them.
    async fn answer_challenges(
        &self,
        order: &mut Order,
        host: &HostName,
        kind: ChallengeKind,
        now_ms: u64,
        publish: PublishChallenge<'_>,
    ) -> Result<(), OrderError> {
        let mut authorizations = order.authorizations();
        while let Some(authorization) = authorizations.next().await {
            let mut authorization = authorization?;
            if authorization.status == AuthorizationStatus::Valid {
                continue;
            }
            let challenge_type = match kind {
                ChallengeKind::TlsAlpn01 => ChallengeType::TlsAlpn01,
                ChallengeKind::Http01 => ChallengeType::Http01,
                ChallengeKind::Dns01 => ChallengeType::Dns01,
            };
            let Some(mut challenge) = authorization.challenge(challenge_type) else {
                return Err(OrderError::NotOffered);
            };
            let key = challenge.key_authorization();
            let answer = match kind {
                ChallengeKind::Http01 => key.as_str().to_owned(),
                ChallengeKind::TlsAlpn01 | ChallengeKind::Dns01 => key.dns_value(),
            };
            let host = host.clone();
            let token = challenge.token.clone();
            publish(Challenge { host, kind, token, answer, created_ms: now_ms })
                .await
                .map_err(OrderError::Trouble)?;
            challenge.set_ready().await?;
        }
        Ok(())
    }

    /// Returns the problem that the CA found when it validated the host name.
    async fn validation_error(&self, order: &mut Order, problem: Option<Problem>) -> OrderError {
        let mut authorizations = order.authorizations();
        while let Some(Ok(mut authorization)) = authorizations.next().await {
            let Ok(state) = authorization.refresh().await else { break };
            let error = state.challenges.iter().find_map(|challenge| challenge.error.clone());
            if let Some(error) = error {
                return OrderError::ValidationFailed(error);
            }
        }
        problem.map_or(OrderError::Error(Error::Str("the order is invalid")), OrderError::ValidationFailed)
    }
}

/// The reasons why an order stopped.
enum OrderError {
    Error(Error),
    /// The validation of the host name failed.
    ValidationFailed(Problem),
    Trouble(CertificateProblem),
    NotOffered,
}

impl From<Error> for OrderError {
    fn from(error: Error) -> Self {
        Self::Error(error)
    }
}

/// The id of a certificate in RFC 9773; `None` if the certificate has no authority key identifier.
fn identifier(certificate: &[u8]) -> Option<CertificateIdentifier<'static>> {
    let certificate = CertificateDer::from(certificate);
    CertificateIdentifier::try_from(&certificate).ok().map(CertificateIdentifier::into_owned)
}

fn http_client(config: &AcmeConfig) -> Result<Http, OrderFailure> {
    Http::new(&config.roots).map_err(|error| OrderFailure {
        trouble: CertificateProblem::new(Reason::AuthorityUnreachable, &error),
        retry_at_ms: None,
        recovery: Recovery::Wait,
    })
}

fn failure_of_problem(http: &Http, problem: &Problem) -> OrderFailure {
    let kind = problem.r#type.as_deref().unwrap_or_default();
    let parts = problem.subproblems.iter().filter_map(|part| part.detail.as_deref());
    let details: Vec<&str> = problem.detail.as_deref().into_iter().chain(parts).collect();
    let recovery = match kind.strip_prefix(PROBLEM_PREFIX) {
        Some("badNonce") => Recovery::Retry,
        Some("accountDoesNotExist") => Recovery::Register,
        _ => Recovery::Wait,
    };
    let trouble = CertificateProblem::of_problem(kind, &details.join("; "));
    OrderFailure { trouble, retry_at_ms: http.take_retry_at_ms(), recovery }
}

/// Maps an error of the request for a new account. Which type means a wrong external account is up to
/// the CA (RFC 8555 section 7.3.4), and these types have other meanings in an order.
fn registration_failure(http: &Http, error: Error) -> OrderFailure {
    let kind = if let Error::Api(problem) = &error { problem.r#type.as_deref() } else { None };
    let kind = kind.and_then(|kind| kind.strip_prefix(PROBLEM_PREFIX));
    let is_refused = matches!(kind, Some("unauthorized" | "malformed"));
    let mut failure = order_failure(http, error);
    if is_refused {
        failure.trouble.reason = Reason::AccountRefused;
    }
    failure
}

fn order_failure(http: &Http, error: Error) -> OrderFailure {
    if let Error::Api(problem) = &error {
        return failure_of_problem(http, problem);
    }
    let is_unreachable = matches!(error, Error::Other(_) | Error::InvalidUri(_) | Error::Http(_));
    let reason = if is_unreachable { Reason::AuthorityUnreachable } else { Reason::AuthorityFailed };
    // The library's message names the request. The cause is in the chain of sources.
    let mut message = error.to_string();
    let mut cause = std::error::Error::source(&error);
    while let Some(deeper) = cause {
        message = format!("{message}: {deeper}");
        cause = deeper.source();
    }
    let trouble = CertificateProblem::new(reason, &message);
    OrderFailure { trouble, retry_at_ms: http.take_retry_at_ms(), recovery: Recovery::Wait }
}

#[cfg(test)]
mod tests;
