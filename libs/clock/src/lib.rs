//! Reads the system's clocks. Other code gets the time as a parameter, from here, or from
//! [`tokio::time`], which tests can pause.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// Reads the monotonic clock.
#[expect(clippy::disallowed_methods, reason = "this module reads the clock for all others")]
pub fn now() -> Instant {
    Instant::now()
}

/// Reads the monotonic clock in milliseconds since its first use in this process, plus one. The result is never 0,
/// so callers can store 0 for "never".
pub fn monotonic_ms() -> u64 {
    monotonic_ms_at(now())
}

/// Converts a reading of the monotonic clock to the scale of [`monotonic_ms`].
pub fn monotonic_ms_at(reading: Instant) -> u64 {
    reading.saturating_duration_since(epoch()).as_millis() as u64 + 1
}

fn epoch() -> Instant {
    static EPOCH: OnceLock<Instant> = OnceLock::new();
    *EPOCH.get_or_init(now)
}

/// The period of checks while nothing points to a change. They all share one wake-up.
pub const IDLE_TICK: Duration = Duration::from_secs(1);

/// Sleeps for at most `period`, until its next multiple. Regular checks that wait in this way run in one wake-up, and
/// wake-ups are most of what an idle node costs.
pub fn next_tick(period: Duration) -> tokio::time::Sleep {
    let now = tokio::time::Instant::now();
    let past = now.into_std().saturating_duration_since(epoch()).as_nanos() % period.as_nanos().max(1);
    tokio::time::sleep_until(now + period - Duration::from_nanos(past as u64))
}

/// How many microseconds the wall clock is ahead. It is 0 except while `skein chaos` injects a wrong clock.
static AHEAD_US: AtomicI64 = AtomicI64::new(0);

/// Sets how many milliseconds the wall clock of this process is ahead; negative if it is behind.
pub fn set_ahead_ms(ahead_ms: i64) {
    AHEAD_US.store(ahead_ms.saturating_mul(1_000), Ordering::Relaxed);
}

/// Reads the wall clock in milliseconds since 1970; 0 for earlier times.
pub fn unix_ms() -> u64 {
    unix_us() / 1_000
}

/// Reads the wall clock in microseconds since 1970; 0 for earlier times.
#[expect(clippy::disallowed_methods, reason = "this module reads the clock for all others")]
pub fn unix_us() -> u64 {
    let unix_us = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_micros() as u64);
    unix_us.saturating_add_signed(AHEAD_US.load(Ordering::Relaxed))
}

/// Formats milliseconds since 1970 as RFC 3339, without trailing zeros in the fraction of a second.
pub fn rfc3339(unix_ms: u64) -> String {
    OffsetDateTime::from_unix_timestamp_nanos(i128::from(unix_ms) * 1_000_000)
        .ok()
        .and_then(|time| time.format(&Rfc3339).ok())
        // Only times after the year 9999 cannot be formatted.
        .unwrap_or_else(|| "9999-12-31T23:59:59Z".into())
}

/// Returns the sort key of a time from [`rfc3339`]. Compared as complete strings, `1.5Z` would come
/// after `1.52Z`.
pub fn sort_key(time: &str) -> &str {
    time.trim_end_matches('Z')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_written_as_rfc_3339_and_can_be_sorted() {
        assert_eq!(rfc3339(0), "1970-01-01T00:00:00Z");
        assert_eq!(rfc3339(1_718_745_212_340), "2024-06-18T21:13:32.34Z");
        assert_eq!(rfc3339(u64::MAX), "9999-12-31T23:59:59Z");
        let times = [1_000, 1_300, 1_320, 1_325, 2_000].map(rfc3339);
        assert!(times.is_sorted_by_key(|time| sort_key(time)));
    }
}
