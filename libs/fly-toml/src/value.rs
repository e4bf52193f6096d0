//! Reads values of the tree as the types that they should have, and reports those that have another.

use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};
use std::time::Duration;

use crate::duration::GoDuration;
use crate::report::Report;
use crate::spelling::{did_you_mean, nearest};
use crate::tree::{Key, Node, Value, short};

/// A value and the path of the keys that lead to it.
#[derive(Debug, Clone)]
pub struct Item<'a> {
    pub node: &'a Node,
    pub path: String,
}

/// The unit of a duration that is written as a number. It differs between keys.
#[derive(Debug, Clone, Copy)]
pub(crate) enum NumberUnit {
    Nanoseconds,
    Milliseconds,
    Seconds,
}

impl<'a> Item<'a> {
    pub fn span(&self) -> Range<usize> {
        self.node.span.clone()
    }

    /// Whether the value is an empty string.
    pub(crate) fn is_blank(&self) -> bool {
        matches!(&self.node.value, Value::String(text) if text.is_empty())
    }

    /// Reports that the value does not have the expected type or range, which `what` describes.
    pub(crate) fn report_mismatch(&self, what: &str, report: &mut Report<'_>) {
        report.error(
            self.span(),
            &self.path,
            format!("expected {what}, found {}", self.node.value.describe()),
        );
    }

    pub(crate) fn string(&self, what: &str, report: &mut Report<'_>) -> Option<String> {
        if let Value::String(text) = &self.node.value {
            return Some(text.clone());
        }
        self.report_mismatch(what, report);
        None
    }

    /// One of several strings.
    pub(crate) fn one_of(&self, allowed: &[&str], report: &mut Report<'_>) -> Option<String> {
        let what = alternatives(allowed);
        let text = self.string(&what, report)?;
        if allowed.contains(&text.as_str()) {
            return Some(text);
        }
        let hint = did_you_mean(&text, allowed.iter().copied());
        report.error(self.span(), &self.path, format!("expected {what}, found {:?}{hint}", short(&text)));
        None
    }

    /// A string, or the text of a number, flag or date. flyctl accepts these in place of a string, too.
    pub(crate) fn scalar(&self, what: &str, report: &mut Report<'_>) -> Option<String> {
        match &self.node.value {
            Value::String(text) => Some(text.clone()),
            Value::Integer(number) => Some(number.to_string()),
            Value::Float(number) => Some(go_float(*number)),
            Value::Bool(flag) => Some(flag.to_string()),
            Value::Date(text) => Some(text.clone()),
            Value::List(_) | Value::Table(_) => {
                self.report_mismatch(what, report);
                None
            }
        }
    }

    pub(crate) fn boolean(&self, report: &mut Report<'_>) -> Option<bool> {
        if let Value::Bool(flag) = self.node.value {
            return Some(flag);
        }
        self.report_mismatch("true or false", report);
        None
    }

    /// A whole number in a range.
    pub(crate) fn integer(&self, range: RangeInclusive<u32>, report: &mut Report<'_>) -> Option<u32> {
        let number = self.node.value.integer().and_then(|number| u32::try_from(number).ok());
        if let Some(number) = number.filter(|number| range.contains(number)) {
            return Some(number);
        }
        self.report_mismatch(&format!("a whole number from {} to {}", range.start(), range.end()), report);
        None
    }

    /// A whole number up to `maximum`. As in flyctl, 0 means that the key is absent.
    pub(crate) fn positive_integer(&self, maximum: u32, report: &mut Report<'_>) -> Option<u32> {
        self.integer(0..=maximum, report).filter(|number| *number > 0)
    }

    /// A number of at least 0 that need not be whole.
    pub(crate) fn number(&self, report: &mut Report<'_>) -> Option<f64> {
        match self.node.value {
            Value::Integer(number) if number >= 0 => Some(number as f64),
            Value::Float(number) if number >= 0.0 && number.is_finite() => Some(number),
            Value::Integer(_)
            | Value::Float(_)
            | Value::String(_)
            | Value::Bool(_)
            | Value::Date(_)
            | Value::List(_)
            | Value::Table(_) => {
                self.report_mismatch("a number of at least 0", report);
                None
            }
        }
    }

    /// A port, as a number or a string.
    pub(crate) fn port(&self, report: &mut Report<'_>) -> Option<u16> {
        let number = if let Value::String(text) = &self.node.value {
            text.parse().ok()
        } else {
            self.node.value.integer().and_then(|number| u16::try_from(number).ok())
        };
        if let Some(port) = number.filter(|port| *port > 0) {
            return Some(port);
        }
        self.report_mismatch("a port from 1 to 65535", report);
        None
    }

