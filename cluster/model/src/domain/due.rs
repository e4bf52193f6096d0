//! Decides what each host name needs next, and when: a check of ownership, a new certificate, or a renewal.

use std::collections::BTreeSet;

use super::{CertificateProblem, Configured, Proof, Reason};
use crate::facts::{Certificate, Facts, HostnameEntry, Issuance, Source, WILDCARD_OWNER};
use crate::id::{AppId, HostName};

/// In milliseconds.
const MINUTE: u64 = 60_000;
/// In milliseconds.
const HOUR: u64 = 60 * MINUTE;

/// The first and the longest delay after a failure that does not count against the rate limit of the
/// certificate authority, in milliseconds.
const SHORT_DELAYS: (u64, u64) = (15_000, HOUR);
/// The first and the longest delay after any other failure, such as a failed validation, in milliseconds. Certificate
/// authorities allow about five failed validations per hour.
const LONG_DELAYS: (u64, u64) = (15 * MINUTE, 12 * HOUR);

/// The shortest time between a failure with [`LONG_DELAYS`] and the next attempt if a user asks for a check, in
/// milliseconds. It allows five attempts per hour.
const MIN_VALIDATION_INTERVAL: u64 = 12 * MINUTE;

/// The next action for a host name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CertificateAction {
    /// Check in DNS whether the name belongs to its app.
    Proof,
    Order,
}

/// A host name and its next action.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DueHost {
    pub host: HostName,
    pub need: CertificateAction,
    /// When the action is due, in milliseconds since 1970; 0 means now.
    pub at_ms: u64,
}

/// The next action of every host name that needs one, the earliest first.
///
/// `can_order` is whether this node has a certificate authority to order from. Without one, ownership is checked but no
/// certificate is ordered. `suggested` returns the renewal time that the CA suggests for a certificate. Without
/// one within the certificate's lifetime, [`renewal_ms`] applies. The apps in `need_own` can't use the wildcard.
pub fn due(
    facts: &Facts,
    can_order: bool,
    need_own: &BTreeSet<AppId>,
    suggested: &dyn Fn(&Certificate) -> Option<u64>,
) -> Vec<DueHost> {
    let next_action = |hostname| next_action(facts, hostname, can_order, need_own, suggested);
    let mut hosts: Vec<DueHost> = facts.hostnames().filter_map(|hostname| next_action(hostname)).collect();
    hosts.sort_by(|a, b| (a.at_ms, &a.host).cmp(&(b.at_ms, &b.host)));
    hosts
}

/// The next action for one host name; `None` when it needs none.
fn next_action(
    facts: &Facts,
    hostname: &HostnameEntry,
    can_order: bool,
    need_own: &BTreeSet<AppId>,
    suggested: &dyn Fn(&Certificate) -> Option<u64>,
) -> Option<DueHost> {
    let name = hostname.name.as_str();
    let issuance = facts.issuance(name);
    let next_ms = issuance.map_or(0, |issuance| issuance.next_ms);
    let action = |need, at_ms| Some(DueHost { host: hostname.name.clone(), need, at_ms });
    if hostname.acme && can_order {
        // A failure for lack of a certificate authority does not delay the order once there is a CA.
        let is_delayed = issuance.is_some_and(|issuance| {
            issuance.trouble.as_ref().is_some_and(|trouble| trouble.reason != Reason::NotConfigured)
        });
        let renewal_ms = facts.certificate(name, Source::Acme).map_or(0, |certificate| {
            suggested(certificate)
                .filter(|at_ms| *at_ms < certificate.not_after_ms)
                .unwrap_or_else(|| renewal_ms(certificate))
        });
        let mut earliest_ms = if is_delayed { next_ms } else { 0 };
        if hostname.app == WILDCARD_OWNER {
            let waiting = facts.hostnames().filter(|other| waits_for_wildcard(facts, other));
            earliest_ms = waiting.map(|other| other.created_ms).fold(earliest_ms, u64::min);
        } else if facts.is_own_name(hostname.app, name) && !need_own.contains(&hostname.app) {
            if waits_for_wildcard(facts, hostname) || shares_outage_with_wildcard(facts, hostname) {
                return None;
            }
            earliest_ms = earliest_ms.max(facts.wildcard_suffices_until_ms());
        }
        return action(CertificateAction::Order, renewal_ms.max(earliest_ms));
    }
    let custom = facts.certificate(name, Source::Custom).is_some();
    let proven = match facts.proof(name) {
        Some(Proof::Delegation) => !custom,
        Some(Proof::Address | Proof::Text | Proof::Operator) => true,
        None => false,
    };
    // The user has to be told that no certificate authority is configured, so the name is checked at least
    // once.
    let is_reported = !hostname.acme || issuance.is_some();
    if proven && is_reported { None } else { action(CertificateAction::Proof, next_ms) }
}

/// Whether an app's own name waits for an attempt to order the first wildcard: none has failed yet, or the delegation
/// or the CA was last missed before the app needed a certificate.
fn waits_for_wildcard(facts: &Facts, hostname: &HostnameEntry) -> bool {
    if !facts.is_own_name(hostname.app, hostname.name.as_str()) {
        return false;
    }
    let Some(wildcard) = facts.wildcard().filter(|wildcard| wildcard.acme) else { return false };
    let may_succeed = |last: &Issuance| {
        last.trouble.as_ref().is_none_or(|trouble| {
            (trouble.reason.is_dns_problem() || is_outage(last)) && last.at_ms < hostname.created_ms
        })
    };
    let name = wildcard.name.as_str();
    facts.certificate(name, Source::Acme).is_none()
        && facts.issuance(name).is_none_or(|last| may_succeed(last))
}

