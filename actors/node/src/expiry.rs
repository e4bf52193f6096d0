//! Logs certificates that expire soon, once a day for each. The cluster store's leader reports the certificates of host
//! names; every node reports its own certificate and the cluster's certificate authority.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use skein_clock as clock;
use skein_cluster::identity::{Identity, expires_at_ms};
use skein_cluster::{ClusterViewReader, certificate_time};
use skein_model::facts::{Facts, Source};
use skein_model::{AppId, HostName, NodeNumber};
use skein_progress as progress;
use skein_storage::cluster_store::ClusterStore;
use tokio_util::sync::CancellationToken;

/// The interval between checks of the certificates of host names.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// How often the clock is read to find out whether the daily check of the node's certificate is due.
const CLOCK_INTERVAL: Duration = Duration::from_secs(1);
/// A day in milliseconds. Also the interval between warnings about one certificate.
const DAY_MS: u64 = 24 * 3600 * 1000;

/// The time of the last warning about each certificate.
#[derive(Debug, Default)]
struct LastWarnings(BTreeMap<(HostName, Source), u64>);

impl LastWarnings {
    /// The certificates to warn about now.
    fn due<'f>(
        &mut self,
        facts: &'f Facts,
        need_own: BTreeSet<AppId>,
        now_ms: u64,
    ) -> Vec<ExpiringCertificate<'f>> {
        let previous = std::mem::take(&mut self.0);
        let mut due = Vec::new();
        for (app, certificate) in facts.expiring_certificates(now_ms, need_own) {
            let key = (certificate.host.clone(), certificate.source);
            let last = previous.get(&key).copied().filter(|last| now_ms < last + DAY_MS);
            if last.is_none() {
                due.push(ExpiringCertificate {
                    app: app.map_or("", |app| app.name.as_str()),
                    host: &certificate.host,
                    source: certificate.source,
                    expires_at_ms: certificate.not_after_ms,
                });
            }
            self.0.insert(key, last.unwrap_or(now_ms));
        }
        due
    }
}

#[derive(Debug, PartialEq, Eq)]
struct ExpiringCertificate<'f> {
    app: &'f str,
    host: &'f HostName,
    source: Source,
    expires_at_ms: u64,
}

/// Warnings about node certificates begin this many days before the expiry. The period is long, because the operator
/// has to renew these certificates manually.
const NODE_CERTIFICATE_DAYS: u64 = 60;

/// The days until a node certificate expires, if a warning is due.
fn days_if_expiring(expires_at_ms: u64, now_ms: u64) -> Option<u64> {
    let days = expires_at_ms.saturating_sub(now_ms) / DAY_MS;
    (days < NODE_CERTIFICATE_DAYS).then_some(days)
}

/// Logs warnings about this node's certificate and about the CA that signed the certificates of all nodes.
fn warn_about_node_certificates(identity: &Identity, now_ms: u64) {
    let ends = |certificate: &[u8]| days_if_expiring(expires_at_ms(certificate)?, now_ms);
    if let Some(ends_in_days) = ends(&identity.authority_certificate()) {
        tracing::error!(
            ends_in_days,
            "the cluster's certificate authority expires: after that, nodes cannot connect to each other; replace it with `skein keys rotate`"
        );
    } else if let Some(ends_in_days) = ends(&identity.certificate()) {
        tracing::error!(
            ends_in_days,
            "this node's certificate expires: after that, other nodes refuse its connections; the node renews it by \
             itself, so check its clock, and its log for the reason"
        );
    }
}

/// Checks the certificates until cancelled.
pub(super) async fn run(
    cluster_store: ClusterStore,
    reader: ClusterViewReader,
    identity: Arc<Identity>,
    cancel: CancellationToken,
) {
    tokio::select! {
        () = cancel.cancelled() => {}
        never = check_node_certificates(&identity) => match never {},
        never = check_host_certificates(&cluster_store, &reader, identity.number()) => match never {},
    }
}

/// Checks once a day, and at once when the clock is set to another day.
async fn check_node_certificates(identity: &Identity) -> Infallible {
    let mut checked_ms = 0;
    loop {
        let now_ms = certificate_time::node_certificate_time_ms();
        if now_ms.abs_diff(checked_ms) >= DAY_MS {
            warn_about_node_certificates(identity, now_ms);
            checked_ms = now_ms;
        }
        progress::succeeded();
        clock::next_tick(CLOCK_INTERVAL).await;
    }
}

