//! Reads the responses to one request of a workload. The cost grows with their size, so this runs apart from the clients.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use skein_consistency::{Action, Outcome, Value};
use skein_model::TraceId;
use tokio::time::Instant;

use super::items::Items;
use super::outcome::{Asked, Evidence, Judgement, Objection, without_numbers};
use super::pages::{self, Page};
use super::values::Values;
use crate::client::{Exchange, Hop, Response, Source, Success, Variables, html, next_page, one_line};
use crate::workloads::{Paging, Workload};

/// How much of a response is kept, in characters.
const QUOTED: usize = 600;

/// What is the same for all requests of a workload.
pub(super) struct Inspector {
    pub(super) values: Values,
    has_login: bool,
    creates: bool,
    paging: Paging,
    /// Where the response to a write has its id; `None` if no read needs one.
    id: Option<Vec<Source>>,
}

/// One request, and what is known apart from its responses.
pub(super) struct Case {
    pub(super) exchange: Exchange,
    /// `None` for a request for set-up.
    pub(super) action: Option<Action>,
    pub(super) is_form: bool,
    pub(super) success: Option<Success>,
    pub(super) variables: Variables,
    pub(super) usual_messages: Arc<BTreeSet<String>>,
}

pub(super) struct Inspection {
    pub(super) judgement: Judgement,
    /// The values of a read of one item or key, in their order.
    pub(super) values: Vec<Value>,
    /// Set for a list.
    pub(super) page: Page,
    /// The id of a written item, which is empty if no read needs it.
    pub(super) id: Option<String>,
    /// The path that a redirect leads to, without its ids.
    pub(super) target: Option<String>,
    /// The error messages of the last page, by [`without_numbers`].
    pub(super) messages: Vec<String>,
    pub(super) trail: Trail,
}

/// What the history keeps of a request.
#[derive(Debug, Clone)]
pub(super) struct Trail {
    /// The method and the path.
    pub(super) request: String,
    pub(super) trace_id: TraceId,
    /// What the proxy's record is found by; `None` if the request was not sent.
    pub(super) lookup: Option<String>,
    pub(super) is_idempotent: bool,
    pub(super) status: Option<u16>,
    /// The redirects and the readable text of the last response, or why there is none.
    pub(super) text: String,
    pub(super) is_redirected: bool,
    pub(super) started: Instant,
    pub(super) ended: Instant,
    /// The longest wait for one response.
    pub(super) waited: Duration,
}

impl Inspector {
    pub(super) fn new(workload: &Workload) -> Self {
        let needs_id = workload.read.as_ref().is_some_and(|read| read.uses("id"));
        Self {
            values: Values::new(workload.pattern.clone()),
            has_login: workload.setup.iter().any(|request| request.sends_credentials()),
            creates: !workload.kind.overwrites(),
            paging: workload.paging.clone(),
            id: needs_id.then(|| workload.id.clone()),
        }
    }

    pub(super) fn inspect(&self, case: &Case) -> Inspection {
        let exchange = &case.exchange;
        let last = exchange.last().response.as_ref().ok();
        let html = last.and_then(Response::html);
        let evidence = Evidence {
            exchange,
            page: html.as_ref(),
            success: case.success.as_ref(),
            variables: &case.variables,
            // The page of a login form is what a request for set-up asks for.
            has_login: self.has_login && case.action.is_some(),
            usual_messages: &case.usual_messages,
        };
        // An error may quote the value that was asked for.
        let content = last.filter(|last| last.status < 300);

        let mut values = Vec::new();
        let mut page = Page::default();
        let judgement = match &case.action {
            None => evidence.judge_setup(case.is_form),
            Some(Action::Write { value, .. }) => {
                evidence.judge_write(&self.values.text(*value), self.creates)
            }
            Some(Action::Read { .. } | Action::Find { .. }) => {
                values = content.map(|last| self.values.in_text(&last.body)).unwrap_or_default();
                evidence.judge_read(Asked::One, !values.is_empty())
            }
            Some(Action::List { .. }) => {
                page =
                    content.map(|last| self.page(last, html.as_ref(), &case.variables)).unwrap_or_default();
                evidence.judge_read(Asked::List, !page.items.own.is_empty())
            }
        };

        let is_write = case.action.as_ref().is_some_and(Action::is_write);
        let id = match &self.id {
            Some(sources) if is_write => sources.iter().find_map(|source| exchange.take(source)),
            Some(_) | None => Some(String::new()),
        };
        let own = exchange.own().and_then(|own| own.response.as_ref().ok());
        let messages = html.as_ref().map(html::error_messages).unwrap_or_default();
        let readable = html.as_ref().map(|page| html::text(page.root_element()));
        Inspection {
            trail: Trail::of(exchange, is_write || case.action.is_none(), readable.as_deref(), &judgement),
            judgement,
            values,
            page,
            id,
            target: own.and_then(Response::redirect).map(|target| without_ids(target.path())),
            messages: messages.iter().map(|message| without_numbers(message)).collect(),
        }
    }

