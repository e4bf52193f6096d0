//! Removes secrets from strings that apps have written, such as log lines.
//!
//! Known values are found exactly: those of secrets and environment variables. Other secrets are recognized by their
//! form, or by the name before them.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use aho_corasick::{AhoCorasick, MatchKind};
use regex::Regex;
use serde_json::Value;

/// The replacement for a secret.
const REMOVED: &str = "[removed]";
/// The minimum length of the values of secrets that are searched for: `1` or `on` would be found everywhere.
const MIN_SECRET: usize = 4;
/// The minimum length for environment variables, whose values are often ordinary words and port numbers.
const MIN_VARIABLE: usize = 8;
/// Fields with text for people. Known values are removed only there, because the name of an app can equal one.
const TEXTS: [&str; 7] = ["error", "lines", "message", "output", "path", "to", "why"];

/// Forms of secrets, and what replaces them.
static FORMS: LazyLock<Vec<(Regex, &'static str)>> = LazyLock::new(|| {
    let forms = [
        // Private keys, also when a log line has only a part.
        (r"(?s)-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(?:-----END [A-Z ]*PRIVATE KEY-----|$)", "[removed]"),
        (r"^\s*[A-Za-z0-9+/]{40,}={0,2}\s*$", "[removed]"),
        // Keys of WireGuard.
        (r"[A-Za-z0-9+/]{43}=", "[removed]"),
        // Headers, in plain text and as JSON.
        (
            r#"(?i)\b((?:proxy-)?authorization|(?:set-)?cookie)(\\?["']?\s*[:=]\s*\\?["']?)[^"'\\\r\n]+"#,
            "${1}${2}[removed]",
        ),
        (r"(?i)\b(bearer|basic)\s+[\w+/.~=-]{8,}", "${1} [removed]"),
        // Tokens of Skein and of Fly.io, and JSON Web Tokens.
        (r"\b(?:sk[a-z]_|skein1\.|fm[12][a-z]?_|fo1_)[\w+/.=-]{8,}", "[removed]"),
        (r"\beyJ[\w-]+\.[\w-]+(?:\.[\w-]*)?", "[removed]"),
        // The user information and the query of URLs.
        (r"://[^/\s@]*:[^/\s@]*@", "://[removed]@"),
        (r#"([?&][\w.\[\]%-]+=)[^&\s"'#]+"#, "${1}[removed]"),
        // Values with a telling name: `DB_PASSWORD=…`, `"apiKey": "…"`.
        (
            r#"(?i)\b([\w-]*(?:token|secret|passwo?r?d|api_?-?key|private_?-?key|access_?-?key|credential)[\w-]*)(\\?["']?\s*[:=]\s*\\?["']?)[^\s"'\\,;&]+"#,
            "${1}${2}[removed]",
        ),
    ];
    let compile = |form| Regex::new(form).expect("invariant: a test compiles all expressions");
    forms.into_iter().map(|(form, replacement)| (compile(form), replacement)).collect()
});

/// Removes secrets from JSON.
pub struct SecretFilter {
    /// Finds known values; `None` if there are none.
    known: Option<AhoCorasick>,
}

