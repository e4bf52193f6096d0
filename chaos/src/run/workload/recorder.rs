//! Carries out single operations of a workload, and keeps their history.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skein_api_client::Client;
use skein_consistency::{Action, Operation, Outcome, Value, Violations};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::handling::{self, Handling};
use super::inspect::{Case, Inspection, Inspector, Trail};
use super::outcome::{Judgement, Objection};
use super::session::Session;
use crate::client::{Browser, Exchange, RequestTemplate, Variables, offload, one_line};
use crate::record::{ListSize, OperationRecord, Phase};
use crate::run::explain;
use crate::scenario::Workload;
use crate::workloads::Ledger;

/// How much of a response the history quotes, in characters.
const QUOTED: usize = 120;

/// All clients of a workload run in one task, and share this.
pub(super) struct Recorder<'a> {
    pub(super) workload: &'a Workload,
    pub(super) inspector: Arc<Inspector>,
    api: Client,
    pub(super) log: RefCell<Log>,
    pub(super) phase: Cell<Option<Phase>>,
    /// The time 0 of the history.
    origin: Cell<Instant>,
    /// The questions to the proxy. No client waits for them.
    lookups: RefCell<JoinSet<Lookup>>,
}

#[derive(Default)]
pub(super) struct Log {
    pub(super) history: Vec<OperationRecord>,
    pub(super) ledger: Ledger,
    pub(super) without_id: Violations,
    /// The error messages that the app shows on good pages too.
    pub(super) usual_messages: Arc<BTreeSet<String>>,
    /// What `create` has saved for each key.
    pub(super) saved: BTreeMap<u32, Variables>,
    /// Whether each target of a write's redirect has always meant success.
    targets: BTreeMap<String, bool>,
}

struct Lookup {
    index: usize,
    handling: Option<Handling>,
    is_idempotent: bool,
}

/// An operation that has ended.
pub(super) struct Performed {
    /// Its index in the history.
    pub(super) index: usize,
    /// With the result of a read.
    pub(super) action: Action,
    pub(super) judgement: Judgement,
    pub(super) trail: Trail,
    /// The error messages of its last page.
    pub(super) messages: Vec<String>,
}

/// The same, before it is recorded.
pub(super) struct Observed {
    pub(super) action: Action,
    pub(super) inspection: Inspection,
    pub(super) size: Option<ListSize>,
}

impl Performed {
    pub(super) fn is_done(&self) -> bool {
        self.judgement.outcome == Outcome::Done
    }
}

impl<'a> Recorder<'a> {
    pub(super) fn new(workload: &'a Workload, api: Client) -> Self {
        Self {
            workload,
            inspector: Arc::new(Inspector::new(workload)),
            api,
            log: RefCell::default(),
            phase: Cell::new(Some(Phase::Calibration)),
            origin: Cell::new(Instant::now()),
            lookups: RefCell::default(),
        }
    }

    /// Ends the calibration. Its operations get negative times.
    pub(super) fn begin_run(&self, began: Instant) {
        let shift_us = self.micros(began);
        for record in &mut self.log.borrow_mut().history {
            record.operation.start_us -= shift_us;
            record.operation.end_us -= shift_us;
        }
        self.origin.set(began);
        self.phase.set(None);
    }

    fn micros(&self, time: Instant) -> i64 {
        (time - self.origin.get()).as_micros() as i64
    }