    /// A duration. An empty string means that the key is absent.
    pub(crate) fn duration_or_blank(&self, unit: NumberUnit, report: &mut Report<'_>) -> Option<GoDuration> {
        if self.is_blank() { None } else { self.duration(unit, report) }
    }

    /// A duration in the syntax of Go, or a number of `unit`.
    pub(crate) fn duration(&self, unit: NumberUnit, report: &mut Report<'_>) -> Option<GoDuration> {
        let (name, nanoseconds) = match unit {
            NumberUnit::Nanoseconds => ("nanoseconds", 1),
            NumberUnit::Milliseconds => ("milliseconds", 1_000_000),
            NumberUnit::Seconds => ("seconds", 1_000_000_000u64),
        };
        let value = if let Value::String(text) = &self.node.value {
            text.parse().ok()
        } else {
            let number = self.node.value.integer().and_then(|number| u64::try_from(number).ok());
            // Go holds a duration in a signed 64-bit number of nanoseconds.
            let nanos = number.and_then(|number| number.checked_mul(nanoseconds));
            nanos
                .filter(|nanos| *nanos <= i64::MAX as u64)
                .map(|nanos| GoDuration(Duration::from_nanos(nanos)))
        };
        if value.is_none() {
            self.report_mismatch(
                &format!("a duration such as \"15s\" or \"1m30s\", or a number of {name}"),
                report,
            );
        }
        value
    }

    pub(crate) fn strings(&self, what: &str, report: &mut Report<'_>) -> Option<Vec<String>> {
        // Every item is read before the first `None` ends the list, so that each mistake is reported.
        let items: Vec<_> =
            self.list(what, report)?.iter().map(|item| item.string("a string", report)).collect();
        items.into_iter().collect()
    }

    pub(crate) fn list(&self, what: &str, report: &mut Report<'_>) -> Option<Vec<Item<'a>>> {
        if let Value::List(nodes) = &self.node.value {
            return Some(self.items(nodes));
        }
        self.report_mismatch(what, report);
        None
    }

    /// The elements of this list, which are `nodes`.
    pub fn items(&self, nodes: &'a [Node]) -> Vec<Item<'a>> {
        let path = |index| format!("{}[{index}]", self.path);
        nodes.iter().enumerate().map(|(index, node)| Item { node, path: path(index) }).collect()
    }

    /// One table, or a list of tables. Most sections accept both forms.
    pub(crate) fn tables(&self, report: &mut Report<'_>) -> Vec<Fields<'a>> {
        match &self.node.value {
            Value::List(nodes) => {
                self.items(nodes).into_iter().filter_map(|item| item.fields(report)).collect()
            }
            Value::Table(_) => self.fields(report).into_iter().collect(),
            Value::String(_) | Value::Integer(_) | Value::Float(_) | Value::Bool(_) | Value::Date(_) => {
                self.report_mismatch("a table or a list of tables", report);
                Vec::new()
            }
        }
    }

    /// The entries of a table.
    pub(crate) fn fields(&self, report: &mut Report<'_>) -> Option<Fields<'a>> {
        self.as_fields().or_else(|| {
            self.report_mismatch("a table", report);
            None
        })
    }

    /// The entries, or `None` if the value is not a table.
    pub fn as_fields(&self) -> Option<Fields<'a>> {
        let Value::Table(entries) = &self.node.value else { return None };
        Some(Fields { span: self.span(), path: self.path.clone(), entries, known: Vec::new() })
    }
}

/// The entries of a table. The reader takes each key that it knows; [`Fields::unknown`] lists the others.
#[derive(Clone)]
pub struct Fields<'a> {
    pub span: Range<usize>,
    pub path: String,
    entries: &'a [(Key, Node)],
    known: Vec<&'static str>,
}

impl<'a> Fields<'a> {
    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The name of a field in messages.
    pub fn path_of(&self, key: &str) -> String {
        let plain = !key.is_empty()
            && key.len() <= 64
            && key.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_');
        let key = if plain { key.to_owned() } else { format!("{:?}", short(key)) };
        if self.path.is_empty() { key } else { format!("{}.{key}", self.path) }
    }

    /// The position of a key, if the table has it.
    pub(crate) fn span_of(&self, name: &str) -> Option<Range<usize>> {
        self.entries.iter().find(|(key, _)| key.name == name).map(|(key, _)| key.span.clone())
    }

    /// The value of a key, which is then no longer [unknown](Self::unknown).
    pub fn take(&mut self, name: &'static str) -> Option<Item<'a>> {
        self.known.push(name);
        self.get(name)
    }

    /// The value of a key, without taking it.
    pub fn get(&self, name: &str) -> Option<Item<'a>> {
        let (_, node) = self.entries.iter().find(|(key, _)| key.name == name)?;
        Some(Item { node, path: self.path_of(name) })
    }

    /// The value of a key. As in flyctl, an empty string means that the key is absent.
    pub(crate) fn take_filled(&mut self, name: &'static str) -> Option<Item<'a>> {
        self.take(name).filter(|item| !item.is_blank())
    }

    /// The value of a key that has several names. Using two of them is an error.
    pub(crate) fn take_any(&mut self, names: &[&'static str], report: &mut Report<'_>) -> Option<Item<'a>> {
        let mut found = names.iter().filter_map(|name| self.take(name)).collect::<Vec<_>>().into_iter();
        let first = found.next();
        for other in found {
            let message = format!("this is another name of `{}`, which is also there; keep one", names[0]);
            report.error(other.span(), &other.path, message);
        }
        first
    }

    /// The tables of a section that has several names, in the order of `names`.
    pub(crate) fn take_tables(&mut self, names: &[&'static str], report: &mut Report<'_>) -> Vec<Fields<'a>> {
        let items: Vec<Item<'a>> = names.iter().filter_map(|name| self.take(name)).collect();
        items.iter().flat_map(|item| item.tables(report)).collect()
    }

    /// All entries of a table that may have any keys: the key, its position and its value.
    pub(crate) fn all(&self) -> Vec<(String, Range<usize>, Item<'a>)> {
        let item = |(key, node): &'a (Key, Node)| {
            (key.name.clone(), key.span.clone(), Item { node, path: self.path_of(&key.name) })
        };
        self.entries.iter().map(item).collect()
    }

    /// All entries as strings.
    pub(crate) fn scalars(&self, report: &mut Report<'_>) -> BTreeMap<String, String> {
        self.all()
            .into_iter()
            .filter_map(|(name, _, item)| Some((name, item.scalar("a string", report)?)))
            .collect()
    }

    pub(crate) fn to_json(&self) -> serde_json::Value {
        self.entries.iter().map(|(key, node)| (key.name.clone(), node.to_json())).collect()
    }

    /// The known key that was probably meant by an unknown one: a key with a similar spelling, or one that differs
    /// only by a prefix, for example `checks` for `http_checks`.
    fn suggestion(&self, name: &str) -> Option<&'static str> {
        let extends = |long: &str, short: &str| {
            long.strip_suffix(short).is_some_and(|prefix| short.len() > 3 && prefix.ends_with(['_', '-']))
        };
        let known = || self.known.iter().copied();
        nearest(name, known()).or_else(|| known().find(|known| extends(name, known) || extends(known, name)))
    }

    /// The keys that the reader has asked for.
    pub fn known(&self) -> &[&'static str] {
        &self.known
    }

    /// The keys that were not taken.
    pub fn unknown(&self) -> impl Iterator<Item = &'a Key> {
        self.entries.iter().map(|(key, _)| key).filter(|key| !self.known.contains(&key.name.as_str()))
    }

