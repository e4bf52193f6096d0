//! Renewal windows that certificate authorities suggest (RFC 9773). A CA suggests an early window
//! if it is about to revoke the certificate.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use skein_model::HostName;
use skein_model::domain::due::per_mille_of_name;
use skein_model::facts::{Certificate, Facts, Source};

/// The minimum and the maximum interval between two requests for a renewal window. `Retry-After` is clamped
/// to this range.
const POLL_INTERVAL: (Duration, Duration) = (Duration::from_secs(60), Duration::from_secs(24 * 3600));
/// The interval after a failed request, and for CAs without renewal information.
const RETRY_INTERVAL: Duration = Duration::from_secs(6 * 3600);

/// The answer of a CA for one certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SuggestedWindow {
    /// Begin and end of the renewal window, in milliseconds since 1970.
    pub(crate) window: (u64, u64),
    /// When to ask again, from `Retry-After`.
    pub(crate) retry_after: Duration,
}

/// The renewal windows that this node has received, by host name. Each node sends its own requests, and all
/// nodes choose the same time within a window.
#[derive(Debug, Default)]
pub(crate) struct Renewals(BTreeMap<HostName, RenewalInfo>);

#[derive(Debug)]
struct RenewalInfo {
    /// Identifies the certificate among those of the same host name.
    created_ms: u64,
    /// The suggested renewal time, in milliseconds since 1970.
    renew_ms: Option<u64>,
    /// The time of the next request for a renewal window, in milliseconds since 1970.
    next_request_ms: u64,
}

impl Renewals {
    /// The renewal time that the CA suggests.
    pub(crate) fn renewal_time_ms(&self, certificate: &Certificate) -> Option<u64> {
        self.known(certificate)?.renew_ms
    }

    /// Whether the CA still has to be asked about the host name's certificate. A renewal waits for that, since
    /// the window may be later than the usual time.
    pub(crate) fn is_unasked(&self, facts: &Facts, host: &HostName) -> bool {
        facts
            .certificate(host.as_str(), Source::Acme)
            .is_some_and(|certificate| self.known(certificate).is_none())
    }

    fn known(&self, certificate: &Certificate) -> Option<&RenewalInfo> {
        self.0.get(&certificate.host).filter(|known| known.created_ms == certificate.created_ms)
    }

    /// Returns the certificate to ask about now, if any, and the time of the next request.
    pub(crate) fn next(&mut self, facts: &Facts, now_ms: u64) -> (Option<Arc<Certificate>>, u64) {
        let ordered = || {
            facts.hostnames().filter_map(|hostname| facts.certificate(hostname.name.as_str(), Source::Acme))
        };
        self.0.retain(|host, _| facts.certificate(host.as_str(), Source::Acme).is_some());
        let next_request_ms =
            |certificate: &Certificate| self.known(certificate).map_or(0, |known| known.next_request_ms);
        let next = ordered().min_by_key(|certificate| next_request_ms(certificate));
        let at_ms = next.map_or(u64::MAX, |certificate| next_request_ms(certificate));
        (next.filter(|_| at_ms <= now_ms).cloned(), at_ms)
    }

    /// Stores the response for a certificate, or `None` after a failed request.
    pub(crate) fn record_response(
        &mut self,
        certificate: &Certificate,
        suggested: Option<SuggestedWindow>,
        now_ms: u64,
    ) {
        let interval = suggested
            .map_or(RETRY_INTERVAL, |window| window.retry_after.clamp(POLL_INTERVAL.0, POLL_INTERVAL.1));
        let renew_ms = suggested.map(|SuggestedWindow { window: (first, last), .. }| {
            first + last.saturating_sub(first) / 1_000 * per_mille_of_name(certificate.host.as_str())
        });
        // The last window holds while the CA does not answer.
        let renew_ms = renew_ms.or_else(|| self.renewal_time_ms(certificate));
        let next_request_ms = now_ms + interval.as_millis() as u64;
        let known = RenewalInfo { created_ms: certificate.created_ms, renew_ms, next_request_ms };
        self.0.insert(certificate.host.clone(), known);
    }
}

#[cfg(test)]
mod tests;