    /// The request of the scenario for an action.
    pub(super) fn template(&self, action: &Action) -> &'a RequestTemplate {
        let Workload { write, read, list, .. } = self.workload;
        let request = match action {
            Action::Write { .. } => Some(write),
            Action::Read { .. } | Action::Find { .. } => read.as_ref(),
            Action::List { .. } => list.as_ref(),
        };
        request.expect("invariant: clients choose among the requests of their workload")
    }

    /// Gives a client the variables of a key.
    pub(super) fn select_key(&self, browser: &mut Browser, key: u32) {
        let keys = &self.workload.keys;
        let text = if keys.is_empty() { self.inspector.values.text(key) } else { keys[key as usize].clone() };
        browser.variables.insert("key".to_owned(), text);
        if let Some(saved) = self.log.borrow().saved.get(&key) {
            browser.variables.extend(saved.clone());
        }
    }

    /// Gives a client the variables of an action.
    pub(super) fn prepare(&self, browser: &mut Browser, action: &Action) {
        if let Action::Write { key, .. } | Action::Read { key, .. } = action {
            self.select_key(browser, *key);
        }
        let mut set = |name: &str, value: String| browser.variables.insert(name.to_owned(), value);
        if let Action::Write { value, .. } | Action::Find { value, .. } = action {
            set("value", self.inspector.values.text(*value));
        }
        if let Action::Find { value, .. } = action {
            // A value that was never sent is looked for under the id of another one.
            let readable = &self.log.borrow().ledger.readable;
            let id = readable.get(value).or_else(|| readable.values().next());
            set("id", id.cloned().unwrap_or_default());
        }
        if let (Action::List { .. }, Some((name, first))) = (action, self.workload.paging.first()) {
            set(name, first);
        }
    }

    /// Carries out an action once. A client whose login has ended logs in before it, and never repeats it.
    pub(super) async fn perform(&self, session: &mut Session, action: Action) -> Performed {
        session.renew_if_ended(self).await;
        self.prepare(&mut session.browser, &action);

        if matches!(action, Action::List { .. }) {
            let observed = self.list(&mut session.browser).await;
            return self.conclude(session, observed);
        }
        let exchange = session.browser.send(self.template(&action)).await;
        self.judge(session, action, exchange).await
    }

    /// Judges and records an action that is no list.
    pub(super) async fn judge(&self, session: &mut Session, action: Action, exchange: Exchange) -> Performed {
        let template = self.template(&action);
        let (_, inspection) = self.inspect(&session.browser, template, exchange, Some(action.clone())).await;
        let action = self.with_result(action, &inspection.values);
        self.conclude(session, Observed { action, inspection, size: None })
    }

    pub(super) fn conclude(&self, session: &mut Session, observed: Observed) -> Performed {
        let Inspection { judgement, trail, .. } = &observed.inspection;
        session.has_ended |= judgement.suggests_login(&trail.text);
        self.record(&session.browser, observed)
    }

    /// Returns the exchange too, for values that are to be taken from it.
    pub(super) async fn inspect(
        &self,
        browser: &Browser,
        template: &RequestTemplate,
        exchange: Exchange,
        action: Option<Action>,
    ) -> (Exchange, Inspection) {
        let case = Case {
            exchange,
            action,
            is_form: template.form.is_some(),
            success: template.success.clone(),
            variables: browser.variables.clone(),
            usual_messages: Arc::clone(&self.log.borrow().usual_messages),
        };
        let inspector = Arc::clone(&self.inspector);
        offload(move || {
            let inspection = inspector.inspect(&case);
            (case.exchange, inspection)
        })
        .await
    }

    /// Puts the values of a response into the read that has asked for them.
    fn with_result(&self, action: Action, values: &[Value]) -> Action {
        match action {
            Action::Read { key, .. } => {
                // A page may show other keys beside the one that was asked for.
                let ledger = &self.log.borrow().ledger;
                let own = values.iter().find(|value| ledger.key_of(**value) == Some(key));
                Action::Read { key, value: own.or(values.first()).copied() }
            }
            Action::Find { value, .. } => Action::Find { value, found: values.contains(&value) },
            Action::Write { .. } | Action::List { .. } => action,
        }
    }

    fn record(&self, browser: &Browser, Observed { action, mut inspection, size }: Observed) -> Performed {
        let log = &mut *self.log.borrow_mut();
        let index = log.history.len();
        let mut needs_detail = !action.has_seen_a_write();
        if let Action::Write { value, .. } = action {
            log.note_write(value, &mut inspection);
            needs_detail = inspection.id.is_none();
        }

        let Inspection { judgement, trail, messages, .. } = inspection;
        needs_detail |= judgement.outcome != Outcome::Done;
        log.history.push(OperationRecord {
            operation: Operation {
                client: browser.number,
                start_us: self.micros(trail.started),
                end_us: self.micros(trail.ended),
                outcome: judgement.outcome,
                action: action.clone(),
                repeated: false,
                is_final: false,
            },
            from: browser.region,
            phase: self.phase.get(),
            waited_us: trail.waited.as_micros() as u64,
            size,
            request: trail.request.clone(),
            trace_id: trail.trace_id,
            status: trail.status,
            detail: if needs_detail { one_line(&trail.text, QUOTED) } else { String::new() },
            machine: None,
            served_from: None,
            hindered: false,
            rejected: false,
        });

        let mut lookups = self.lookups.borrow_mut();
        if let Some(id) = trail.lookup.clone() {
            let api = self.api.clone();
            let is_idempotent = trail.is_idempotent;
            lookups.spawn(async move {
                Lookup {
                    index,
                    handling: explain::record(&api, &id).await.as_ref().map(Handling::of),
                    is_idempotent,
                }
            });
        }
        while let Some(ended) = lookups.try_join_next() {
            log.complete(ended.expect("invariant: a lookup does not panic"));
        }
        Performed { index, action, judgement, trail, messages }
    }

    /// Waits until the history has what the proxy knows of each operation.
    pub(super) async fn finish_lookups(&self) {
        for lookup in self.lookups.take().join_all().await {
            self.log.borrow_mut().complete(lookup);
        }
    }
}

impl Log {
    /// Notes the write that is about to be recorded.
    fn note_write(&mut self, value: Value, inspection: &mut Inspection) {
        let judgement = &mut inspection.judgement;
        if let Some(target) = inspection.target.take() {
            if judgement.objection != Some(Objection::Unconfirmed) {
                *self.targets.entry(target).or_insert(true) &= judgement.outcome == Outcome::Done;
            } else if self.targets.get(&target) == Some(&true) {
                *judgement = Judgement { outcome: Outcome::Done, objection: None };
            }
        }

        if judgement.outcome == Outcome::NotDone && inspection.trail.lookup.is_some() {
            self.ledger.refused.insert(value);
        }
        if judgement.outcome != Outcome::Done {
            return;
        }
        self.ledger.acknowledged.insert(value);
        match &inspection.id {
            Some(id) => drop(self.ledger.readable.insert(value, id.clone())),
            None => {
                self.without_id =
                    Violations { count: self.without_id.count + 1, proof: vec![self.history.len()] }
            }
        }
    }

    fn complete(&mut self, Lookup { index, handling, is_idempotent }: Lookup) {
        handling::apply(&mut self.history[index], handling, is_idempotent);
    }
}
