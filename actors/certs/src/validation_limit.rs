//! Limits failed validations, because certificate authorities refuse a host name for a while after several
//! of them.

use std::collections::BTreeMap;

use skein_model::HostName;

/// The maximum number of failed validations per host name within [`WINDOW_MS`]. This is Let's Encrypt's
/// limit.
const MAX_FAILURES: usize = 5;
/// One hour, in milliseconds.
const WINDOW_MS: u64 = 3_600_000;

/// The times of failed validations by host name, in ascending order and in milliseconds since the Unix
/// epoch. They are not stored, and the cluster store's [`Issuance`](skein_model::facts::Issuance) cannot replace
/// them: it also counts failures without a validation, and one attempt can fail several validations. After a
/// restart or a failover the list is empty, and only the waiting time from the cluster store applies.
#[derive(Debug, Default)]
pub(crate) struct ValidationLimit(BTreeMap<HostName, Vec<u64>>);

impl ValidationLimit {
    /// Returns the end of the wait for a host name that has reached the limit, or `None` if the name may be
    /// validated now.
    pub(crate) fn reached_until(&mut self, host: &HostName, now_ms: u64) -> Option<u64> {
        self.0.retain(|_, failed| {
            failed.retain(|at| at + WINDOW_MS > now_ms);
            !failed.is_empty()
        });
        let failed = self.0.get(host)?;
        let oldest = failed.len().checked_sub(MAX_FAILURES)?;
        Some(failed[oldest] + WINDOW_MS)
    }

    pub(crate) fn record_failure(&mut self, host: &HostName, now_ms: u64) {
        self.0.entry(host.clone()).or_default().push(now_ms);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_host_name_may_fail_five_times_an_hour() {
        let host = "a.example.org".parse().unwrap();
        let other = "b.example.org".parse().unwrap();
        let mut limit = ValidationLimit::default();
        let minute = |n: u64| n * 60_000;
        for n in [0, 0, 0, 15, 15] {
            assert_eq!(limit.reached_until(&host, minute(n)), None, "{n}");
            limit.record_failure(&host, minute(n));
        }
        assert_eq!(limit.reached_until(&host, minute(16)), Some(minute(60)));
        assert_eq!(limit.reached_until(&other, minute(16)), None);
        assert_eq!(limit.reached_until(&host, minute(60)), None);
        assert_eq!(limit.0.len(), 1);
        assert_eq!(limit.reached_until(&host, minute(75)), None);
        assert!(limit.0.is_empty(), "old failures are forgotten");
    }
}