    fn page(&self, response: &Response, html: Option<&scraper::Html>, variables: &Variables) -> Page {
        let mut page = Page { items: Items::of(&response.body, html, &self.values), ..Page::default() };
        match &self.paging {
            Paging::Links(None) => page.link = next_page(response, html),
            Paging::Links(Some(source)) => {
                page.link = response.take(source).and_then(|link| response.url.join(&link).ok())
            }
            Paging::Cursor(source) => page.cursor = response.take(source),
            Paging::Number { .. } | Paging::Offset { .. } => {
                let position = self.paging.first().and_then(|(name, _)| variables.get(name)?.parse().ok());
                let text = html.map(|page| html::text(page.root_element()));
                page.words =
                    pages::words(text.as_ref().unwrap_or(&response.body), page.items.is_json, position);
            }
        }
        page
    }
}

fn without_ids(path: &str) -> String {
    let has_digit = |segment: &str| segment.contains(|char: char| char.is_ascii_digit());
    Vec::from_iter(path.split('/').map(|segment| if has_digit(segment) { "0" } else { segment })).join("/")
}

impl Trail {
    pub(super) fn is_outage(&self) -> bool {
        self.status.is_none_or(|status| status >= 500)
    }

    /// A write is described by its own request, and a read by the one that has returned its result.
    fn of(exchange: &Exchange, is_write: bool, readable: Option<&str>, judgement: &Judgement) -> Self {
        let last = exchange.hops.len() - 1;
        let index = if is_write { exchange.own.unwrap_or(last) } else { last };
        let hop = &exchange.hops[index];
        let response = hop.response.as_ref().ok();
        let request_id = response.and_then(|response| response.header("fly-request-id"));

        let mut parts = Vec::new();
        for redirect in exchange.responses().filter(|response| response.redirect().is_some()) {
            parts.push(format!("to {}", redirect.header("location").unwrap_or_default()));
        }
        let is_redirected = !parts.is_empty();
        parts.extend(exchange.stopped.clone());
        if let Some(Objection::Errors(text) | Objection::Unsuccessful(text)) = &judgement.objection {
            parts.push(text.clone());
        }
        parts.push(describe(exchange.last(), readable, index != last));
        parts.retain(|part| !part.is_empty());
        parts.dedup();

        let was_sent = exchange.own.is_some() || judgement.outcome != Outcome::NotDone;
        Self {
            request: hop.request.clone(),
            trace_id: hop.trace_id,
            lookup: was_sent.then(|| request_id.map_or_else(|| hop.trace_id.to_string(), str::to_owned)),
            is_idempotent: hop.is_idempotent,
            status: response.map(|response| response.status),
            text: one_line(&parts.join(": "), QUOTED),
            is_redirected,
            started: exchange.hops[if is_write { index } else { 0 }].sent,
            ended: exchange.last().ended,
            waited: exchange.hops.iter().map(|hop| hop.ended - hop.sent).max().unwrap_or_default(),
        }
    }
}

fn describe(hop: &Hop, readable: Option<&str>, with_status: bool) -> String {
    let response = match &hop.response {
        Ok(response) => response,
        Err(problem) => return problem.text.clone(),
    };
    let text = match readable {
        Some(text) if !response.is_of_proxy() => one_line(text, QUOTED),
        Some(_) | None => response.quote(QUOTED),
    };
    if with_status { format!("{} {text}", response.status) } else { text }
}
