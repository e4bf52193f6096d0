//! The receiver of this node's events. It links each to the faults and the release behind it, exports it, and keeps it
//! for the dashboard, `skein logs` and `skein explain`.

pub(crate) mod causes;
mod elections;
mod fault_spans;
mod file;
mod follow_up;
mod late_trace;
mod peers;
pub(crate) mod task;

use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use skein_cluster::metrics::Families;
use skein_edge::{EndedRequest, FollowUps};
use skein_events::{Entry, Event, EventKind, Journal, SpanRef};
use skein_model::NodeName;
use skein_model::event::{FaultUpdate, KnownFault, Link, TraceKind};
use skein_model::facts::Facts;
use skein_progress as progress;
use skein_telemetry::{Collectors, Exporter};
use tokio::sync::{Notify, mpsc, watch};

use self::file::EventFile;

/// How long a flush waits for the causes of requests, and again for the collector.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Clones share their state.
#[derive(Debug, Clone)]
pub struct Events(Arc<EventParts>);

#[derive(Debug)]
struct EventParts {
    node: NodeName,
    facts: watch::Receiver<(u64, Arc<Facts>)>,
    exporter: Exporter,
    kept: Mutex<StoredEvents>,
    /// Notified for each new entry of the journal.
    added: Notify,
    file: EventFile,
    follow_ups: FollowUps,
    /// The number of requests whose spans have got their causes.
    followed_up: watch::Sender<u64>,
    /// Locked by the task that reads it, for as long as that runs.
    ended_requests: tokio::sync::Mutex<mpsc::Receiver<EndedRequest>>,
}

#[derive(Debug)]
struct StoredEvents {
    journal: Journal,
    faults: Vec<KnownFault>,
}

impl Events {
    /// Reads the events of earlier runs, and becomes the receiver of this process.
    pub(crate) fn start(
        node: NodeName,
        facts: watch::Receiver<(u64, Arc<Facts>)>,
        exporter: Exporter,
        data_dir: &Path,
    ) -> Self {
        let (file, journal) = EventFile::open(data_dir);
        let (follow_ups, ended_requests) = FollowUps::new(exporter.takes_spans());
        let events = Self(Arc::new(EventParts {
            node,
            facts,
            exporter,
            kept: Mutex::new(StoredEvents { journal, faults: Vec::new() }),
            added: Notify::new(),
            file,
            follow_ups,
            followed_up: watch::Sender::new(0),
            ended_requests: ended_requests.into(),
        }));
        let receiver = events.clone();
        if !skein_events::install(move |event| receiver.record(event)) {
            tracing::warn!("another node in this process gets the events");
        }
        events
    }

    pub fn exporter(&self) -> &Exporter {
        &self.0.exporter
    }

    /// Sends the spans of the requests that have ended, and all other queued telemetry.
    pub async fn flush(&self, to: Collectors) {
        let passed_on = self.0.follow_ups.passed_on();
        let mut followed_up = self.0.followed_up.subscribe();
        if tokio::time::timeout(FLUSH_TIMEOUT, followed_up.wait_for(|count| *count >= passed_on))
            .await
            .is_err()
        {
            tracing::debug!("a flush lacks requests whose causes are not known yet");
        }
        let exporter = self.exporter().clone();
        if let Err(error) = tokio::task::spawn_blocking(move || exporter.flush(to, FLUSH_TIMEOUT)).await {
            tracing::warn!(%error, "a flush of telemetry failed");
        }
    }

    pub(crate) fn follow_ups(&self) -> FollowUps {
        self.0.follow_ups.clone()
    }

    fn facts(&self) -> Arc<Facts> {
        Arc::clone(&self.0.facts.borrow().1)
    }

    fn kept(&self) -> MutexGuard<'_, StoredEvents> {
        self.0.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reads the journal. No event is added meanwhile.
    pub fn read<T>(&self, read: impl FnOnce(&Journal) -> T) -> T {
        read(&self.kept().journal)
    }

    fn record(&self, mut event: Event) {
        let facts = self.facts();
        let app = event.app.and_then(|app| facts.app_label(app));
        event.links.extend(release_behind(&event, &facts));
        {
            let mut kept = self.kept();
            if event.kind != EventKind::ProxyError {
                let faults = kept.faults.iter().filter(|fault| fault.explains(&event, &self.0.node));
                let links: Vec<Link> = faults.map(|fault| fault.link.clone()).collect();
                event.links.extend(links);
            }
            kept.journal.add(Entry {
                number: skein_events::next_number(),
                app: app.clone(),
                event: event.clone(),
            });
        }
        self.0.added.notify_one();
        self.exporter().event(Collectors::All, &event, app.as_ref());
    }

    /// Replaces the known faults. The testbed exports its events itself, except to the collector of the cluster, for which
    /// its oldest node does that.
    pub fn learn_of_faults(&self, news: FaultUpdate) {
        self.0.follow_ups.set_faults_until(news.affects_requests_until_us());
        let FaultUpdate { faults, events } = news;
        let is_oldest = self.facts().nodes().next().is_some_and(|node| node.name == self.0.node);
        let mut kept = self.kept();
        kept.faults = faults;
        for event in events {
            if !kept.journal.contains(event.id) {
                if is_oldest {
                    self.exporter().event(Collectors::Shared, &event, None);
                }
                kept.journal.add(Entry { number: skein_events::next_number(), app: None, event });
                self.0.added.notify_one();
            }
        }
    }

    /// Writes the new events to the disk. Blocks.
    pub(crate) fn save(&self) -> std::io::Result<()> {
        let facts = self.facts();
        // A node that has just joined, or whose cluster store was lost, does not know the apps yet.
        if facts.settings().is_some() {
            self.kept().journal.retain_apps(|app| facts.app(app).is_some());
        }
        self.0.file.save(|after| self.read(|journal| journal.after(after)))
    }

    pub fn metrics(&self) -> Families {
        let mut families = Families::default();
        let help = "Requests that met an obstacle, and got no links, trace or line in the app's log because of a limit.";
        families.counters("skein_telemetry_skipped_requests", help, [(vec![], self.0.follow_ups.skipped())]);
        [families, self.exporter().metrics()].into_iter().collect()
    }

    async fn keep_saving(&self) {
        loop {
            self.0.added.notified().await;
            tokio::time::sleep(file::SAVE_DELAY).await;
            let this = self.clone();
            progress::record(
                &tokio::task::spawn_blocking(move || this.save())
                    .await
                    .map_err(std::io::Error::other)
                    .flatten(),
            );
        }
    }
}

/// The release that is under way while a Machine of its app starts or stops.
fn release_behind(event: &Event, facts: &Facts) -> Option<Link> {
    let is_of_release =
        matches!(event.kind.trace_kind(), TraceKind::Machine | TraceKind::Image) && event.parent.is_none();
    let release = facts.latest_release(event.app?)?;
    (is_of_release && !release.status.has_ended()).then(|| Link {
        to: SpanRef::of_release(release.app, release.number),
        text: format!("the beginning of release v{}", release.number),
    })
}
