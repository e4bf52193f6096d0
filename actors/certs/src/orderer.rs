//! Verifies host names and orders and renews their certificates, while this node holds the lease for
//! certificates.
//!
//! [`skein_model::domain::due::due`] decides which work is due and when. The lease is taken when work is due
//! and released when none is left, so an idle cluster writes nothing to the cluster store. Each node asks the
//! CA for the suggested renewal times itself, without the lease.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use skein_clock as clock;
use skein_cluster::certificates::CertificateRequest;
use skein_cluster::identity::DataKey;
use skein_cluster::sealed::acme_account_context as context;
use skein_cluster::{BoxFuture, ClusterViewReader};
use skein_entropy::Entropy;
use skein_events::EventKind;
use skein_model::domain::due::{CertificateAction, DueHost};
use skein_model::domain::{CertificateProblem, Configured, ExpectedRecords, Reason, Records, due};
use skein_model::facts::{
    AcmeAccount, Certificate, Challenge, ChallengeKind, Command, Duty, Facts, Issuance, Lease, Refusal,
    Source,
};
use skein_model::{AppId, HostName, NodeNumber, Random as _};
use skein_progress as progress;
use skein_storage::cluster_store::{ClusterStore, ProposeError};
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::authority::{Authority, OrderFailure, Recovery};
use crate::renewals::{Renewals, SuggestedWindow};
use crate::validation_limit::ValidationLimit;
use crate::{AcmeConfig, Resolver};

/// The duration of the lease, which is renewed after half of it. If the node dies, another node takes over
/// after this time.
const LEASE_MS: u64 = 30_000;
/// The maximum number of host names that are processed concurrently.
const MAX_CONCURRENT: usize = 8;
/// The minimum and the maximum wait for due work. A change of the cluster store ends the wait earlier.
const CHECK_INTERVAL: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(3600));
/// Changes of the cluster store within this time are handled together.
const DEBOUNCE: Duration = Duration::from_millis(20);
/// The least time between two looks at the ports of all apps.
const PORTS_INTERVAL: Duration = Duration::from_secs(1);
/// The time to wait until this node's copy of the cluster store contains a change that the node has made.
const APPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// After this many failures, an order is not repeated immediately.
const MAX_TRIES: usize = 5;

/// Returns once every live node has seen all changes that this node had seen. The error names the nodes
/// that have not.
pub type Barrier = Arc<dyn Fn() -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// Verifies host names and orders certificates, on one node.
pub struct Orderer {
    config: AcmeConfig,
    node: NodeNumber,
    cluster_store: ClusterStore,
    resolver: Resolver,
    data_key: DataKey,
    barrier: Barrier,
    /// Locked while the account is created or opened, so that only one is created.
    authority: Mutex<Option<Authority>>,
    validation_limit: std::sync::Mutex<ValidationLimit>,
}

impl std::fmt::Debug for Orderer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Orderer").field("node", &self.node).finish_non_exhaustive()
    }
}

/// Returns when other apps than `known` can't use the wildcard. Ports come by gossip, and not by the cluster store.
async fn until_other_apps_need_own(reader: &ClusterViewReader, known: &BTreeSet<AppId>) {
    let mut versions = reader.watch();
    loop {
        versions.mark_unchanged();
        if reader.load().apps_that_need_own_certificates() != *known {
            return;
        }
        if versions.changed().await.is_err() {
            return std::future::pending().await;
        }
        tokio::time::sleep(PORTS_INTERVAL).await;
    }
}

/// A host name and its state when the work on it started.
struct PendingHost {
    host: HostName,
    app: AppId,
    expected: ExpectedRecords,
    last: Option<Arc<Issuance>>,
}

impl Orderer {
    /// Returns the orderer of this node. The credentials of the ACME account are stored in the cluster store,
    /// encrypted with `data_key`.
    pub fn new(
        config: AcmeConfig,
        node: NodeNumber,
        cluster_store: ClusterStore,
        resolver: Resolver,
        data_key: DataKey,
        barrier: Barrier,
    ) -> Self {
        let (authority, validation_limit) = Default::default();
        Self { config, node, cluster_store, resolver, data_key, barrier, authority, validation_limit }
    }

