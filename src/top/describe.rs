//! Describes a node, an app or a Machine: the answer of the API as indented lines.

use serde_json::Value;

use crate::printable::single_line;

/// The lines of a value in the manner of YAML. Empty fields are left out.
pub(super) fn lines(value: &Value) -> Vec<String> {
    let mut lines = Vec::new();
    add(&mut lines, 0, value);
    lines
}

fn add(lines: &mut Vec<String>, indent: usize, value: &Value) {
    let margin = " ".repeat(indent);
    match value {
        Value::Object(members) => {
            for (name, member) in members.iter().filter(|(_, member)| !is_empty(member)) {
                let name = single_line(name);
                if member.is_object() || member.is_array() {
                    lines.push(format!("{margin}{name}:"));
                    add(lines, indent + 2, member);
                } else {
                    lines.push(format!("{margin}{name}: {}", scalar(member)));
                }
            }
        }
        Value::Array(items) => {
            for item in items.iter().filter(|item| !is_empty(item)) {
                let first = lines.len();
                add(lines, indent + 2, item);
                if let Some(line) = lines.get_mut(first) {
                    // The line begins with at least `indent + 2` spaces.
                    line.replace_range(indent..=indent, "-");
                }
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {
            lines.push(format!("{margin}{}", scalar(value)));
        }
    }
}

fn scalar(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), single_line)
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.iter().all(is_empty),
        Value::Object(members) => members.values().all(is_empty),
        Value::Bool(_) | Value::Number(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn description_shows_members_that_have_content() {
        let value = json!({
            "name": "a\u{1b}[2Jb",
            "cordoned": false,
            "checks": [],
            "config": { "env": {}, "metadata": { "empty": null } },
            "ports": [{ "port": 80, "handlers": ["http", "tls"] }, { "port": 443 }],
        });
        assert_eq!(
            lines(&value),
            [
                "cordoned: false",
                "name: a�[2Jb",
                "ports:",
                "  - handlers:",
                "      - http",
                "      - tls",
                "    port: 80",
                "  - port: 443",
            ]
        );
    }
}
