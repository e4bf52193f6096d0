//! The supervisors of a node: their reports for `skein node actors`, and the fault `crash-actor`.

use std::collections::BTreeMap;
use std::sync::Arc;

use ractor::ActorRef;
use skein_api_types::actors::{ActorJson, ActorStatus, ProgressJson, SupervisorJson};
use skein_cluster::metrics::Families;
use skein_progress::ProgressReport;
use skein_supervise::{ChildReport, ChildStatus, SupervisorMessage};

/// Names by which scenarios for earlier versions crash what the controller does.
const CONTROLLER_ALIASES: [&str; 5] =
    ["deferred work", "destroyed volumes", "missed releases", "orphaned Machines", "standbys and schedules"];

/// The reason why no actor was crashed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CrashError {
    #[error("the node has no actor {0:?}; `skein node actors` lists them")]
    Unknown(String),
    #[error("the actor {0:?} is not running; `skein node actors` shows its state")]
    NotRunning(String),
}

/// The supervisors of a node, with their names.
#[derive(Debug, Clone)]
pub struct ActorTree(Arc<[(&'static str, ActorRef<SupervisorMessage>)]>);

impl ActorTree {
    pub(crate) fn new(supervisors: [(&'static str, &ActorRef<SupervisorMessage>); 4]) -> Self {
        Self(supervisors.map(|(name, supervisor)| (name, supervisor.clone())).into())
    }

    /// Asks all actors for their states.
    pub async fn report(&self) -> Vec<SupervisorJson> {
        let mut supervisors = Vec::new();
        for (name, supervisor) in self.0.iter() {
            let children = skein_supervise::report(supervisor).await;
            let status = if children.is_some() { ActorStatus::Running } else { ActorStatus::Stopped };
            let actors = children.into_iter().flatten().map(actor_json).collect();
            supervisors.push(SupervisorJson { name: (*name).to_owned(), status, actors });
        }
        supervisors
    }

    /// Kills the actor with this name, or else the first one whose name begins with these words. Returns its name.
    pub async fn crash(&self, words: &str) -> Result<String, CrashError> {
        let mut actors = Vec::new();
        for (report, (_, supervisor)) in self.report().await.into_iter().zip(self.0.iter()) {
            actors.extend(report.actors.into_iter().map(|actor| (actor.name, supervisor)));
        }
        let words = if CONTROLLER_ALIASES.contains(&words) { "controller" } else { words };
        let prefix = format!("{words} ");
        let exact = actors.iter().find(|(name, _)| name == words);
        let found = exact.or_else(|| actors.iter().find(|(name, _)| name.starts_with(&prefix)));
        let (name, supervisor) =
            found.ok_or_else(|| CrashError::Unknown(words.chars().take(80).collect()))?;
        if !skein_supervise::crash(supervisor, name.clone()).await {
            return Err(CrashError::NotRunning(name.clone()));
        }
        tracing::warn!(actor = name, "an injected fault has killed an actor");
        Ok(name.clone())
    }

    /// The restarts of actors.
    pub async fn metrics(&self) -> Families {
        // Each kind of actor has one supervisor.
        let mut restarts = BTreeMap::new();
        for (_, supervisor) in self.0.iter() {
            restarts.append(&mut skein_supervise::count_restarts(supervisor).await);
        }
        let mut families = Families::default();
        families.counters(
            "skein_actor_restarts",
            "Actors that their supervisor has restarted, by kind.",
            restarts.into_iter().map(|(kind, count)| (vec![("kind", kind.to_owned())], count)),
        );
        families
    }
}

fn actor_json(ChildReport { name, kind, status, restarts, progress }: ChildReport) -> ActorJson {
    let (status, state) = match status {
        ChildStatus::Running(state) if progress.as_ref().is_some_and(|progress| progress.is_stuck) => {
            (ActorStatus::Unresponsive, state)
        }
        ChildStatus::Running(state) => (ActorStatus::Running, state),
        ChildStatus::Starting => (ActorStatus::Starting, String::new()),
        ChildStatus::Unresponsive => (ActorStatus::Unresponsive, String::new()),
        ChildStatus::Restarting => (ActorStatus::Restarting, String::new()),
        ChildStatus::Abandoned => (ActorStatus::Abandoned, String::new()),
    };
    let state = progress.as_ref().map_or(state, ProgressReport::to_string);
    ActorJson { name, kind: kind.to_owned(), status, state, restarts, progress: progress.map(progress_json) }
}

fn progress_json(report: ProgressReport) -> ProgressJson {
    let (last_error, last_error_ago) = report.last_error.unzip();
    ProgressJson {
        last_success_ago_ms: report.last_success.map(|ago| ago.as_millis() as u64),
        pending: report.pending.into_iter().map(|(what, _)| what).collect(),
        last_error,
        last_error_ago_ms: last_error_ago.map(|ago| ago.as_millis() as u64),
        is_failing: report.is_failing,
        is_stuck: report.is_stuck,
    }
}
