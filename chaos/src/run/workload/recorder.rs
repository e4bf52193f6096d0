//! Carries out single operations of a workload, and keeps their history.

use std::cell::RefCell;
use std::time::Duration;

use skein_api_client::Client;
use skein_consistency::{Action, Operation, Outcome, Violations};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::outcome::{self, Handling};
use super::values::Values;
use crate::client::{Browser, Hop, RequestTemplate, Response};
use crate::record::OperationRecord;
use crate::run::explain;
use crate::scenario::Workload;
use crate::workloads::Ledger;

/// All clients of a workload run in one task, and share this.
pub(super) struct Recorder<'a> {
    pub(super) workload: &'a Workload,
    pub(super) values: Values,
    api: Client,
    pub(super) log: RefCell<Log>,
    /// The questions to the proxy about the operations with these indexes. No client waits for them.
    lookups: RefCell<JoinSet<(usize, Option<Handling>)>>,
}

#[derive(Default)]
pub(super) struct Log {
    pub(super) history: Vec<OperationRecord>,
    pub(super) ledger: Ledger,
    pub(super) without_id: Violations,
}

impl<'a> Recorder<'a> {
    pub(super) fn new(workload: &'a Workload, api: Client) -> Self {
        Self {
            workload,
            values: Values::new(workload.pattern.clone()),
            api,
            log: RefCell::default(),
            lookups: RefCell::default(),
        }
    }

    /// Gives a client the variables of an action, and returns its request.
    pub(super) fn prepare(&self, browser: &mut Browser, action: &Action) -> &'a RequestTemplate {
        let Workload { write, read, list, keys, .. } = self.workload;
        let mut set = |name: &str, value: String| browser.variables.insert(name.to_owned(), value);
        if let Action::Write { key, .. } | Action::Read { key, .. } = action {
            set("key", keys[*key as usize].clone());
        }
        if let Action::Write { value, .. } | Action::Find { value, .. } = action {
            set("value", self.values.text(*value));
            set("id", self.log.borrow().ledger.readable.get(value).cloned().unwrap_or("0".to_owned()));
        }
        let request = match action {
            Action::Write { .. } => Some(write),
            Action::Read { .. } | Action::Find { .. } => read.as_ref(),
            Action::List { .. } => list.as_ref(),
        };
        request.expect("invariant: clients choose among the requests of their workload")
    }

    /// Carries out an action, and returns its index in the history. Times count from `began`.
    pub(super) async fn perform(&self, browser: &mut Browser, mut action: Action, began: Instant) -> usize {
        let template = self.prepare(browser, &action);
        let start_us = micros(began.elapsed());
        let exchange = browser.send(template).await;
        let hop = if action.is_write() { exchange.own().unwrap_or(exchange.last()) } else { exchange.last() };
        let Hop { request, trace_id, response: answer, .. } = hop.clone();
        let end_us = micros(began.elapsed());
        let log = &mut *self.log.borrow_mut();
        let index = log.history.len();
        let (outcome, detail) = match &answer {
            Ok(answer) => {
                let outcome = self.interpret(&mut action, answer);
                let is_plain = outcome == Outcome::Done
                    && (action.has_seen_a_write() || self.note_item(log, &action, answer));
                (outcome, if is_plain { String::new() } else { answer.quote(super::QUOTED) })
            }
            Err(problem) => (Outcome::Unknown, problem.text.clone()),
        };
        let answer = answer.ok();
        log.history.push(OperationRecord {
            operation: Operation {
                client: browser.number,
                start_us,
                end_us,
                outcome,
                action,
                repeated: false,
                is_final: false,
            },
            from: browser.region,
            request,
            trace_id,
            status: answer.as_ref().map(|answer| answer.status),
            detail,
            machine: None,
            served_from: None,
            hindered: false,
        });
        let id = answer
            .and_then(|answer| answer.header("fly-request-id").map(str::to_owned))
            .unwrap_or(trace_id.to_string());
        let api = self.api.clone();
        let mut lookups = self.lookups.borrow_mut();
        lookups.spawn(async move { (index, explain::record(&api, &id).await.as_ref().map(Handling::of)) });
        while let Some(ended) = lookups.try_join_next() {
            self.complete(log, ended.expect("invariant: a lookup does not panic"));
        }
        index
    }

    /// Returns the outcome, and puts the result of a read into its action.
    fn interpret(&self, action: &mut Action, answer: &Response) -> Outcome {
        if answer.is_of_proxy() {
            return Outcome::Unknown;
        }
        let is_absent =
            matches!(answer.status, 404 | 410) && matches!(action, Action::Read { .. } | Action::Find { .. });
        // An error may quote the value that was asked for.
        let body = if answer.status < 300 { answer.body.as_str() } else { "" };
        match action {
            Action::Write { .. } => {}
            Action::Read { value, .. } => *value = self.values.in_text(body).first().copied(),
            Action::Find { value, found } => *found = self.values.in_text(body).contains(value),
            Action::List { .. } => *action = Action::list(self.values.in_list(body)),
        }
        if is_absent { Outcome::Done } else { outcome::of_status(answer.status, action.is_write()) }
    }

    /// Notes the item of an acknowledged write. Returns `false` for a read, and if the id is missing.
    fn note_item(&self, log: &mut Log, action: &Action, answer: &Response) -> bool {
        let Action::Write { value, .. } = action else { return false };
        let needs_id = self.workload.read.as_ref().is_some_and(|read| read.uses("id"));
        let id = if needs_id {
            self.workload.id.iter().find_map(|source| answer.take(source))
        } else {
            Some(String::new())
        };
        let Some(id) = id else {
            log.without_id = Violations { count: log.without_id.count + 1, proof: vec![log.history.len()] };
            return false;
        };
        log.ledger.readable.insert(*value, id);
        true
    }

    fn complete(&self, log: &mut Log, (index, handling): (usize, Option<Handling>)) {
        outcome::apply(&mut log.history[index], handling, self.workload.write.method.is_idempotent());
    }

    /// Waits until the history has what the proxy knows of each operation.
    pub(super) async fn finish_lookups(&self) {
        for looked_up in self.lookups.take().join_all().await {
            self.complete(&mut self.log.borrow_mut(), looked_up);
        }
    }
}

fn micros(time: Duration) -> i64 {
    time.as_micros() as i64
}
