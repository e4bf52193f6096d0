//! What a release tells the cluster store. Lines are written beside its steps; a status is written before the next step.

use std::sync::Arc;
use std::time::Duration;

use skein_model::facts::{Command, Release, ReleaseProgress};
use skein_progress as progress;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

use crate::fleet::Host;
use crate::run::Report;

const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How long lines wait for further ones in a large cluster, where many nodes write each entry to their disks.
const LARGE_CLUSTER_DELAY: Duration = Duration::from_secs(2);
const MAX_LINE_CHARS: usize = 500;

enum Entry {
    Line(String),
    Status(ReleaseProgress, oneshot::Sender<()>),
}

/// The entries of one write.
#[derive(Default)]
struct Batch {
    progress: ReleaseProgress,
    /// Dropping these tells the callers that their status is written.
    waiting: Vec<oneshot::Sender<()>>,
}

impl Batch {
    async fn collect(first: Entry, entries: &mut mpsc::UnboundedReceiver<Entry>, is_large: bool) -> Self {
        let deadline = Instant::now() + LARGE_CLUSTER_DELAY;
        let mut batch = Self::default();
        let mut next = Some(first);
        while let Some(entry) = next {
            match entry {
                Entry::Line(line) => batch.progress.lines.push(line.chars().take(MAX_LINE_CHARS).collect()),
                Entry::Status(status, sender) => {
                    batch.progress = ReleaseProgress { lines: batch.progress.lines, ..status };
                    batch.waiting.push(sender);
                }
            }
            next = if is_large && batch.waiting.is_empty() {
                timeout_at(deadline, entries.recv()).await.ok().flatten()
            } else {
                entries.try_recv().ok()
            };
        }
        batch
    }
}

pub(super) struct Journal(mpsc::UnboundedSender<Entry>);

impl Journal {
    /// Also returns the future that writes the entries.
    pub(super) fn new(host: &impl Host, release: &Release) -> (Self, impl Future<Output = ()>) {
        let Release { app, number, driver, .. } = *release;
        let (sender, mut entries) = mpsc::unbounded_channel();
        let writing = async move {
            while let Some(first) = entries.recv().await {
                let is_large = host.current_facts().is_large_cluster();
                let Batch { progress, waiting } = Batch::collect(first, &mut entries, is_large).await;
                insist(host, Command::AdvanceRelease { app, number, driver, progress }).await;
                drop(waiting);
            }
        };
        (Self(sender), writing)
    }

    pub(super) fn report(&self) -> Report {
        let entries = self.0.clone();
        // The receiver is gone only when the release has ended.
        Arc::new(move |line| drop(entries.send(Entry::Line(line))))
    }

    /// Returns when the cluster store has this, and all lines before it.
    pub(super) async fn record(&self, progress: ReleaseProgress) {
        let (sender, written) = oneshot::channel();
        drop(self.0.send(Entry::Status(progress, sender)));
        // The sender is dropped after the write.
        written.await.unwrap_or_default();
    }
}

/// Repeats a command until the cluster store takes it. The driver drops this when the release is no longer its own.
pub(super) async fn insist(host: &impl Host, command: Command) {
    while let Err(error) = host.propose(command.clone()).await {
        tracing::warn!(%error, "the progress of a release is not in the cluster store yet");
        progress::failed(error);
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_lines_of_a_large_cluster_wait_for_further_ones() {
        let line = || Entry::Line("a step".to_owned());
        let status = || Entry::Status(ReleaseProgress::default(), oneshot::channel().0);
        for (is_large, second, wait) in [
            (false, line(), Duration::ZERO),
            (true, line(), LARGE_CLUSTER_DELAY),
            (true, status(), Duration::ZERO),
        ] {
            let (sender, mut entries) = mpsc::unbounded_channel();
            sender.send(second).unwrap();
            let began = Instant::now();

            let batch = Batch::collect(line(), &mut entries, is_large).await;

            assert_eq!(began.elapsed(), wait);
            assert_eq!(batch.progress.lines.len() + batch.waiting.len(), 2);
        }
    }
}
