//! Tries a workload without faults. If it does not work then, a verdict would judge the workload and not the app.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt as _, TryStreamExt as _};
use skein_consistency::{Action, Outcome};
use tokio::time::Instant;

use super::inspect::Trail;
use super::outcome::{Judgement, Objection};
use super::recorder::{Performed, Recorder};
use super::session::{RETRY_PAUSE, Session, SetupFailure};
use super::team::Team;
use crate::client::one_line;
use crate::run::error::Unfit;
use crate::workloads::{Ledger, Reads, Written};

/// The number of acknowledged writes that is enough.
const WRITES: usize = 3;
/// After so many refusals, the app is not expected to change its mind.
const MAX_REFUSALS: usize = 10;
/// The number of clients that log in at the same time.
const LOGINS_AT_ONCE: usize = 4;
/// How much of the body of a request a message quotes, in characters.
const QUOTED: usize = 300;

impl Unfit {
    fn new(cause: String, trail: &Trail, remedy: &str) -> Self {
        let status = trail.status.map(|status| format!("{status} ")).unwrap_or_default();
        let text = if trail.text.is_empty() { "without a body" } else { &trail.text };
        Self {
            cause,
            request: trail.request.clone(),
            response: format!("{status}{text}"),
            remedy: remedy.to_owned(),
        }
    }

    pub(super) fn of_operation(
        recorder: &Recorder<'_>,
        cause: String,
        operation: &Performed,
        remedy: &str,
    ) -> Box<Self> {
        let mut unfit = Self::new(cause, &operation.trail, remedy);
        let body = one_line(&recorder.template(&operation.action).written_body(), QUOTED);
        if !body.is_empty() {
            unfit.request = format!("{} {body}", unfit.request);
        }
        Box::new(unfit)
    }

    /// The body of a login is not quoted, since it has a password.
    fn of_setup(failure: &SetupFailure, session: &Session) -> Box<Self> {
        let request = format!("a request for the set-up of a client in {}", session.browser.region);
        Self::of_preparation(&request, "setup", failure)
    }

    /// `request` describes what has failed, and `key` is its key in the workload.
    pub(super) fn of_preparation(request: &str, key: &str, failure: &SetupFailure) -> Box<Self> {
        let SetupFailure { inspection, missing } = failure;
        let (problem, remedy) = match missing {
            Some(name) => (
                format!("got no {{{name}}}"),
                "`save` says where it is: a field of JSON, `html:SELECTOR`, `header:NAME` or `cookie:NAME`"
                    .to_owned(),
            ),
            None => ("failed".to_owned(), remedy(key, &inspection.judgement)),
        };
        Box::new(Self::new(format!("{request} {problem}"), &inspection.trail, &remedy))
    }
}

/// What would help a request that has failed. `key` is its key in the workload.
pub(super) fn remedy(key: &str, judgement: &Judgement) -> String {
    const FORM: &str =
        "{ form = \"/page\", fields = { … } } submits a form with its hidden fields, such as a CSRF token";
    match &judgement.objection {
        Some(Objection::Login) if key == "setup" => format!("check the login in `setup`; {FORM}"),
        Some(Objection::Login) => {
            format!("`setup` logs each client in, `save` keeps a token, and `headers` sends it; {FORM}")
        }
        Some(Objection::Refused) => format!("`{key}` has to be a request that the app accepts; {FORM}"),
        Some(Objection::Errors(_) | Objection::Unconfirmed) => {
            format!("correct `{key}`; if this response means success, describe it with `success`")
        }
        Some(Objection::Unsuccessful(_)) => format!("correct `{key}` or its `success`"),
        Some(Objection::Unsent(_)) => {
            format!("correct `{key}`; for a form, `form` is its page and `fields` is what is typed")
        }
        Some(Objection::NoResponse) => {
            "a longer `timeout`, or `[[ready]]` for an app that starts slowly".to_owned()
        }
        Some(Objection::Status | Objection::Proxy) | None => {
            format!("correct `{key}` or the app; `[[ready]]` waits for an app that starts slowly")
        }
    }
}

