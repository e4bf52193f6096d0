//! Requests with variables such as `{value}`.

use std::collections::BTreeMap;

use bytes::Bytes;
use http::{Method, Request};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use super::{Source, login};

/// All but the unreserved characters of RFC 3986.
const ESCAPED_IN_URL: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
pub(super) const FORM: &str = "application/x-www-form-urlencoded";

pub(crate) type Variables = BTreeMap<String, String>;

/// A string with variables. Braces around anything but a name are text, as in JSON, and `{{name}}` is the text `{name}`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Template(Vec<Part>);

#[derive(Debug, Clone, PartialEq, Eq)]
enum Part {
    Text(String),
    Variable(String),
}

/// Splits `{name}rest`, whose first brace is already removed.
fn split_name(text: &str) -> Option<(&str, &str)> {
    let (name, rest) = text.split_at(text.find(|char: char| !char.is_ascii_alphanumeric() && char != '_')?);
    name.starts_with(char::is_alphabetic).then_some((name, rest.strip_prefix('}')?))
}

impl Template {
    pub(crate) fn new(mut text: &str) -> Self {
        let mut parts = Vec::new();
        while let Some((before, after)) = text.split_once('{') {
            let doubled = after.strip_prefix('{').and_then(split_name);
            let doubled = doubled.and_then(|(name, rest)| Some((name, rest.strip_prefix('}')?)));
            let (part, rest) = match (split_name(after), doubled) {
                (Some((name, rest)), _) => (Part::Variable(name.to_owned()), rest),
                (None, Some((name, rest))) => (Part::Text(format!("{{{name}}}")), rest),
                (None, None) => (Part::Text("{".to_owned()), after),
            };
            parts.extend([Part::Text(before.to_owned()), part]);
            text = rest;
        }
        parts.push(Part::Text(text.to_owned()));
        Self(parts)
    }

    pub(crate) fn variables(&self) -> impl Iterator<Item = &str> {
        self.0.iter().filter_map(|part| match part {
            Part::Variable(name) => Some(name.as_str()),
            Part::Text(_) => None,
        })
    }

    /// The text without its variables.
    fn outline(&self) -> String {
        self.fill(&Variables::new(), str::to_owned)
    }

    /// Removes a variable that has no value yet. In quotes it becomes `null`, and a parameter of a query is left out.
    fn remove(&mut self, name: &str) {
        let variable = Part::Variable(name.to_owned());
        for index in 1..self.0.len() {
            let Some([Part::Text(before), found, Part::Text(after)]) = self.0.get_mut(index - 1..=index + 1)
            else {
                continue;
            };
            if *found != variable {
                continue;
            }

            let mut replacement = "";
            let quote =
                ["\\\"", "\""].into_iter().find(|quote| before.ends_with(quote) && after.starts_with(quote));
            if let Some(quote) = quote {
                before.truncate(before.len() - quote.len());
                after.drain(..quote.len());
                replacement = "null";
            } else if before.ends_with('=')
                && let Some(separator) = before.rfind(['?', '&'])
            {
                let has_more = after.starts_with('&');
                before.truncate(separator + usize::from(has_more));
                after.drain(..usize::from(has_more));
            }
            *found = Part::Text(replacement.to_owned());
        }
    }

    /// Variables without a value are left out. The reader of a scenario has refused those.
    pub(crate) fn fill(&self, variables: &Variables, escape: fn(&str) -> String) -> String {
        let parts = self.0.iter().filter_map(|part| match part {
            Part::Text(text) => Some(text.clone()),
            Part::Variable(name) => variables.get(name).map(|value| escape(value)),
        });
        parts.collect()
    }
}

fn escape_in_url(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED_IN_URL).to_string()
}

