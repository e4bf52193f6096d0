//! Tells the values that stand in the Compose file from those that it takes from `.env` files and the shell.
//!
//! Only the former may be committed. A value counts as one of them only if the file has it when no variable is set, so
//! syntax that this module does not know keeps a value out of commits.

use std::path::Path;

use serde_json::Value;

use crate::project::{Project, normalize};

/// The scalars in some parts of the Compose file, as they are when no variable is set.
pub(super) struct Literals(Vec<String>);

impl Literals {
    pub(super) fn of<'a>(written: impl IntoIterator<Item = &'a Value>) -> Self {
        let mut scalars = Vec::new();
        let mut waiting = Vec::from_iter(written);
        while let Some(value) = waiting.pop() {
            match value {
                Value::Array(items) => waiting.extend(items),
                Value::Object(entries) => waiting.extend(entries.values()),
                // Compose runs in the project's root, so `PWD` is known.
                Value::String(text) => {
                    scalars.push(with_defaults(&text.replace("${PWD}", ".").replace("$PWD", ".")));
                }
                Value::Number(_) => scalars.push(value.to_string()),
                Value::Null | Value::Bool(_) => {}
            }
        }
        Self(scalars)
    }

    /// Also finds a port inside a scalar, such as `8000:80` or `7000-7005`.
    pub(super) fn has_port(&self, port: u16) -> bool {
        let is_separator = |c: char| !c.is_ascii_digit() && c != '-';
        let range = |text: &str| {
            let (first, last) = text.split_once('-').unwrap_or((text, text));
            Some(first.parse::<u16>().ok()?..=last.parse().ok()?)
        };
        let mut ranges = self.0.iter().flat_map(|scalar| scalar.split(is_separator)).filter_map(range);
        ranges.any(|range| range.contains(&port))
    }

    /// `path` is relative to the project's root.
    pub(super) fn has_project_path(&self, project: &dyn Project, path: &Path) -> bool {
        path.as_os_str().is_empty() || self.paths().any(|own| project.inside(own).as_deref() == Some(path))
    }

    /// `path` is absolute. The Compose file may give it relative to one of the `directories`.
    pub(super) fn has_guest_path(&self, directories: &[&str], path: &Path) -> bool {
        let is_same = |own| directories.iter().any(|base| normalize(&Path::new(base).join(own)) == path);
        self.paths().any(is_same)
    }

    /// Compose leaves the short form `SOURCE:TARGET` of a mount whole if it is the default of a variable.
    fn paths(&self) -> impl Iterator<Item = &str> {
        self.0.iter().flat_map(|scalar| scalar.split(':').chain([scalar.as_str()]))
    }
}

/// Whether a scalar of the Compose file has this value.
pub(super) fn is_literal(written: &Value, value: &str) -> bool {
    text(written).is_some_and(|own| own == value)
}

/// Whether the Compose file itself gives a variable this value. `written` is a table, or a list of `NAME=VALUE`.
pub(super) fn has_variable(written: &Value, name: &str, value: &str) -> bool {
    let items = || written.as_array().into_iter().flatten().filter_map(Value::as_str);
    if value.is_empty() {
        // Only the name could come from a variable.
        return items().all(|item| item.split('=').next().is_none_or(|own| !own.contains('$')));
    }
    let of_list = || items().rev().find_map(|item| item.strip_prefix(name)?.strip_prefix('='));
    text(&written[name]).or_else(|| of_list().map(with_defaults)).is_some_and(|own| own == value)
}

/// A scalar of the Compose file, as it is when no variable is set.
pub(super) fn text(written: &Value) -> Option<String> {
    match written {
        Value::String(text) => Some(with_defaults(text)),
        Value::Bool(_) | Value::Number(_) => Some(written.to_string()),
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    }
}

/// Replaces each variable by its default, or by nothing. The result has only text of the Compose file, so a value that
/// equals it is no secret.
fn with_defaults(text: &str) -> String {
    let is_name = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let mut result = String::new();
    let mut open_braces = 0;
    let mut rest = text;
    while let Some(c) = rest.chars().next() {
        rest = &rest[c.len_utf8()..];
        if c == '}' && open_braces > 0 {
            open_braces -= 1;
        } else if c != '$' {
            result.push(c);
        } else if let Some(inner) = rest.strip_prefix('{') {
            let operator = inner.trim_start_matches(is_name).trim_start_matches(':');
            match operator.strip_prefix('-') {
                Some(default) => {
                    open_braces += 1;
                    rest = default;
                }
                None => rest = operator.split_once('}').map_or("", |(_, after)| after),
            }
        } else if rest.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_') {
            rest = rest.trim_start_matches(is_name);
        } else {
            result.push('$');
            rest = rest.strip_prefix('$').unwrap_or(rest);
        }
    }
    result
}