    /// Processes host names until cancelled. `reader` tells which apps can't use the wildcard.
    pub async fn run(self: Arc<Self>, reader: ClusterViewReader, cancel: CancellationToken) {
        let mut states = self.cluster_store.watch();
        let mut work = JoinSet::new();
        let mut busy = BTreeSet::new();
        let mut lease_end_ms = 0;
        let mut renewals = Renewals::default();
        let mut window_queries = JoinSet::new();
        loop {
            let (_, facts) = states.borrow_and_update().clone();
            let now_ms = clock::unix_ms();
            let mut next_query_ms = u64::MAX;
            if self.config.directory.is_some() && window_queries.is_empty() {
                let (next, at_ms) = renewals.next(&facts, now_ms);
                next_query_ms = at_ms;
                if let Some(certificate) = next {
                    let this = Arc::clone(&self);
                    window_queries
                        .spawn(async move { (this.suggested_window(&certificate).await, certificate) });
                }
            }
            let suggested = |certificate: &Certificate| renewals.renewal_time_ms(certificate);
            let need_own = reader.load().apps_that_need_own_certificates();
            let mut due_hosts = due::due(&facts, self.config.directory.is_some(), &need_own, &suggested);
            due_hosts.retain(|due| {
                due.need == CertificateAction::Proof || !renewals.is_unasked(&facts, &due.host)
            });
            let mut idle = due_hosts.iter().filter(|due| !busy.contains(&due.host));
            let ready: Vec<&DueHost> = idle.by_ref().take_while(|due| due.at_ms <= now_ms).collect();
            let mut wake_ms =
                due_hosts.iter().map(|due| due.at_ms).find(|at| *at > now_ms).unwrap_or(u64::MAX);
            if !ready.is_empty() || !work.is_empty() {
                if lease_end_ms <= now_ms + LEASE_MS / 2 {
                    lease_end_ms = progress::step("take the lease", self.take_lease(&facts, now_ms)).await;
                }
                // Renew this node's lease after half of it. A lease of another node can expire without a change of
                // the cluster store.
                let lease_check_ms =
                    if lease_end_ms > now_ms { lease_end_ms - LEASE_MS / 2 } else { now_ms + LEASE_MS / 2 };
                wake_ms = wake_ms.min(lease_check_ms);
                if lease_end_ms > now_ms {
                    for due in ready.into_iter().take(MAX_CONCURRENT.saturating_sub(work.len())) {
                        busy.insert(due.host.clone());
                        let this = Arc::clone(&self);
                        let due = due.clone();
                        let facts = Arc::clone(&facts);
                        work.spawn(progress::inherit(async move {
                            this.process_host(&due, &facts).await;
                            due.host
                        }));
                    }
                }
            } else if lease_end_ms > now_ms {
                self.release_lease(now_ms).await;
                lease_end_ms = 0;
            }
            progress::pending(busy.iter().map(|host| format!("check or order {host}")));
            if busy.is_empty() {
                progress::succeeded();
            }
            let wait = Duration::from_millis(wake_ms.min(next_query_ms).saturating_sub(now_ms))
                .clamp(CHECK_INTERVAL.0, CHECK_INTERVAL.1);
            tokio::select! {
                () = cancel.cancelled() => break,
                () = tokio::time::sleep(wait) => {}
                () = until_other_apps_need_own(&reader, &need_own), if facts.wildcard().is_some() => {}
                changed = states.changed() => {
                    if changed.is_err() {
                        break;
                    }
                    // Wait for further changes, to handle them together.
                    tokio::time::sleep(DEBOUNCE).await;
                }
                Some(answer) = window_queries.join_next() => match answer {
                    Ok((suggested, certificate)) => {
                        renewals.record_response(&certificate, suggested, clock::unix_ms());
                    }
                    Err(error) => tracing::error!(%error, "requesting the renewal time of a certificate failed"),
                },
                Some(done) = work.join_next() => match done {
                    Ok(host) => _ = busy.remove(&host),
                    // A task panicked. The error does not tell which host name it processed, so all tasks end
                    // and their host names are processed again.
                    Err(error) => {
                        tracing::error!(%error, "checking the certificate of a host name failed");
                        work.shutdown().await;
                        busy.clear();
                    }
                },
            }
        }
        work.shutdown().await;
    }

