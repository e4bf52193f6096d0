//! Tells the values that stand in the Compose file from those of `.env` files and the shell, which become secrets.

use serde_json::Value;

use super::translation::Translation;
use crate::notes::NoteKind;

pub(super) fn translate(translation: &mut Translation<'_>) {
    let written = &translation.written()["environment"];
    for (name, value) in &translation.service.environment {
        let Some(value) = value else { continue };
        if name.is_empty() || name.contains(['=', '\0']) {
            translation.note(NoteKind::LeftOut, format!("{name:?} can't be the name of a variable"));
            continue;
        }
        let is_public = is_written(written, name, value);
        let rewritten = translation.rewrite(name, name, value);
        if value.contains("://localhost:") && translation.app.known.is_none() {
            let text =
                format!("{name} names a port of localhost; `skein up` prints the addresses of the apps");
            translation.note(NoteKind::Guessed, text);
        }
        let variables = if is_public { &mut translation.app.env } else { &mut translation.app.secrets };
        variables.insert(name.clone(), rewritten);
    }
}

/// Whether the Compose file itself gives a variable this value. `written` is a table, or a list of `NAME=VALUE`.
pub(super) fn is_written(written: &Value, name: &str, value: &str) -> bool {
    let of_list = || {
        let mut items = written.as_array()?.iter().rev().filter_map(Value::as_str);
        items.find_map(|item| item.strip_prefix(name)?.strip_prefix('=')).map(with_defaults)
    };
    value.is_empty() || text(&written[name]).or_else(of_list).is_some_and(|own| own == value)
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