fn escape_in_json(text: &str) -> String {
    let quoted = serde_json::Value::from(text).to_string();
    quoted[1..quoted.len() - 1].to_owned()
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RequestTemplate {
    pub(crate) method: Method,
    path: Template,
    pub(crate) headers: BTreeMap<String, Template>,
    body: Template,
    guesses_content_type: bool,
    /// The variables that a request for set-up takes from its answer.
    pub(crate) save: BTreeMap<String, Source>,
    /// What is typed into a form. The request itself then gets the page of that form.
    pub(crate) form: Option<BTreeMap<String, Template>>,
    /// Replaces the usual signs of success.
    pub(crate) success: Option<Success>,
    /// Whether a request for set-up is sent again when the login has ended, if the scenario says so.
    pub(crate) again: Option<bool>,
}

/// What the response to a successful request looks like. All parts have to hold.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Success {
    /// Without any, the usual ones.
    pub(crate) statuses: Vec<u16>,
    pub(crate) contains: Option<Template>,
    pub(crate) lacks: Option<Template>,
    /// Fields by their JSON pointers.
    pub(crate) json: BTreeMap<String, serde_json::Value>,
}

impl Success {
    pub(crate) fn variables(&self) -> impl Iterator<Item = &str> {
        self.contains.iter().chain(&self.lacks).flat_map(Template::variables)
    }
}

impl std::fmt::Display for RequestTemplate {
    /// Shows the method and the path. Headers and the body may hold secrets.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {}", self.method, self.path)
    }
}

impl std::fmt::Display for Template {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for part in &self.0 {
            match part {
                Part::Text(text) => f.write_str(text)?,
                Part::Variable(name) => write!(f, "{{{name}}}")?,
            }
        }
        Ok(())
    }
}

impl RequestTemplate {
    /// A request without variables, and without any header that it does not name.
    pub(crate) fn literal(
        method: Method,
        path: &str,
        headers: &BTreeMap<String, String>,
        body: &str,
    ) -> Self {
        let text = |text: &str| Template(vec![Part::Text(text.to_owned())]);
        Self {
            method,
            path: text(path),
            headers: headers.iter().map(|(name, value)| (name.to_lowercase(), text(value))).collect(),
            body: text(body),
            guesses_content_type: false,
            save: BTreeMap::new(),
            form: None,
            success: None,
            again: None,
        }
    }

    /// Reads a method, a path and any body.
    pub(crate) fn of_line(line: &str) -> Result<Self, String> {
        let form = || {
            format!(
                "{line:?} is no request: write a method, a path and any body, such as \"PUT /notes/1 text={{value}}\""
            )
        };
        let (method, rest) = line.trim().split_once(char::is_whitespace).ok_or_else(form)?;
        let rest = rest.trim_start();
        let (path, body) = rest.split_once(char::is_whitespace).unwrap_or((rest, ""));
        let request = Self {
            method: method.to_uppercase().parse().map_err(|_| form())?,
            path: Template::new(path),
            headers: BTreeMap::new(),
            body: Template::new(body.trim_start()),
            guesses_content_type: true,
            save: BTreeMap::new(),
            form: None,
            success: None,
            again: None,
        };
        let is_valid = path.starts_with('/')
            && request.method != Method::CONNECT
            && request.fill(&Variables::new()).is_ok();
        if is_valid { Ok(request) } else { Err(form()) }
    }

    pub(crate) fn variables(&self) -> impl Iterator<Item = &str> {
        let fields = self.form.iter().flat_map(BTreeMap::values);
        [&self.path, &self.body]
            .into_iter()
            .chain(self.headers.values())
            .chain(fields)
            .flat_map(Template::variables)
    }

    /// The same request before a variable has its first value.
    pub(crate) fn without(&self, name: &str) -> Self {
        let mut request = self.clone();
        request.path.remove(name);
        request.body.remove(name);
        request
    }

    /// Whether this request for set-up is sent again when the login has ended. Others may create what the workload uses.
    pub(crate) fn renews_login(&self) -> bool {
        let only_reads = self.method.is_safe() && self.form.is_none();
        self.again.unwrap_or_else(|| only_reads || self.sends_credentials())
    }

    pub(crate) fn sends_credentials(&self) -> bool {
        let fields: Vec<&str> = self.form.iter().flat_map(BTreeMap::keys).map(String::as_str).collect();
        let body = self.body.outline() + &fields.join(" ");
        self.again == Some(true) || login::has_credentials(&self.path.outline(), &body)
    }