impl Team<'_> {
    /// Sets the clients up, and checks that they can write and read. Each step waits for the app for up to `patience`.
    pub(super) async fn calibrate(&mut self, kind: &dyn Reads, patience: Duration) -> Result<(), Box<Unfit>> {
        let deadline = Instant::now() + patience;
        join_all(self.readers.iter().map(|reader| warm_up(&self.recorder, kind, reader.clone(), deadline)))
            .await;
        self.set_up(deadline).await?;
        let written = self.write_some(patience).await?;
        self.look_for_unsent_value().await?;

        let workload = self.recorder.workload;
        let patience = patience.max(workload.settle.unwrap_or_default());
        let reads: Vec<Vec<Action>> = written.iter().map(|write| kind.reads_of(workload, *write)).collect();
        for request in 0..reads[0].len() {
            let mut actions: Vec<Action> = reads.iter().map(|reads| reads[request].clone()).collect();
            actions.dedup();
            self.wait_until_visible(&actions, patience).await?;
        }
        Ok(())
    }

    pub(super) async fn set_up(&mut self, deadline: Instant) -> Result<(), Box<Unfit>> {
        let recorder = &self.recorder;
        let sessions = futures_util::stream::iter(self.clients.iter_mut().chain(&mut self.readers));
        let set_up = async |session: &mut Session| match session.set_up(recorder, deadline).await {
            Ok(()) => Ok(()),
            Err(failure) => Err(Unfit::of_setup(&failure, session)),
        };
        sessions.map(Ok).try_for_each_concurrent(LOGINS_AT_ONCE, &set_up).await
    }

    /// Writes from each region, and returns the acknowledged writes, of which there is at least one.
    async fn write_some(&mut self, patience: Duration) -> Result<Vec<Written>, Box<Unfit>> {
        let recorder = &self.recorder;
        let workload = recorder.workload;
        let deadline = Instant::now() + patience;
        let regions = workload.from.len();
        let mut written = Vec::new();
        let mut refusals = 0;

        for attempt in 0.. {
            let client = self.in_turn(attempt);
            let session = &mut self.clients[client];
            let key = (attempt % workload.keys.len()) as u32;
            let action = recorder.log.borrow_mut().ledger.new_write(key);
            let write = recorder.perform(session, action).await;

            if let (true, Action::Write { value, .. }) = (write.is_done(), &write.action) {
                written.push(Written { key, value: *value });
                if recorder.log.borrow().without_id.count > 0 {
                    let remedy =
                        "`id` says where it is, such as id = \"data.note.id\"; or use {value} in `read`";
                    return Err(Unfit::of_operation(
                        recorder,
                        "the answer to a write has no id".into(),
                        &write,
                        remedy,
                    ));
                }
            }
            refusals += usize::from(write.judgement.outcome == Outcome::NotDone && !write.trail.is_outage());

            let is_enough = written.len() >= WRITES && attempt + 1 >= regions;
            let is_hopeless = refusals >= MAX_REFUSALS.max(regions) || Instant::now() >= deadline;
            if is_hopeless && written.is_empty() {
                let cause =
                    format!("the app has acknowledged none of {} writes without any fault", attempt + 1);
                return Err(Unfit::of_operation(recorder, cause, &write, &remedy("write", &write.judgement)));
            }
            if is_enough || is_hopeless {
                break;
            }
            if !write.is_done() {
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
        Ok(written)
    }

    /// A page that repeats its query would show each value, also a lost one.
    async fn look_for_unsent_value(&mut self) -> Result<(), Box<Unfit>> {
        let recorder = &self.recorder;
        if !recorder.workload.read.as_ref().is_some_and(|read| read.uses("value")) {
            return Ok(());
        }
        let value = recorder.log.borrow_mut().ledger.new_value(0);
        let read = recorder.perform(&mut self.readers[0], Action::Find { value, found: false }).await;

        if read.action.has_seen_a_write() {
            let cause =
                "`read` finds a value that was never sent, so it would also find a lost one".to_owned();
            let remedy = "`pattern` says where a stored value stands, such as pattern = \"<td>{value}\"; or use a \
                          `read` that does not repeat its query";
            return Err(Unfit::of_operation(recorder, cause, &read, remedy));
        }
        // This is how the app says that an item does not exist.
        accept_messages(recorder, &read);
        Ok(())
    }

    /// Clients that have written nothing repeat these reads until one returns a value. The page of a writer could have
    /// it from its session.
    async fn wait_until_visible(&mut self, actions: &[Action], patience: Duration) -> Result<(), Box<Unfit>> {
        let recorder = &self.recorder;
        let began = Instant::now();
        let readers = self.readers.len();

        for attempt in 0.. {
            let action = actions[attempt / readers % actions.len()].clone();
            let read = recorder.perform(&mut self.readers[attempt % readers], action).await;
            if read.is_done() && read.action.has_seen_a_write() {
                accept_messages(recorder, &read);
                return check_values(recorder, &read);
            }
            if began.elapsed() >= patience && attempt + 1 >= readers {
                return Err(invisible(recorder, &read, patience));
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        Ok(())
    }
}

/// Reads until the answer is no error of the server. If it stays one, the next step says so.
async fn warm_up(
    recorder: &Recorder<'_>,
    kind: &dyn Reads,
    Session { mut browser, .. }: Session,
    deadline: Instant,
) {
    let workload = recorder.workload;
    // An id that no write has returned may be an error in itself.
    let Some(action) = kind.final_reads(workload, &Ledger::default()).pop() else { return };
    recorder.prepare(&mut browser, &action);
    let request = recorder.first_request(&action);

    while Instant::now() < deadline
        && !browser.send_once(&request).await.is_ok_and(|answer| answer.status < 500)
    {
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// The error messages of this page are no sign of a failure from now on.
fn accept_messages(recorder: &Recorder<'_>, read: &Performed) {
    if read.trail.status.is_some_and(|status| status < 300) {
        Arc::make_mut(&mut recorder.log.borrow_mut().usual_messages).extend(read.messages.iter().cloned());
    }
}

/// Fails if a read has a value that no client has sent.
fn check_values(recorder: &Recorder<'_>, read: &Performed) -> Result<(), Box<Unfit>> {
    let mut seen = read.action.values_seen().into_iter().flatten();
    let Some(value) = seen.find(|value| recorder.log.borrow().ledger.key_of(*value).is_none()) else {
        return Ok(());
    };

    let cause =
        format!("a read has returned {}, which was never sent", recorder.inspector.values.text(value));
    let remedy =
        "`write` has to put {value} into a field that keeps all 15 digits; `pattern` says where it is shown";
    Err(Unfit::of_operation(recorder, cause, read, remedy))
}

fn invisible(recorder: &Recorder<'_>, read: &Performed, patience: Duration) -> Box<Unfit> {
    let key = if matches!(read.action, Action::List { .. }) { "list" } else { "read" };
    let acknowledged = recorder.log.borrow().ledger.acknowledged.len();
    let cause = format!(
        "`{key}` has shown none of {acknowledged} acknowledged writes within {} s",
        patience.as_secs()
    );
    let remedy = match read.is_done() {
        true => format!(
            "`{key}` has to show what `write` stores, to all clients, so `setup` logs them in as one user. A list with \
             pages may need `next`, {{page}}, {{offset}} or {{cursor}}. If the app has stored nothing, `success` tells its errors \
             from a success; if it is slow, raise `settle`"
        ),
        false => remedy(key, &read.judgement),
    };
    Unfit::of_operation(recorder, cause, read, &remedy)
}