    /// Reports the keys that were not taken.
    pub(crate) fn finish(self, report: &mut Report<'_>) {
        for key in self.unknown() {
            let suggestion = if report.is_full() { None } else { self.suggestion(&key.name) };
            let hint =
                suggestion.map_or_else(String::new, |suggestion| format!("; did you mean `{suggestion}`?"));
            report.warn(
                key.span.clone(),
                &self.path_of(&key.name),
                format!("unknown key, it has no effect{hint}"),
            );
        }
    }
}

/// A number as the format `%v` of Go writes it, with which flyctl turns numbers into strings.
pub(crate) fn go_float(number: f64) -> String {
    let magnitude = number.abs();
    if number.is_nan() {
        return "NaN".into();
    }
    if number.is_infinite() {
        return if number > 0.0 { "+Inf".into() } else { "-Inf".into() };
    }
    if magnitude == 0.0 || (1e-4..1e6).contains(&magnitude) {
        return number.to_string();
    }
    // Rust writes `1e6` and `1e-5`; Go writes a sign and at least two digits: `1e+06` and `1e-05`.
    let text = format!("{number:e}");
    let (digits, exponent) = text.split_once('e').unwrap_or((&text, "0"));
    match exponent.strip_prefix('-') {
        Some(exponent) => format!("{digits}e-{exponent:0>2}"),
        None => format!("{digits}e+{exponent:0>2}"),
    }
}

/// `"a", "b" or "c"`.
fn alternatives(allowed: &[&str]) -> String {
    let quoted: Vec<String> = allowed.iter().map(|text| format!("{text:?}")).collect();
    match quoted.split_last() {
        Some((last, rest)) if !rest.is_empty() => format!("{} or {last}", rest.join(", ")),
        _ => quoted.join(""),
    }
}
