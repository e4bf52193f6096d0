//! Decides from the responses to an operation whether it has succeeded.
//!
//! A mistake towards "unknown" only weakens the checks. A mistake towards "done" blames the app for losing a write that
//! it never confirmed, so each sign of trouble counts.

use std::collections::{BTreeMap, BTreeSet};

use scraper::Html;
use serde_json::value::RawValue;
use skein_consistency::Outcome;

use crate::client::{Exchange, Response, Success, Template, Variables, html, is_login_url, one_line};

/// The length at which an app's errors are cut, in characters.
const MAX_ERRORS: usize = 300;
/// Words in an error that a new login may cure.
const LOGIN_WORDS: [&str; 8] =
    ["authenti", "authoriz", "csrf", "jwt", "token", "log in", "logged in", "permission denied"];

/// Why an operation is not done.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Objection {
    /// The request was not sent, for example because the page of its form failed.
    Unsent(String),
    NoResponse,
    /// The proxy has made the response.
    Proxy,
    /// A 4xx that says that the request had no effect.
    Refused,
    /// Another status that is no success.
    Status,
    Login,
    /// The body reports these errors.
    Errors(String),
    /// The redirect of a write leads to a page that fails, which may have been an error message or the login.
    Unconfirmed,
    /// The response lacks what `success` describes.
    Unsuccessful(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Judgement {
    pub(super) outcome: Outcome,
    pub(super) objection: Option<Objection>,
}

/// The responses to an operation, and what is expected of them.
pub(super) struct Evidence<'e> {
    pub(super) exchange: &'e Exchange,
    /// The last response, if it is HTML.
    pub(super) page: Option<&'e Html>,
    pub(super) success: Option<&'e Success>,
    pub(super) variables: &'e Variables,
    /// Whether the client has logged in, so that a login form means that its login has ended.
    pub(super) has_login: bool,
    /// The error messages that the app also shows on good pages, by [`without_numbers`].
    pub(super) usual_messages: &'e BTreeSet<String>,
}

/// What a read asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Asked {
    /// One item or key, which may not exist.
    One,
    List,
}

impl Judgement {
    const DONE: Self = Self { outcome: Outcome::Done, objection: None };

    fn unknown(objection: Objection) -> Self {
        Self { outcome: Outcome::Unknown, objection: Some(objection) }
    }

    fn not_done(objection: Objection) -> Self {
        Self { outcome: Outcome::NotDone, objection: Some(objection) }
    }

    /// Whether the client should log in again. `text` is the beginning of the response.
    pub(super) fn suggests_login(&self, text: &str) -> bool {
        let mentions_login = |text: &str| LOGIN_WORDS.iter().any(|word| text.to_lowercase().contains(word));
        match &self.objection {
            Some(Objection::Login) => true,
            Some(Objection::Errors(errors)) => mentions_login(errors),
            Some(Objection::Refused | Objection::Unsuccessful(_)) => mentions_login(text),
            _ => false,
        }
    }
}

pub(super) fn without_numbers(message: &str) -> String {
    message.replace(|char: char| char.is_ascii_digit(), "")
}

/// Timeouts and conflicts say nothing: an app also answers 409 when its own retry meets the first attempt.
fn is_refusal(status: u16) -> bool {
    (400..500).contains(&status) && !matches!(status, 408 | 409 | 499)
}

/// Laravel answers 419 when a session has expired.
fn demands_login(status: u16) -> bool {
    matches!(status, 401 | 403 | 419)
}

