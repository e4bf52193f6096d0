//! What a supervisor and its children tell about themselves.

use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use skein_progress::ProgressReport;

/// How long the children of a supervisor may take to describe themselves.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// The phase of a child's life.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ChildStatus {
    /// Its first actor is starting.
    Starting,
    /// Its actor runs, and has described its state with these words.
    Running(String),
    /// Its actor runs, but has not answered in time.
    Unresponsive,
    /// Its actor has ended, and the next one has not started yet.
    Restarting,
    /// It has failed too often and is not restarted.
    Abandoned,
}

/// One child of a supervisor.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChildReport {
    pub name: String,
    pub kind: &'static str,
    pub status: ChildStatus,
    /// The completed restarts since the child was added.
    pub restarts: u64,
    pub progress: Option<ProgressReport>,
}

/// A report, with the outstanding answer of the child's actor if it has one.
#[derive(Debug)]
pub struct PendingReport(pub(crate) ChildReport, pub(crate) Option<oneshot::Receiver<String>>);

/// Waits for the answers. The caller does this, so that a stuck child does not block its supervisor.
pub(crate) async fn complete(pending: Vec<PendingReport>) -> Vec<ChildReport> {
    let deadline = Instant::now() + REPORT_TIMEOUT;
    let mut reports = Vec::new();
    for PendingReport(mut report, answer) in pending {
        if let Some(answer) = answer {
            report.status = match timeout_at(deadline, answer).await {
                Ok(Ok(state)) => ChildStatus::Running(state),
                Ok(Err(_ended)) => ChildStatus::Restarting,
                Err(_elapsed) => ChildStatus::Unresponsive,
            };
        }
        reports.push(report);
    }
    reports
}
