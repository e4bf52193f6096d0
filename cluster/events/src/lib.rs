//! The stream of a node's events.
//!
//! Any part of a node reports an [`Event`] with [`emit`]. As with `tracing`, the program installs one receiver for the
//! whole process, and without one the events are dropped. A node's receiver exports them as spans and log records, and
//! keeps the latest in a [`Journal`], from which the dashboard, `skein logs` and `skein explain` read.

mod journal;

use std::fmt::Display;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

pub use journal::{Entry, Journal};
use skein_model::TraceId;
use skein_model::event::SpanId;
pub use skein_model::event::{Event, EventKind, SpanRef};

static RECEIVER: OnceLock<Box<dyn Fn(Event) + Send + Sync>> = OnceLock::new();

tokio::task_local! {
    static PARENT: SpanRef;
}

/// Installs the receiver of this process, which must not block. Returns `false` if there is one already.
#[must_use]
pub fn install(receiver: impl Fn(Event) + Send + Sync + 'static) -> bool {
    RECEIVER.set(Box::new(receiver)).is_ok()
}

pub fn emit(event: Event) {
    if let Some(receiver) = RECEIVER.get() {
        receiver(event);
    }
}

/// The time of spans, in microseconds since 1970.
#[expect(
    clippy::disallowed_methods,
    reason = "the spans of a trace must line up, also under an injected wrong clock"
)]
pub fn now_us() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_micros() as u64)
}

/// The ids for the root of a new trace.
pub fn new_id() -> SpanRef {
    SpanRef { trace_id: TraceId(fastrand::u128(1..)), span_id: SpanId(fastrand::u64(1..)) }
}

/// An event at the present time. Inside [`within`] and [`traced`], it is a child of their event.
pub fn event(kind: EventKind, text: impl Display) -> Event {
    let event = Event::new(new_id(), kind, text, now_us());
    match PARENT.try_get() {
        Ok(parent) => event.child_of(parent),
        Err(_) => event,
    }
}

/// Emits an event that has lasted until now.
pub fn finish(event: Event) {
    emit(Event { end_us: now_us().max(event.start_us), ..event });
}

/// Makes the events of `work` children of `parent`. Tasks that it spawns are not included.
pub fn within<F: Future>(parent: SpanRef, work: F) -> impl Future<Output = F::Output> {
    PARENT.scope(parent, work)
}

/// Does `work`, and emits `event` with its duration and its error.
pub async fn traced<T, E: Display>(event: Event, work: impl Future<Output = Result<T, E>>) -> Result<T, E> {
    let result = within(event.id, work).await;
    finish(event.with_error(result.as_ref().err()));
    result
}

/// The number of the next event or line of a Machine. They share one sequence, so a reader of an app's log needs one
/// position for each node. It is at least the wall clock's microseconds, so that it keeps growing after a restart.
pub fn next_number() -> u64 {
    static LAST: AtomicU64 = AtomicU64::new(0);
    let now = now_us();
    let before = LAST.try_update(Ordering::SeqCst, Ordering::SeqCst, |last| Some(now.max(last + 1)));
    now.max(before.unwrap_or(0) + 1)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn traced_work_is_the_parent_of_its_events_and_reports_its_error() {
        let (sender, received) = mpsc::channel();
        assert!(install(move |event| sender.send(event).unwrap()));
        let work = async {
            emit(event(EventKind::ReleaseStep, "inner"));
            Err::<(), _>("no room")
        };

        traced(event(EventKind::Release, "outer"), work).await.unwrap_err();

        let [inner, outer] = [(); 2].map(|()| received.try_recv().unwrap());
        assert_eq!((inner.id.trace_id, inner.parent), (outer.id.trace_id, Some(outer.id.span_id)));
        assert_eq!((outer.parent, outer.message().as_str()), (None, "outer: no room"));
        assert!(outer.start_us <= inner.start_us && inner.end_us <= outer.end_us);
    }
}