impl SecretFilter {
    /// Creates a filter that knows the values of secrets and of environment variables.
    pub fn new<'a>(secrets: impl Iterator<Item = &'a str>, variables: impl Iterator<Item = &'a str>) -> Self {
        // A value of several lines is printed as several lines of a log.
        let lines =
            |value: &'a str, least| value.lines().map(str::trim).filter(move |line| line.len() >= least);
        let mut values: BTreeSet<&str> = secrets.flat_map(|value| lines(value, MIN_SECRET)).collect();
        values.extend(variables.flat_map(|value| lines(value, MIN_VARIABLE)));
        if values.is_empty() {
            return Self { known: None };
        }
        let search = AhoCorasick::builder().match_kind(MatchKind::LeftmostLongest).build(values);
        // Panics instead of continuing without the search, because secrets would stay in the snapshot.
        Self {
            known: Some(
                search.expect("invariant: the cluster store has fewer bytes than a search has states"),
            ),
        }
    }

    /// Removes secrets from all strings in a value.
    pub fn apply(&self, value: &mut Value) {
        self.apply_to(value, false);
    }

    fn apply_to(&self, value: &mut Value, is_text: bool) {
        match value {
            Value::Object(members) => {
                for (name, member) in members {
                    self.apply_to(member, TEXTS.contains(&name.as_str()));
                }
            }
            Value::Array(items) => items.iter_mut().for_each(|item| self.apply_to(item, is_text)),
            Value::String(text) => *text = self.hide(text, is_text),
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
    }

    fn hide(&self, text: &str, is_text: bool) -> String {
        let mut text = text.to_owned();
        if let Some(known) = self.known.as_ref().filter(|_| is_text) {
            let mut filtered = String::with_capacity(text.len());
            known.replace_all_with(&text, &mut filtered, |_, _, filtered| {
                filtered.push_str(REMOVED);
                true
            });
            text = filtered;
        }
        for (form, replacement) in FORMS.iter() {
            if let std::borrow::Cow::Owned(replaced) = form.replace_all(&text, *replacement) {
                text = replaced;
            }
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn hide(text: &str) -> String {
        let secrets = ["hunter2", "first line\nsecond line"];
        SecretFilter::new(secrets.into_iter(), ["production", "8080"].into_iter()).hide(text, true)
    }

    #[test]
    fn secrets_are_recognized_by_their_form_or_name() {
        for (text, expected) in [
            ("authorization: Bearer abc.def", "authorization: [removed]"),
            (r#"{"cookie":"session=abc; b=c","host":"a"}"#, r#"{"cookie":"[removed]","host":"a"}"#),
            ("sent Basic dXNlcjpwYXNz to it", "sent Basic [removed] to it"),
            ("skt_01JNRQ9VVKJ7HZFMJWJB3M3RYN_0a0b0c0d", "[removed]"),
            ("postgres://me:pw@db.internal/app", "postgres://[removed]@db.internal/app"),
            ("GET /reset?code=abc&x=1 200", "GET /reset?code=[removed]&x=[removed] 200"),
            ("STRIPE_API_KEY=sk_live_1 PORT=80", "STRIPE_API_KEY=[removed] PORT=80"),
            (r#""dbPassword": "abc""#, r#""dbPassword": "[removed]""#),
            ("PrivateKey = 6Nb1W8rYzM2kQ0pXlq3bq0mJr5p3nq7Zr8q1v0Yw0Hs=", "PrivateKey = [removed]"),
            ("eyJhbGciOi.eyJzdWIiOi.c2ln", "[removed]"),
            ("-----BEGIN RSA PRIVATE KEY-----\nabc\n-----END RSA PRIVATE KEY-----", "[removed]"),
            ("MIIEvQIBADANBgkqhkiG9w0BAQEFAASCBKcwggSjAgEAAoIBAQC7", "[removed]"),
        ] {
            assert_eq!(hide(text), expected);
        }
    }

    #[test]
    fn ordinary_texts_stay() {
        for text in [
            "listening on http://0.0.0.0:8080",
            "1. 1.2 ms: of 3 Machines, chose 0123456789abcd in iad on node 1: the nearest region with room",
            "GET /status/404 200 in 3 ms",
            "replay 1 to region=iad",
            "the token is missing",
        ] {
            assert_eq!(hide(text), text);
        }
    }

    #[test]
    fn known_values_are_removed_from_texts_but_not_from_names_of_apps() {
        let filter = SecretFilter::new(["hunter2"].into_iter(), ["production", "8080"].into_iter());
        let mut value = json!({ "app": "production", "lines": ["in production with hunter2 on 8080"] });
        filter.apply(&mut value);
        assert_eq!(value, json!({ "app": "production", "lines": ["in [removed] with [removed] on 8080"] }));
        assert_eq!(hide("second line"), REMOVED);
    }

    #[test]
    fn all_forms_are_valid_expressions() {
        assert_eq!(FORMS.len(), 10);
    }
}
