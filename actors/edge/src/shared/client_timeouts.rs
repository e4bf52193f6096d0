//! Timeouts of client connections.
//!
//! A timer per request would be set and cancelled hundreds of thousands of times for each time that it fires.
//! Instead, requests and I/O only update counters, and one timer per connection compares them at intervals of
//! a tenth of the shortest limit. A limit can be exceeded by that interval.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use skein_model::machine::HttpOptions;
use tokio::time::{Instant, sleep_until};

/// Comparisons per shortest limit.
const CHECKS: u32 = 10;

/// If the shortest limit is below this value, the interval is computed from this value instead.
const MIN_LIMIT: Duration = Duration::from_millis(100);

/// The longest time without progress in each phase of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Limits {
    /// The connection waits for a request.
    pub(crate) idle: Duration,
    /// A head is incomplete, or no request has arrived yet. `None` if received bytes do not imply that a head
    /// has begun, as with HTTP/2; then `idle` applies.
    pub(crate) head: Option<Duration>,
    /// The edge waits for more of a request's body.
    pub(crate) body: Duration,
    /// The client does not read the data that waits to be sent.
    pub(crate) write: Duration,
}

/// The progress of a connection. Only the connection's own task changes `reads` and `writes`, so they need no
/// atomic increment.
#[derive(Debug, Default)]
pub(crate) struct ClientTimeouts {
    begun: AtomicU32,
    ended: AtomicU32,
    /// Whether bytes have arrived since the last request's head was complete.
    has_received: AtomicBool,
    /// The number of reads that returned bytes.
    reads: AtomicU32,
    /// Whether the last read returned no bytes, so that the edge waits for the client.
    awaits_data: AtomicBool,
    /// The number of requests without a response whose body is incomplete.
    bodies: AtomicU32,
    /// Whether the last write is blocked.
    blocked: AtomicBool,
    writes: AtomicU32,
    /// The app's own idle timeout in milliseconds; 0 if the app sets none.
    app_idle_ms: AtomicU64,
    /// The app's own timeout for a head in milliseconds; 0 if the app sets none.
    app_head_ms: AtomicU64,
}

/// Gives access to the timeouts of a connection, for modules that do not know the connection's type.
pub(crate) trait TimedConnection: std::fmt::Debug + Send + Sync {
    fn timeouts(&self) -> &ClientTimeouts;
}

/// What a connection waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The response to a request. The client has no timeout.
    Busy,
    /// The rest of a request's head.
    Head,
    /// The next request.
    Idle,
    Body,
    /// The client to read data.
    Write,
}

/// A phase, and a counter that changes when the connection makes progress in this phase.
type Progress = (Phase, u32);

impl ClientTimeouts {
    /// Records a read: the number of bytes, or 0 if none were available.
    pub(crate) fn record_read(&self, bytes: usize) {
        self.awaits_data.store(bytes == 0, Ordering::Relaxed);
        if bytes > 0 {
            self.has_received.store(true, Ordering::Relaxed);
            self.reads.store(self.reads.load(Ordering::Relaxed).wrapping_add(1), Ordering::Relaxed);
        }
    }

    /// Records whether a write was completed or is blocked.
    pub(crate) fn record_write(&self, is_complete: bool) {
        self.blocked.store(!is_complete, Ordering::Relaxed);
        if is_complete {
            self.writes.store(self.writes.load(Ordering::Relaxed).wrapping_add(1), Ordering::Relaxed);
        }
    }

    /// Records that a request's head is complete.
    pub(crate) fn begin_request(&self) {
        self.begun.fetch_add(1, Ordering::Relaxed);
        self.has_received.store(false, Ordering::Relaxed);
    }

    /// Records that a response is complete or was given up.
    pub(crate) fn end_request(&self) {
        self.ended.fetch_add(1, Ordering::Relaxed);
    }

    /// The number of requests whose head was complete. The counter wraps.
    pub(crate) fn begun(&self) -> u32 {
        self.begun.load(Ordering::Relaxed)
    }

    /// The number of requests whose response is complete or was given up. The counter wraps.
    pub(crate) fn ended(&self) -> u32 {
        self.ended.load(Ordering::Relaxed)
    }