impl Evidence<'_> {
    /// Judges the write of `value`. If it `creates` an item, a good response has no reason to offer it for editing.
    pub(super) fn judge_write(&self, value: &str, creates: bool) -> Judgement {
        let Some(own) = self.exchange.own() else { return Judgement::not_done(self.why_unsent()) };
        let own = match self.check_status(&own.response) {
            Ok(own) => own,
            Err(judgement) => return judgement,
        };
        let shows_value = self.page.is_some_and(|page| html::text(page.root_element()).contains(value));
        if self.leads_to_login() || self.shows_login(shows_value) {
            return Judgement::unknown(Objection::Login);
        }

        let is_redirect = matches!(own.status, 302 | 303);
        if !self.lists_status(own.status) && !is_redirect && own.status >= 300 {
            return Judgement::unknown(Objection::Status);
        }
        if let Some(success) = self.success {
            return self.check_success(success);
        }

        let Ok(last) = &self.exchange.last().response else {
            return Judgement::unknown(Objection::Unconfirmed);
        };
        if demands_login(last.status) {
            return Judgement::unknown(Objection::Login);
        }
        if last.status >= 500 || last.is_of_proxy() {
            return Judgement::unknown(Objection::Unconfirmed);
        }
        // The redirect has confirmed the write. Its target may be elsewhere, or on a replica that lags.
        if last.status >= 300 {
            return Judgement::DONE;
        }

        let mut messages = self.new_messages();
        if is_redirect && shows_value {
            messages.retain(|message| message.contains(value));
        }
        let has_come_back = || self.page.is_some_and(|page| html::has_field_with(page, value));
        if creates && !is_redirect && !shows_value && messages.is_empty() && has_come_back() {
            messages.push("the form came back with the value in it".to_owned());
        }
        let errors =
            json_errors(&last.body).or_else(|| errors_of_mutation(&last.body)).or_else(|| joined(&messages));
        errors.map_or(Judgement::DONE, |errors| Judgement::unknown(Objection::Errors(errors)))
    }

    /// Judges a read, which `shows_value` if its last response has one of the run.
    pub(super) fn judge_read(&self, asked: Asked, shows_value: bool) -> Judgement {
        if self.exchange.own().is_none() {
            return Judgement::unknown(self.why_unsent());
        }
        if self.leads_to_login() {
            return Judgement::unknown(Objection::Login);
        }
        let last = &self.exchange.last().response;
        let is_absent =
            last.as_ref().is_ok_and(|last| matches!(last.status, 404 | 410) && !last.is_of_proxy());
        if asked == Asked::One && is_absent {
            return Judgement::DONE;
        }

        let last = match self.check_status(last) {
            Ok(last) => last,
            Err(judgement) => return judgement,
        };
        if self.shows_login(shows_value) {
            return Judgement::unknown(Objection::Login);
        }
        if !self.lists_status(last.status) && last.status >= 300 {
            return Judgement::unknown(Objection::Status);
        }
        if let Some(success) = self.success {
            return self.check_success(success);
        }

        // Beside its errors, GraphQL returns the items that it has got.
        let errors = match (shows_value, asked) {
            (true, Asked::One) => None,
            (true, Asked::List) => json_errors(&last.body),
            (false, _) => json_errors(&last.body).or_else(|| joined(&self.new_messages())),
        };
        errors.map_or(Judgement::DONE, |errors| Judgement::unknown(Objection::Errors(errors)))
    }

    /// Judges a request for set-up. The page that it leads to may fail, since many logins lead to one that is not used.
    pub(super) fn judge_setup(&self, is_form: bool) -> Judgement {
        let Some(own) = self.exchange.own() else { return Judgement::not_done(self.why_unsent()) };
        if let Err(judgement) = self.check_status(&own.response) {
            return judgement;
        }
        if let Some(success) = self.success {
            return self.check_success(success);
        }

        let has_arrived = self.exchange.last().response.as_ref().is_ok_and(|last| last.status < 300);
        let has_come_back = self.exchange.own == Some(self.exchange.hops.len() - 1) || self.leads_to_login();
        match joined(&self.new_messages()) {
            Some(errors) if is_form && has_arrived && has_come_back => {
                Judgement::unknown(Objection::Errors(errors))
            }
            Some(_) | None => Judgement::DONE,
        }
    }

    /// Returns the response, unless it is missing or has the status of an error.
    fn check_status<'r, E>(&self, response: &'r Result<Response, E>) -> Result<&'r Response, Judgement> {
        let Ok(response) = response else { return Err(Judgement::unknown(Objection::NoResponse)) };
        let status = response.status;
        let has_other_statuses = self.success.is_some_and(|success| !success.statuses.is_empty());

        if response.is_of_proxy() {
            Err(Judgement::unknown(Objection::Proxy))
        } else if self.lists_status(status) {
            Ok(response)
        } else if demands_login(status) {
            Err(Judgement::not_done(Objection::Login))
        } else if is_refusal(status) {
            Err(Judgement::not_done(Objection::Refused))
        } else if status >= 400 {
            Err(Judgement::unknown(Objection::Status))
        } else if has_other_statuses && !self.leads_to_login() {
            Err(Judgement::unknown(Objection::Unsuccessful("`success` names other statuses".to_owned())))
        } else {
            Ok(response)
        }
    }

    fn lists_status(&self, status: u16) -> bool {
        self.success.is_some_and(|success| success.statuses.contains(&status))
    }

    /// Checks the body of the last response.
    fn check_success(&self, success: &Success) -> Judgement {
        if success.contains.is_none() && success.lacks.is_none() && success.json.is_empty() {
            return Judgement::DONE;
        }
        let unsuccessful = |why: String| Judgement::unknown(Objection::Unsuccessful(why));
        let Ok(last) = &self.exchange.last().response else {
            return Judgement::unknown(Objection::NoResponse);
        };
        // An error page lacks every text.
        if last.status >= 400 && !self.lists_status(last.status) {
            return Judgement::unknown(Objection::Status);
        }

        let filled =
            |text: &Option<Template>| text.as_ref().map(|text| text.fill(self.variables, str::to_owned));
        if let Some(text) = filled(&success.contains).filter(|text| !last.body.contains(text)) {
            return unsuccessful(format!("`success` wants {text:?}"));
        }
        if let Some(text) = filled(&success.lacks).filter(|text| last.body.contains(text)) {
            return unsuccessful(format!("`success` forbids {text:?}"));
        }
        if success.json.is_empty() {
            return Judgement::DONE;
        }

        // Text that is no JSON has none of the fields.
        let json: serde_json::Value = serde_json::from_str(&last.body).unwrap_or_default();
        match success.json.iter().find(|(pointer, wanted)| json.pointer(pointer) != Some(wanted)) {
            Some((pointer, wanted)) => unsuccessful(format!("`success` wants {wanted} at {pointer}")),
            None => Judgement::DONE,
        }
    }

    fn why_unsent(&self) -> Objection {
        let is_denied = self.exchange.responses().any(|response| demands_login(response.status));
        if self.has_login && (is_denied || self.leads_to_login() || self.shows_login(false)) {
            return Objection::Login;
        }
        Objection::Unsent(self.exchange.stopped.clone().unwrap_or_default())
    }

    fn leads_to_login(&self) -> bool {
        self.exchange.responses().filter_map(Response::redirect).any(|target| is_login_url(&target))
    }

    fn shows_login(&self, shows_value: bool) -> bool {
        self.has_login && !shows_value && self.page.is_some_and(html::has_login_form)
    }

    /// The error messages of the last page that are not always there.
    fn new_messages(&self) -> Vec<String> {
        let mut messages = self.page.map(html::error_messages).unwrap_or_default();
        messages.retain(|message| {
            !self.usual_messages.contains(&without_numbers(message))
                && !self.exchange.earlier_messages.contains(message)
        });
        messages
    }
}

fn joined(messages: &[String]) -> Option<String> {
    (!messages.is_empty()).then(|| one_line(&messages.join("; "), MAX_ERRORS))
}

fn fields(json: &str) -> Option<BTreeMap<String, &RawValue>> {
    serde_json::from_str(json).ok()
}

/// The field of an object that reports a failure, such as GraphQL's `errors`.
fn json_errors(json: &str) -> Option<String> {
    fields(json)?.into_iter().find_map(|(name, value)| {
        let text = one_line(value.get(), MAX_ERRORS);
        let has_failed = match name.as_str() {
            "errors" | "error" | "userErrors" => {
                !["null", "false", "0", "[]", "{}", "\"\""].contains(&text.replace(' ', "").as_str())
            }
            "ok" | "success" => text == "false",
            _ => false,
        };
        has_failed.then(|| format!("{name}: {text}"))
    })
}

/// GraphQL servers report invalid input in the result of the mutation.
fn errors_of_mutation(json: &str) -> Option<String> {
    fields(fields(json)?.get("data")?.get())?.values().find_map(|result| json_errors(result.get()))
}

#[cfg(test)]
mod tests;
