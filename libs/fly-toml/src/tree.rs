//! A file as a tree of values with their positions, the same for every format.

use std::ops::Range;

/// The deepest nesting that is read. No key of the format lies deeper than 8.
pub(crate) const MAX_DEPTH: usize = 32;

/// A value and its range of bytes in the text.
#[derive(Debug, Clone, PartialEq)]
pub struct Node {
    pub value: Value,
    pub span: Range<usize>,
}

/// A key and its range of bytes in the text.
#[derive(Debug, Clone, PartialEq)]
pub struct Key {
    pub name: String,
    pub span: Range<usize>,
}

#[derive(Debug, Clone, PartialEq)]
pub enum Value {
    String(String),
    Integer(i64),
    Float(f64),
    Bool(bool),
    /// A date or time as written. No key of the format has this type, but some take its text, for example in `[env]`.
    Date(String),
    List(Vec<Node>),
    /// The entries in the order of the text. Each name occurs once.
    Table(Vec<(Key, Node)>),
}

impl Value {
    /// The value as a message names it, shortened.
    pub(crate) fn describe(&self) -> String {
        match self {
            Self::String(text) => format!("the string {:?}", short(text)),
            Self::Integer(number) => format!("the number {number}"),
            Self::Float(number) => format!("the number {number:?}"),
            Self::Bool(flag) => format!("{flag}"),
            Self::Date(text) => format!("the date {text}"),
            Self::List(_) => "a list".into(),
            Self::Table(_) => "a table".into(),
        }
    }

    /// The value as a whole number. Like flyctl, it accepts `3000.0`.
    pub(crate) fn integer(&self) -> Option<i64> {
        // A float holds every whole number up to 2^53 exactly.
        const EXACT: f64 = 9_007_199_254_740_992.0;
        match self {
            Self::Integer(number) => Some(*number),
            Self::Float(number) if number.fract() == 0.0 && number.abs() <= EXACT => Some(*number as i64),
            Self::Float(_)
            | Self::String(_)
            | Self::Bool(_)
            | Self::Date(_)
            | Self::List(_)
            | Self::Table(_) => None,
        }
    }
}

/// The first 40 characters of a string, for a message.
pub(crate) fn short(text: &str) -> String {
    match text.char_indices().nth(40) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

impl Node {
    /// The value of a key of this table, if it is a string.
    pub(crate) fn text_of(&self, name: &str) -> Option<String> {
        let Value::Table(entries) = &self.value else { return None };
        match &entries.iter().find(|(key, _)| key.name == name)?.1.value {
            Value::String(text) => Some(text.clone()),
            Value::Integer(_)
            | Value::Float(_)
            | Value::Bool(_)
            | Value::Date(_)
            | Value::List(_)
            | Value::Table(_) => None,
        }
    }

    /// The value as JSON, without positions.
    pub(crate) fn to_json(&self) -> serde_json::Value {
        match &self.value {
            Value::String(text) | Value::Date(text) => text.clone().into(),
            Value::Integer(number) => (*number).into(),
            // JSON has no infinity and no NaN.
            Value::Float(number) if !number.is_finite() => number.to_string().into(),
            Value::Float(number) => (*number).into(),
            Value::Bool(flag) => (*flag).into(),
            Value::List(items) => items.iter().map(Self::to_json).collect(),
            Value::Table(entries) => {
                entries.iter().map(|(key, node)| (key.name.clone(), node.to_json())).collect()
            }
        }
    }
}