    pub(crate) fn begin_body(&self) {
        self.bodies.fetch_add(1, Ordering::Relaxed);
    }

    /// Ends the timeout for a request's body: the body is complete, or a response was received.
    pub(crate) fn end_body(&self) {
        self.bodies.fetch_sub(1, Ordering::Relaxed);
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.begun.load(Ordering::Relaxed) != self.ended.load(Ordering::Relaxed)
    }

    /// Sets the app's own limits, where `options` has any.
    pub(crate) fn set_app_limits(&self, options: Option<&HttpOptions>) {
        let ms = |seconds: Option<u64>| seconds.unwrap_or_default().saturating_mul(1000);
        self.app_idle_ms.store(ms(options.and_then(|options| options.idle_timeout)), Ordering::Relaxed);
        self.app_head_ms
            .store(ms(options.and_then(|options| options.headers_read_timeout)), Ordering::Relaxed);
    }

    fn progress(&self) -> Progress {
        let begun = self.begun.load(Ordering::Relaxed);
        let ended = self.ended.load(Ordering::Relaxed);
        if self.blocked.load(Ordering::Relaxed) {
            (Phase::Write, self.writes.load(Ordering::Relaxed))
        } else if self.bodies.load(Ordering::Relaxed) > 0 && self.awaits_data.load(Ordering::Relaxed) {
            // If the Machine does not read the body, the client is not at fault and has no timeout.
            (Phase::Body, self.reads.load(Ordering::Relaxed))
        } else if begun != ended {
            (Phase::Busy, begun)
        } else if begun == 0 || self.has_received.load(Ordering::Relaxed) {
            (Phase::Head, begun)
        } else {
            (Phase::Idle, begun)
        }
    }

