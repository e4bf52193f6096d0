//! Parses JSON. `serde_json` is used for strings and numbers only, because it does not keep positions.

use std::collections::BTreeMap;

use crate::report::Report;
use crate::tree::{Key, MAX_DEPTH, Node, Value, short};

/// Parses a document. At the first syntax error it returns what was read before.
pub(crate) fn parse(text: &str, report: &mut Report<'_>) -> Node {
    let mut parser = Parser { text, at: 0, report, failed: false };
    let root = parser.value(0);
    parser.skip_whitespace();
    if !parser.failed && parser.at < text.len() {
        parser.fail("expected the end of the file");
    }
    root.unwrap_or(Node { value: Value::Table(Vec::new()), span: 0..text.len() })
}

struct Parser<'a, 'r> {
    text: &'a str,
    /// The position of the next byte.
    at: usize,
    report: &'a mut Report<'r>,
    /// Whether a syntax error was reported. Nothing is read after it.
    failed: bool,
}

impl Parser<'_, '_> {
    fn peek(&self) -> Option<u8> {
        self.text.as_bytes().get(self.at).copied()
    }

    fn skip_whitespace(&mut self) {
        while let Some(b' ' | b'\t' | b'\r' | b'\n') = self.peek() {
            self.at += 1;
        }
    }

    /// Consumes bytes as long as they are accepted.
    fn take_while(&mut self, accepted: fn(u8) -> bool) -> std::ops::Range<usize> {
        let start = self.at;
        while self.peek().is_some_and(accepted) {
            self.at += 1;
        }
        start..self.at
    }

    /// Reports a syntax error at the next character.
    fn fail(&mut self, expected: &str) {
        let next = self.text[self.at..].chars().next();
        let found = next.map_or_else(|| "the end of the file".into(), |next| format!("{next:?}"));
        let end = self.at + next.map_or(0, char::len_utf8);
        let message = format!("this is not JSON: {expected}, found {found}");
        self.report.error(self.at..end, "", message);
        self.failed = true;
    }

    /// Reads a value. Returns `None` for null and after a syntax error.
    fn value(&mut self, depth: usize) -> Option<Node> {
        self.skip_whitespace();
        let start = self.at;
        let value = match self.peek() {
            Some(b'{' | b'[') if depth >= MAX_DEPTH => {
                let message = format!("this is nested more than {MAX_DEPTH} levels deep");
                self.report.error(start..start + 1, "", message);
                self.failed = true;
                return None;
            }
            Some(b'{') => self.table(depth),
            Some(b'[') => self.list(depth),
            Some(b'"') => Value::String(self.string()?),
            Some(b'-' | b'0'..=b'9') => self.number()?,
            Some(b'a'..=b'z' | b'A'..=b'Z') => {
                let word = self.take_while(|b| b.is_ascii_alphanumeric());
                match &self.text[word.clone()] {
                    "true" => Value::Bool(true),
                    "false" => Value::Bool(false),
                    "null" => return None,
                    _ => {
                        self.at = word.start;
                        self.fail("expected a value");
                        return None;
                    }
                }
            }
            _ => {
                self.fail("expected a value");
                return None;
            }
        };
        Some(Node { value, span: start..self.at })
    }

    fn table(&mut self, depth: usize) -> Value {
        let mut entries: Vec<(Key, Node)> = Vec::new();
        let mut index: BTreeMap<String, usize> = BTreeMap::new();
        self.at += 1;
        self.skip_whitespace();
        if self.peek() == Some(b'}') {
            self.at += 1;
            return Value::Table(entries);
        }
        loop {
            self.skip_whitespace();
            let start = self.at;
            if self.peek() != Some(b'"') {
                self.fail("expected a key in double quotes");
                break;
            }
            let Some(name) = self.string() else { break };
            let key = Key { name: name.clone(), span: start..self.at };
            self.skip_whitespace();
            if self.peek() != Some(b':') {
                self.fail("expected \":\" after a key");
                break;
            }
            self.at += 1;
            // As in flyctl, null means that the key is absent, and the last of several equal keys counts.
            if let Some(node) = self.value(depth + 1) {
                if let Some(existing) = index.get(&name) {
                    let message =
                        format!("the key {:?} is defined twice; the last definition is used", short(&name));
                    self.report.warn(key.span.clone(), "", message);
                    entries[*existing] = (key, node);
                } else {
                    index.insert(name, entries.len());
                    entries.push((key, node));
                }
            }
            if !self.read_separator(b'}') {
                break;
            }
        }
        Value::Table(entries)
    }

    fn list(&mut self, depth: usize) -> Value {
        let mut items = Vec::new();
        self.at += 1;
        self.skip_whitespace();
        if self.peek() == Some(b']') {
            self.at += 1;
            return Value::List(items);
        }
        loop {
            self.skip_whitespace();
            let start = self.at;
            match self.value(depth + 1) {
                Some(node) => items.push(node),
                None if self.failed => {}
                None => self.report.error(start..self.at, "", "null has no place in a list".into()),
            }
            if !self.read_separator(b']') {
                break;
            }
        }
        Value::List(items)
    }

    /// Reads the comma after an entry, or the end of the table or list. Returns whether another entry
    /// follows.
    fn read_separator(&mut self, end: u8) -> bool {
        if self.failed {
            return false;
        }
        self.skip_whitespace();
        match self.peek() {
            Some(b',') => {
                self.at += 1;
                true
            }
            Some(b) if b == end => {
                self.at += 1;
                false
            }
            _ => {
                self.fail(&format!("expected \",\" or {:?}", char::from(end).to_string()));
                false
            }
        }
    }

    fn string(&mut self) -> Option<String> {
        let start = self.at;
        let mut escaped = false;
        let bytes = &self.text.as_bytes()[start + 1..];
        let end = bytes.iter().position(|b| {
            let ends = (*b == b'"' && !escaped) || *b == b'\n';
            escaped = *b == b'\\' && !escaped;
            ends
        });
        let end = end.map_or(self.text.len(), |end| start + 1 + end);
        if self.text.as_bytes().get(end) != Some(&b'"') {
            self.at = end;
            self.fail("expected the closing quote of a string");
            return None;
        }
        match serde_json::from_str(&self.text[start..=end]) {
            Ok(text) => {
                self.at = end + 1;
                Some(text)
            }
            Err(_) => {
                let has_control_character = self.text[start..end].bytes().any(|b| b < b' ');
                let found = if has_control_character { "a control character" } else { "an invalid escape" };
                self.report.error(start..end + 1, "", format!("the string has {found}"));
                self.failed = true;
                None
            }
        }
    }

    fn number(&mut self) -> Option<Value> {
        let span = self.take_while(|b| matches!(b, b'0'..=b'9' | b'-' | b'+' | b'.' | b'e' | b'E'));
        match serde_json::from_str::<serde_json::Number>(&self.text[span.clone()]) {
            Ok(number) => Some(match number.as_i64() {
                Some(number) => Value::Integer(number),
                None => Value::Float(number.as_f64().unwrap_or(f64::INFINITY)),
            }),
            Err(_) => {
                let is_out_of_range = self.text[span.clone()].parse::<f64>().is_ok_and(f64::is_infinite);
                let message = if is_out_of_range { "the number is out of range" } else { "invalid number" };
                self.report.error(span, "", message.into());
                self.failed = true;
                None
            }
        }
    }
}