/// Whether an app's own name and the wildcard have both failed because the CA was down. Only the wildcard is
/// then tried again, so that the CA's return does not give every app a certificate of its own.
fn shares_outage_with_wildcard(facts: &Facts, hostname: &HostnameEntry) -> bool {
    let met_outage =
        |entry: &HostnameEntry| facts.issuance(entry.name.as_str()).is_some_and(|last| is_outage(last));
    facts.is_own_name(hostname.app, hostname.name.as_str())
        && met_outage(hostname)
        && facts.wildcard().is_some_and(|wildcard| wildcard.acme && met_outage(wildcard))
}

fn is_outage(attempt: &Issuance) -> bool {
    let reason = attempt.trouble.as_ref().map(|trouble| trouble.reason);
    matches!(reason, Some(Reason::AuthorityUnreachable | Reason::AuthorityFailed))
}

/// When a certificate is renewed: when a third of its lifetime is left, or up to a fifth of that third
/// earlier. The difference depends on the host name, so that certificates that were ordered together are not
/// renewed together.
pub fn renewal_ms(certificate: &Certificate) -> u64 {
    let remaining = certificate.not_after_ms.saturating_sub(certificate.not_before_ms) / 3;
    certificate.not_after_ms
        - remaining
        - remaining / 5 * per_mille_of_name(certificate.host.as_str()) / 1_000
}

/// A number below 1,000 that only depends on the name (FNV-1a hash).
pub fn per_mille_of_name(name: &str) -> u64 {
    let hash = name.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    });
    (hash >> 32) % 1_000
}

/// The delay after the `failures`th failure in a row, in milliseconds. It doubles each time, up to one hour, or up to
/// 12 hours after failures that may count against the CA's rate limit. `random` adds up to a quarter.
pub fn wait_ms(reason: Reason, failures: u32, random: u64) -> u64 {
    backoff_ms(if reason.allows_quick_retry() { SHORT_DELAYS } else { LONG_DELAYS }, failures, random)
}

fn backoff_ms((first, longest): (u64, u64), failures: u32, random: u64) -> u64 {
    let doubled = first.saturating_mul(1 << failures.saturating_sub(1).min(20));
    let wait = doubled.min(longest);
    wait + random % (wait / 4).max(1)
}

/// The state of a host name after a failure. `limited_ms` is the earliest time that the CA allows for
/// the next attempt, if it named one. The next attempt is never earlier.
pub fn after_failure(
    last: Option<&Issuance>,
    host: &HostName,
    trouble: CertificateProblem,
    configured: Configured,
    limited_ms: Option<u64>,
    (now_ms, random): (u64, u64),
) -> Issuance {
    // Short and long delays are counted apart, so that a wait for DNS does not lengthen the pause after a validation.
    let is_alike = |last: &&Issuance| {
        let was_quick = last.trouble.as_ref().is_none_or(|trouble| trouble.reason.allows_quick_retry());
        was_quick == trouble.reason.allows_quick_retry()
    };
    let failures = last.filter(is_alike).map_or(0, |issuance| issuance.failures).saturating_add(1);
    // If the CA names the end of its rate limit, that time replaces the long delay.
    let wait_ms = match (trouble.reason, limited_ms) {
        (Reason::RateLimited, Some(_)) => backoff_ms(SHORT_DELAYS, failures, random),
        (reason, _) => wait_ms(reason, failures, random),
    };
    let next_ms = now_ms.saturating_add(wait_ms);
    Issuance {
        host: host.clone(),
        failures,
        next_ms: next_ms.max(limited_ms.unwrap_or(0)),
        trouble: Some(trouble),
        limited_ms,
        configured,
        at_ms: now_ms,
    }
}

/// The state of a host name after a user asked for a check. `found` is the problem that the check found in
/// DNS.
///
/// The next attempt is due at once, with two exceptions: it is not earlier than the CA allows, and at least 12
/// minutes after a failure that may count against the CA's rate limit.
pub fn after_check(
    last: Option<&Issuance>,
    host: &HostName,
    found: Option<CertificateProblem>,
    configured: Configured,
    now_ms: u64,
) -> Issuance {
    let Some(last) = last else {
        let failures = 0;
        let limited_ms = None;
        return Issuance {
            host: host.clone(),
            failures,
            next_ms: 0,
            trouble: found,
            limited_ms,
            configured,
            at_ms: now_ms,
        };
    };
    let must_wait = last.trouble.as_ref().is_some_and(|trouble| !trouble.reason.allows_quick_retry());
    let earliest_ms =
        if must_wait { last.at_ms + MIN_VALIDATION_INTERVAL } else { 0 }.max(last.limited_ms.unwrap_or(0));
    let next_ms = last.next_ms.min(now_ms.max(earliest_ms));
    let trouble = found.or_else(|| last.trouble.clone().filter(|trouble| !trouble.reason.is_dns_problem()));
    Issuance { next_ms, trouble, configured, ..last.clone() }
}