    /// The body as the scenario has it. Its variables, which may be secrets, are not filled in.
    pub(crate) fn written_body(&self) -> String {
        let fields = self.form.iter().flatten().map(|(name, value)| format!("{name}={value}"));
        self.body.to_string() + &Vec::from_iter(fields).join("&")
    }

    pub(super) fn typed_fields(&self, variables: &Variables) -> BTreeMap<String, String> {
        let fields = self.form.iter().flatten();
        fields.map(|(name, value)| (name.clone(), value.fill(variables, str::to_owned))).collect()
    }

    pub(crate) fn uses(&self, name: &str) -> bool {
        self.variables().any(|variable| variable == name)
    }

    /// Makes a request whose URI is a path. Each value is escaped for its place.
    pub(crate) fn fill(&self, variables: &Variables) -> http::Result<Request<Bytes>> {
        let mut headers: BTreeMap<&str, String> = self
            .headers
            .iter()
            .map(|(name, value)| (name.as_str(), value.fill(variables, str::to_owned)))
            .collect();
        let outline = self.body.fill(variables, |_| "0".to_owned());
        if self.guesses_content_type && !outline.is_empty() {
            headers.entry("content-type").or_insert(guess_content_type(&outline).to_owned());
        }

        let content_type = headers.get("content-type").map(|text| text.to_lowercase()).unwrap_or_default();
        let escape = if content_type.contains("json") {
            escape_in_json
        } else if content_type.starts_with(FORM) {
            escape_in_url
        } else {
            str::to_owned
        };

        let mut request =
            Request::builder().method(&self.method).uri(self.path.fill(variables, escape_in_url));
        for (name, value) in headers {
            request = request.header(name, value);
        }
        request.body(self.body.fill(variables, escape).into())
    }
}

fn guess_content_type(body: &str) -> &'static str {
    if body.starts_with(['{', '[']) {
        "application/json"
    } else if body.contains('=') {
        FORM
    } else {
        "text/plain"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_from_an_answer_stays_text_in_paths_forms_and_json() {
        let variables = Variables::from([("id".to_owned(), "a/\"&b".to_owned())]);
        let filled = |line: &str| RequestTemplate::of_line(line).unwrap().fill(&variables).unwrap();
        let json = filled(r#"post /a/{id} {"a":{"id":"{id}"},"query":"{{id}}"}"#);
        assert_eq!(json.uri(), "/a/a%2F%22%26b");
        assert_eq!(json.headers()["content-type"], "application/json");
        assert_eq!(json.body(), r#"{"a":{"id":"a/\"&b"},"query":"{id}"}"#);
        assert_eq!(filled("PUT / id={id}").body(), "id=a%2F%22%26b");
        assert_eq!(filled("PUT / {id}").body(), "a/\"&b");
    }

    #[test]
    fn cursor_of_the_first_page_is_null_or_left_out() {
        let first = |line: &str| {
            RequestTemplate::of_line(line).unwrap().without("cursor").fill(&Variables::new()).unwrap()
        };
        assert_eq!(first("GET /a?after={cursor}").uri(), "/a");
        assert_eq!(first("GET /a?after={cursor}&n=5").uri(), "/a?n=5");
        assert_eq!(first("GET /a?n=5&after={cursor}").uri(), "/a?n=5");
        assert_eq!(first(r#"POST / {"after":"{cursor}"}"#).body(), r#"{"after":null}"#);
        assert_eq!(first(r#"POST / {"q":"all(after: \"{cursor}\")"}"#).body(), r#"{"q":"all(after: null)"}"#);
    }

    #[test]
    fn only_reads_and_logins_of_a_set_up_are_sent_again() {
        let renews = |line: &str| RequestTemplate::of_line(line).unwrap().renews_login();
        for line in ["GET /", "POST /users/sign_in", "POST /api-token-auth/", "POST /enter user[password]=a"]
        {
            assert!(renews(line), "{line}");
        }
        for line in
            ["POST /reset", "POST /carts authenticity_token={token}&author=me", "POST /sign-up password=a"]
        {
            assert!(!renews(line), "{line}");
        }
    }
}