    /// Takes or renews the lease. Returns the time at which it expires, or 0 if another node holds it.
    async fn take_lease(&self, facts: &Facts, now_ms: u64) -> u64 {
        let held = facts.lease(Duty::Certificates);
        if held.is_some_and(|held| held.node != self.node && held.holds_at(now_ms)) {
            return 0;
        }
        let lease = Lease { duty: Duty::Certificates, node: self.node, until_ms: now_ms + LEASE_MS };
        match self.cluster_store.propose(Command::TakeLease { lease }).await {
            Ok(_) => lease.until_ms,
            Err(ProposeError::Refused(Refusal::LeaseHeld(_))) => 0,
            Err(error) => {
                tracing::warn!(%error, "certificates of host names cannot be checked or ordered");
                progress::failed(error);
                0
            }
        }
    }

    async fn release_lease(&self, now_ms: u64) {
        let lease = Lease { duty: Duty::Certificates, node: self.node, until_ms: now_ms };
        if let Err(error) = self.cluster_store.propose(Command::TakeLease { lease }).await {
            tracing::debug!(%error, "the lease for ordering certificates was not released; it expires by itself");
        }
    }

    /// Writes to the cluster store and waits until this node's copy contains the change, because the next
    /// decision depends on that copy.
    async fn propose(&self, command: Command) -> Result<(), ProposeError> {
        let (_, index) = self.cluster_store.propose(command).await?;
        let mut states = self.cluster_store.watch();
        let applied = states.wait_for(|(applied, _)| *applied >= index);
        match tokio::time::timeout(APPLY_TIMEOUT, applied).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(ProposeError::Stopped("this node ends".to_owned())),
            Err(_) => Err(ProposeError::Timeout),
        }
    }

    async fn propose_or_log(&self, command: Command) -> bool {
        let result = self.propose(command).await;
        if let Err(error) = &result {
            // A host name is checked again later, and the missing result is then written. An ACME account
            // that is not stored is used until this node stops, and then replaced.
            tracing::warn!(%error, "the cluster store did not store the result of a host name's check or order");
            progress::failed(error);
        }
        result.is_ok()
    }

    /// Does the work that is due for one host name, and stores the result in the cluster store.
    async fn process_host(self: &Arc<Self>, due: &DueHost, facts: &Facts) {
        let host = &due.host;
        let Some(hostname) = facts.hostname(host.as_str()) else { return };
        let Some(expected) = ExpectedRecords::of(facts, hostname) else { return };
        let last = facts.issuance(host.as_str()).cloned();
        let pending = PendingHost { host: host.clone(), app: hostname.app, expected, last };
        let records = self.resolver.records(host).await;
        let configured = pending.expected.configured(&records);
        let proof = pending.expected.proof(&records);
        if let Some(proof) = proof.filter(|proof| facts.proof(host.as_str()) != Some(*proof)) {
            let app = pending.app;
            if !self.propose_or_log(Command::ProveHostname { app, name: host.clone(), proof }).await {
                return;
            }
        }
        let failed = match due.need {
            CertificateAction::Proof if !pending.expected.needs_no_proof && proof.is_none() => {
                Some(retry_later(pending.expected.ownership_trouble(&records)))
            }
            CertificateAction::Proof => {
                hostname.acme.then(|| retry_later(CertificateProblem::new(Reason::NotConfigured, "")))
            }
            CertificateAction::Order => self.order(&pending, &records).await.err(),
        };
        if failed.is_none() {
            match due.need {
                CertificateAction::Proof => tracing::info!(%host, "a host name belongs to its app"),
                CertificateAction::Order => tracing::info!(%host, "a host name has a valid certificate"),
            }
        }
        self.record_outcome(&pending, failed, configured).await;
    }

    async fn record_outcome(
        &self,
        pending: &PendingHost,
        failed: Option<OrderFailure>,
        configured: Configured,
    ) {
        let host = &pending.host;
        let now_ms = clock::unix_ms();
        let Some(OrderFailure { trouble, retry_at_ms, .. }) = failed else {
            let host = host.clone();
            let trouble = None;
            let limited_ms = None;
            let failures = 0;
            let next_ms = 0;
            let at_ms = now_ms;
            let issuance = Issuance { host, failures, next_ms, trouble, limited_ms, configured, at_ms };
            self.propose_or_log(Command::PutIssuance { issuance }).await;
            return;
        };
        let random = Entropy::default().next_u64();
        let message = trouble.message(&pending.expected);
        let code = trouble.reason.code();
        let issuance = due::after_failure(
            pending.last.as_deref(),
            host,
            trouble,
            configured,
            retry_at_ms,
            (now_ms, random),
        );
        let again_in_s = issuance.next_ms.saturating_sub(now_ms) / 1_000;
        tracing::info!(%host, code, message, again_in_s, "a host name has no valid certificate");
        progress::failed(format_args!("{host}: {message}"));
        self.propose_or_log(Command::PutIssuance { issuance }).await;
    }

    /// Orders a certificate. Tries each challenge type that is possible for the host name until one
    /// succeeds.
    async fn order(self: &Arc<Self>, pending: &PendingHost, records: &Records) -> Result<(), OrderFailure> {
        if let Some(trouble) = pending.expected.trouble(records) {
            return Err(retry_later(trouble));
        }
        let mut event = skein_events::event(
            EventKind::CertificateOrder,
            format!("a certificate for {} is ordered", pending.host),
        );
        if !pending.expected.is_of_cluster {
            event = event.of_app(pending.app);
        }
        let ordered = self.try_challenge_types(pending, &pending.expected.possible_challenges(records)).await;
        let error = ordered.as_ref().err().map(|failure| failure.trouble.message(&pending.expected));
        skein_events::finish(event.with_error(error));
        if ordered.is_err() {
            self.propose_or_log(Command::EndChallenge { host: pending.host.clone() }).await;
        }
        ordered
    }

    async fn try_challenge_types(
        self: &Arc<Self>,
        pending: &PendingHost,
        challenge_types: &[ChallengeKind],
    ) -> Result<(), OrderFailure> {
        let certificate_error = |error: &dyn std::fmt::Display| {
            retry_later(CertificateProblem::new(Reason::BadCertificate, &error.to_string()))
        };
        let request = CertificateRequest::new(&pending.host).map_err(|error| certificate_error(&error))?;
        let this = Arc::clone(self);
        let publish = move |challenge: Challenge| -> BoxFuture<'static, Result<(), CertificateProblem>> {
            let this = Arc::clone(&this);
            Box::pin(async move { this.publish_challenge(challenge).await })
        };
        let facts = self.cluster_store.state();
        let replaced = facts
            .certificate(pending.host.as_str(), Source::Acme)
            .and_then(|certificate| certificate.chain.first());
        let mut challenge_types = challenge_types.iter().peekable();
        let mut tries = 0;
        let mut last_failure = None;
        while let Some(challenge_type) = challenge_types.peek() {
            let authority = self.authority().await?;
            let now_ms = clock::unix_ms();
            let reached_until = self.validation_limit().reached_until(&pending.host, now_ms);
            if let Some(until_ms) = reached_until {
                let limited = || {
                    retry_later(CertificateProblem::new(
                        Reason::RateLimited,
                        "five validations have failed within an hour",
                    ))
                };
                return Err(OrderFailure {
                    retry_at_ms: Some(until_ms),
                    ..last_failure.unwrap_or_else(limited)
                });
            }
            let replaced = replaced.map(Vec::as_slice);
            match authority
                .order_certificate(&pending.host, &request, **challenge_type, replaced, now_ms, &publish)
                .await
            {
                Ok(chain) => {
                    let issued =
                        request.import_issued(&pending.host, &chain, &self.data_key, clock::unix_ms());
                    let certificate = issued.map_err(|error| certificate_error(&error))?;
                    let put = self.propose(Command::PutCertificate { app: pending.app, certificate });
                    put.await.map_err(|error| certificate_error(&error))?;
                    return Ok(());
                }
                Err(failed) => {
                    tries += 1;
                    if failed.recovery == (Recovery::OtherChallenge { has_validated: true }) {
                        self.validation_limit().record_failure(&pending.host, clock::unix_ms());
                    }
                    let host = &pending.host;
                    tracing::debug!(%host, way = ?challenge_type, ?failed, "a certificate order failed");
                    match failed.recovery {
                        Recovery::Retry if tries < MAX_TRIES => {}
                        Recovery::Register if tries < MAX_TRIES => {
                            let mut account = self.authority.lock().await;
                            *account = Some(self.register().await?);
                        }
                        Recovery::OtherChallenge { .. } if challenge_types.len() > 1 => {
                            challenge_types.next();
                            last_failure = Some(failed);
                        }
                        Recovery::Wait
                        | Recovery::Retry
                        | Recovery::Register
                        | Recovery::OtherChallenge { .. } => {
                            return Err(failed);
                        }
                    }
                }
            }
        }
        Err(retry_later(CertificateProblem::new(Reason::NoAddress, "")))
    }

    /// Publishes a challenge. Returns once every live edge answers it.
    async fn publish_challenge(&self, challenge: Challenge) -> Result<(), CertificateProblem> {
        let edges_behind = |why: String| CertificateProblem::new(Reason::EdgesBehind, &why);
        let put = self.propose(Command::PutChallenge { challenge });
        put.await.map_err(|error| edges_behind(error.to_string()))?;
        (self.barrier)().await.map_err(edges_behind)
    }

    fn validation_limit(&self) -> std::sync::MutexGuard<'_, ValidationLimit> {
        self.validation_limit.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    /// Returns the renewal window that the CA suggests for a certificate. Creates no account just
    /// for this request.
    async fn suggested_window(&self, certificate: &Certificate) -> Option<SuggestedWindow> {
        let authority = match self.existing_authority().await {
            Ok(authority) => authority?,
            Err(failed) => {
                tracing::debug!(?failed, "the CA cannot be asked when to renew certificates");
                return None;
            }
        };
        authority.suggested_window(certificate.chain.first()?).await
    }

    /// Returns the cluster's ACME account. Opens or creates it on the first call.
    async fn authority(&self) -> Result<Authority, OrderFailure> {
        if let Some(authority) = self.existing_authority().await? {
            return Ok(authority);
        }
        let mut account = self.authority.lock().await;
        if let Some(authority) = &*account {
            return Ok(authority.clone());
        }
        Ok(account.insert(self.register().await?).clone())
    }

    /// Returns the cluster's existing ACME account, or `None` if none was created yet.
    async fn existing_authority(&self) -> Result<Option<Authority>, OrderFailure> {
        let mut authority = self.authority.lock().await;
        if authority.is_none() {
            let directory = self.directory()?;
            let known = self.cluster_store.state().acme_account(directory).cloned();
            let credentials = known.and_then(|known| {
                let decrypted = self.data_key.open(context(directory), &known.credentials);
                decrypted
                    .inspect_err(|error| {
                        tracing::warn!(%error, directory, "the cluster's ACME account can't be decrypted; the next order creates another one");
                    })
                    .ok()
            });
            if let Some(credentials) = credentials {
                *authority = Some(Authority::open(&self.config, &credentials).await?);
            }
        }
        Ok(authority.clone())
    }

    fn directory(&self) -> Result<&str, OrderFailure> {
        let directory = self.config.directory.as_deref();
        directory.ok_or_else(|| retry_later(CertificateProblem::new(Reason::NotConfigured, "")))
    }

    /// Creates a new ACME account, which replaces an existing one.
    async fn register(&self) -> Result<Authority, OrderFailure> {
        let directory = self.directory()?;
        let (authority, credentials) = Authority::register(&self.config, directory).await?;
        let credentials = self.data_key.seal(context(directory), &credentials);
        let account = AcmeAccount { directory: directory.to_owned(), credentials };
        self.propose_or_log(Command::PutAcmeAccount { account }).await;
        tracing::info!(directory, "the cluster has a new account at a certificate authority");
        Ok(authority)
    }
}

fn retry_later(trouble: CertificateProblem) -> OrderFailure {
    OrderFailure { trouble, retry_at_ms: None, recovery: Recovery::Wait }
}