async fn check_host_certificates(
    cluster_store: &ClusterStore,
    reader: &ClusterViewReader,
    own: NodeNumber,
) -> Infallible {
    let mut warned = LastWarnings::default();
    let mut ticks = tokio::time::interval(CHECK_INTERVAL);
    loop {
        ticks.tick().await;
        let now_ms = clock::unix_ms();
        if cluster_store.status().leader != Some(own) {
            continue;
        }
        for ExpiringCertificate { app, host, source, expires_at_ms } in
            warned.due(&cluster_store.state(), reader.load().apps_that_need_own_certificates(), now_ms)
        {
            let ends_in_days = expires_at_ms.saturating_sub(now_ms) / DAY_MS;
            let remedy = source.remedy(host.as_str(), app);
            let next = remedy.as_str();
            if expires_at_ms <= now_ms {
                progress::failed(format_args!("the certificate of {host} has expired"));
                tracing::error!(%host, app, next, "a certificate has expired");
            } else {
                tracing::warn!(%host, app, ends_in_days, next, "a certificate expires soon");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use skein_model::facts::{App, Certificate, Fact, HostnameEntry};
    use skein_model::{NetworkId, OrgId};
    use ulid::Ulid;

    use super::*;

    const DAY: u64 = DAY_MS;

    fn facts(names: &[(&str, u64)]) -> Facts {
        let app = AppId(Ulid(1));
        let web = App {
            id: app,
            name: "web".parse().unwrap(),
            org: OrgId(Ulid(1)),
            network: NetworkId(1),
            created_ms: 0,
        };
        let of_name = |(name, not_after_ms): &(&str, u64)| {
            let host: HostName = name.parse().unwrap();
            let hostname = HostnameEntry { name: host.clone(), app, acme: false, created_ms: 0 };
            let source = Source::Custom;
            let not_after_ms = *not_after_ms;
            let certificate = Certificate {
                host,
                source,
                chain: vec![],
                key: vec![],
                not_before_ms: 0,
                not_after_ms,
                created_ms: 0,
            };
            [Fact::Hostname(hostname), Fact::Certificate(certificate)]
        };
        Facts::from_facts(names.iter().flat_map(of_name).chain([Fact::App(web)]))
    }

    #[test]
    fn expiring_certificate_is_logged_once_a_day_for_two_weeks() {
        let mut warned = LastWarnings::default();
        let facts = facts(&[("a.example.org", 20 * DAY), ("b.example.org", 99 * DAY)]);
        let mut due = |now_ms| {
            warned
                .due(&facts, BTreeSet::new(), now_ms)
                .iter()
                .map(|certificate| certificate.host.to_string())
                .collect::<Vec<_>>()
        };
        assert!(due(5 * DAY).is_empty());
        assert_eq!(due(6 * DAY), ["a.example.org"]);
        assert!(due(6 * DAY + 1).is_empty() && due(7 * DAY - 1).is_empty());
        assert_eq!(due(7 * DAY), ["a.example.org"]);
        assert_eq!(due(30 * DAY), ["a.example.org"], "the certificate has expired");
    }

    #[test]
    fn warnings_about_node_certificates_begin_early() {
        assert_eq!(days_if_expiring(100 * DAY, 40 * DAY), None);
        assert_eq!(days_if_expiring(100 * DAY, 40 * DAY + 1), Some(59));
        assert_eq!(days_if_expiring(100 * DAY, 300 * DAY), Some(0), "the certificate has expired");
        let data = tempfile::tempdir().unwrap();
        let identity = Identity::create_cluster(data.path(), "iad-1".parse().unwrap()).unwrap();
        let years =
            |certificate: &[u8]| (expires_at_ms(certificate).unwrap() - clock::unix_ms()) / (365 * DAY);
        assert_eq!(
            (years(&identity.certificate()), years(&identity.authority_certificate())),
            (9, 29),
            "whole years that remain"
        );
    }

    #[test]
    fn replaced_certificate_is_reported_only_when_the_new_one_expires() {
        let mut warned = LastWarnings::default();
        assert_eq!(warned.due(&facts(&[("a.example.org", DAY)]), BTreeSet::new(), 0).len(), 1);
        assert!(warned.due(&facts(&[("a.example.org", 90 * DAY)]), BTreeSet::new(), 1).is_empty());
        assert_eq!(warned.due(&facts(&[("a.example.org", DAY)]), BTreeSet::new(), 2).len(), 1);
    }
}