    /// Waits until a phase exceeds its limit without progress, and returns that phase.
    pub(crate) async fn until_overdue(&self, limits: Limits) -> Phase {
        let write = limits.write;
        let mut last_progress = self.progress();
        let mut since = Instant::now();
        loop {
            let (idle, body) = match Duration::from_millis(self.app_idle_ms.load(Ordering::Relaxed)) {
                Duration::ZERO => (limits.idle, limits.body),
                app_limit => (app_limit, app_limit.max(limits.body)),
            };
            let head = match (limits.head, self.app_head_ms.load(Ordering::Relaxed)) {
                (None, _) => idle,
                (Some(default), 0) => default,
                (Some(_), app_limit) => Duration::from_millis(app_limit),
            };
            let limit = match last_progress.0 {
                Phase::Busy => None,
                Phase::Head => Some(since + head),
                Phase::Idle => Some(since + idle),
                Phase::Body => Some(since + body),
                Phase::Write => Some(since + write),
            };
            let shortest = idle.min(head).min(body).min(write).max(MIN_LIMIT);
            let next = Instant::now() + shortest / CHECKS;
            sleep_until(limit.map_or(next, |limit| limit.min(next))).await;
            let progress = self.progress();
            if progress != last_progress {
                last_progress = progress;
                since = Instant::now();
            } else if limit.is_some_and(|limit| limit <= Instant::now()) {
                return last_progress.0;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: Limits = Limits {
        idle: Duration::from_secs(60),
        head: Some(Duration::from_secs(30)),
        body: Duration::from_secs(50),
        write: Duration::from_secs(100),
    };

    /// The phase that exceeds its limit, and the seconds until then.
    async fn overdue(timeouts: &ClientTimeouts) -> (Phase, u64) {
        let begun = Instant::now();
        let phase = timeouts.until_overdue(LIMITS).await;
        (phase, begun.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn app_options_override_head_and_idle_timeouts() {
        let timeouts = ClientTimeouts::default();
        let options: HttpOptions =
            serde_json::from_str(r#"{"headers_read_timeout":5,"idle_timeout":20}"#).unwrap();
        timeouts.set_app_limits(Some(&options));
        assert_eq!(overdue(&timeouts).await, (Phase::Head, 5));
        timeouts.begin_request();
        timeouts.end_request();
        assert_eq!(overdue(&timeouts).await, (Phase::Idle, 20));
        timeouts.set_app_limits(None);
        assert_eq!(overdue(&timeouts).await, (Phase::Idle, 60));
    }

    #[tokio::test(start_paused = true)]
    async fn longer_idle_timeout_of_the_app_extends_the_body_timeout() {
        let timeouts = ClientTimeouts::default();
        timeouts.set_app_limits(Some(&serde_json::from_str(r#"{"idle_timeout":600}"#).unwrap()));
        timeouts.begin_request();
        timeouts.begin_body();
        timeouts.record_read(0);
        assert_eq!(overdue(&timeouts).await, (Phase::Body, 600));
    }

    #[tokio::test(start_paused = true)]
    async fn head_and_idle_phases_have_separate_timeouts() {
        let timeouts = ClientTimeouts::default();
        assert_eq!(overdue(&timeouts).await, (Phase::Head, 30), "no data was received");
        timeouts.begin_request();
        timeouts.end_request();
        assert_eq!(overdue(&timeouts).await, (Phase::Idle, 60));
        timeouts.record_read(1);
        assert_eq!(overdue(&timeouts).await, (Phase::Head, 30), "an incomplete head");
    }

    #[tokio::test(start_paused = true)]
    async fn received_bytes_extend_the_body_timeout_but_not_the_head_timeout() {
        let timeouts = ClientTimeouts::default();
        let sending = async {
            loop {
                timeouts.record_read(1);
                timeouts.record_read(0);
                tokio::time::sleep(Duration::from_secs(7)).await;
            }
        };
        tokio::select! {
            overdue = overdue(&timeouts) => assert_eq!(overdue, (Phase::Head, 30)),
            () = sending => {}
        }
        timeouts.begin_request();
        timeouts.begin_body();
        let sending_slowly = async {
            for _ in 0..10 {
                timeouts.record_read(1);
                timeouts.record_read(0);
                tokio::time::sleep(Duration::from_secs(40)).await;
            }
        };
        let ((phase, seconds), ()) = tokio::join!(overdue(&timeouts), sending_slowly);
        assert!(phase == Phase::Body && (410..=416).contains(&seconds), "{phase:?} {seconds}");
    }

    #[tokio::test(start_paused = true)]
    async fn body_timeout_applies_only_while_waiting_for_the_client() {
        let timeouts = ClientTimeouts::default();
        timeouts.begin_request();
        timeouts.begin_body();
        timeouts.record_read(1);
        let later = async {
            tokio::time::sleep(Duration::from_secs(1000)).await;
            timeouts.record_read(0);
        };
        let ((phase, seconds), ()) = tokio::join!(overdue(&timeouts), later);
        assert!(
            phase == Phase::Body && (1050..=1056).contains(&seconds),
            "the Machine did not read: {seconds}"
        );
        timeouts.end_body();
        let answered = async {
            tokio::time::sleep(Duration::from_secs(1000)).await;
            timeouts.end_request();
        };
        let ((phase, seconds), ()) = tokio::join!(overdue(&timeouts), answered);
        assert!(phase != Phase::Body && seconds > 1000, "{phase:?} {seconds}");
    }

    #[tokio::test(start_paused = true)]
    async fn client_that_stops_reading_is_overdue() {
        let timeouts = ClientTimeouts::default();
        timeouts.begin_request();
        let reading = async {
            for _ in 0..5 {
                timeouts.record_write(true);
                timeouts.record_write(false);
                tokio::time::sleep(Duration::from_secs(90)).await;
            }
        };
        let ((phase, seconds), ()) = tokio::join!(overdue(&timeouts), reading);
        assert!(phase == Phase::Write && (460..=466).contains(&seconds), "{phase:?} {seconds}");
    }

    #[tokio::test(start_paused = true)]
    async fn connection_is_not_overdue_while_a_request_is_served() {
        let timeouts = ClientTimeouts::default();
        timeouts.begin_request();
        let served = async {
            tokio::time::sleep(Duration::from_secs(1000)).await;
            timeouts.end_request();
            tokio::time::sleep(Duration::from_secs(50)).await;
            timeouts.begin_request();
            timeouts.end_request();
        };
        let ((_, seconds), ()) = tokio::join!(overdue(&timeouts), served);
        assert!((1110..=1113).contains(&seconds), "{seconds}: to a tenth of the shortest limit");
    }
}
