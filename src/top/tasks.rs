//! The background tasks. They call the API and send updates to the view.

use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};

use super::change::Change;
use super::details::Subject;
use super::feed::{self, Feed};
use super::poll::poll_details;
use super::state::Update;
use crate::ctx::Ctx;

/// The running tasks. They end when this is dropped.
pub(super) struct Tasks {
    ctx: Ctx,
    updates: mpsc::Sender<Update>,
    running: JoinSet<()>,
    /// The details that are loaded at the moment.
    loading: Option<(Subject, AbortHandle)>,
}

impl Tasks {
    /// Begins to follow the event stream.
    pub(super) fn new(feed: Feed, ctx: &Ctx, updates: mpsc::Sender<Update>) -> Self {
        let mut running = JoinSet::new();
        running.spawn(feed::follow(feed, ctx.clone(), updates.clone()));
        Self { ctx: ctx.clone(), updates, running, loading: None }
    }

    /// Loads the details of `subject`, and stops loading those of another one.
    pub(super) fn load(&mut self, subject: Option<&Subject>) {
        if self.loading.as_ref().map(|(subject, _)| subject) == subject {
            return;
        }
        if let Some((_, task)) = self.loading.take() {
            task.abort();
        }
        self.loading = subject.map(|subject| {
            let poll = poll_details(subject.clone(), self.ctx.clone(), self.updates.clone());
            (subject.clone(), self.running.spawn(poll))
        });
    }

    pub(super) fn change(&mut self, change: Change) {
        let client = self.ctx.client();
        let updates = self.updates.clone();
        self.running.spawn(async move {
            let result = match client {
                Ok(client) => change.apply(&client).await,
                Err(error) => Err(error),
            };
            let result = result.map_err(|error| format!("{error:#}"));
            // The receiver is dropped when the user quits.
            let _dropped = updates.send(Update::Changed(result)).await;
        });
    }

    /// Waits until a task panics.
    pub(super) async fn panicked(&mut self) -> anyhow::Error {
        loop {
            match self.running.join_next().await {
                Some(Err(error)) if error.is_panic() => return error.into(),
                Some(_) => {}
                None => std::future::pending().await,
            }
        }
    }
}
