//! Parses YAML. As in flyctl, only the first document of a file counts.
//!
//! Each node with an anchor is copied, and again for each alias. A budget that is linear in the length of the text
//! limits the copies.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use saphyr_parser::{Event, Marker, Parser, ScalarStyle, Span, StrInput, Tag};

use super::yaml_scalar;
use crate::report::Report;
use crate::tree::{Key, MAX_DEPTH, Node, Value, short};

/// The budget for copies of nodes in bytes for each byte of the text.
const BUDGET_FACTOR: usize = 16;
/// The part of the budget that does not depend on the length of the text.
const BUDGET_BASE: usize = 64 << 10;
/// The cost of a node in bytes, beside its strings.
const NODE_COST: usize = 64;

/// Parses a document. At the first syntax error it returns what was read before.
pub fn parse(text: &str, report: &mut Report<'_>) -> Node {
    let budget = text.len() * BUDGET_FACTOR + BUDGET_BASE;
    let offsets = ByteOffsets::new(text);
    let mut builder =
        Builder { offsets, open: Vec::new(), root: None, anchors: BTreeMap::new(), budget, report };
    builder.run(Parser::new_from_str(text));
    // After an error, tables and lists are still open.
    while let Some(frame) = builder.open.pop() {
        let end = frame.start;
        builder.close(frame, end);
    }
    builder.root.unwrap_or(Node { value: Value::Table(Vec::new()), span: 0..text.len() })
}

/// A table or list whose end has not been read yet.
struct Frame {
    start: usize,
    anchor: usize,
    kind: Kind,
}

enum Kind {
    List(Vec<Node>),
    Table {
        entries: Vec<(Key, Node)>,
        /// The names of all keys so far.
        names: BTreeSet<String>,
        /// The tables that the key `<<` adds to this table.
        merged: Vec<Node>,
        /// The key whose value comes next.
        key: Option<Key>,
    },
}

struct Builder<'a, 'r> {
    offsets: ByteOffsets<'a>,
    open: Vec<Frame>,
    root: Option<Node>,
    /// The nodes that have an anchor, by its number; `None` for null.
    anchors: BTreeMap<usize, Option<Node>>,
    /// The bytes that further copies of nodes may take.
    budget: usize,
    report: &'a mut Report<'r>,
}

impl Builder<'_, '_> {
    fn run(&mut self, mut parser: Parser<'_, StrInput<'_>>) {
        let mut documents = 0;
        while let Some(next) = parser.next_event() {
            let (event, span) = match next {
                Ok(next) => next,
                Err(error) => {
                    let at = self.offsets.byte(error.marker());
                    self.report.error(at..at, "", format!("this is not YAML: {}", error.info()));
                    return;
                }
            };
            if let Event::DocumentStart(_) = event {
                documents += 1;
            }
            if documents > 1 {
                let message = "only the first document of a file counts; this one has no effect";
                self.report.warn(self.offsets.range(&span), "", message.into());
                return;
            }
            if self.event(event, &span).is_none() {
                return;
            }
        }
    }

    /// Handles one event of the parser. Returns `None` after an error that ends the reading.
    fn event(&mut self, event: Event<'_>, span: &Span) -> Option<()> {
        let span = self.offsets.range(span);
        match event {
            Event::Nothing
            | Event::StreamStart
            | Event::StreamEnd
            | Event::DocumentStart(_)
            | Event::DocumentEnd => Some(()),
            Event::Scalar(text, style, anchor, tag) => {
                let value = value(text.into_owned(), style, tag.as_deref());
                let node = value.map(|value| Node { value, span: span.clone() });
                self.remember(anchor, node.as_ref());
                self.add(node, span)
            }
            Event::Alias(anchor) => self.alias(anchor, span),
            Event::SequenceStart(anchor, _) => self.begin(anchor, span, Kind::List(Vec::new())),
            Event::MappingStart(anchor, _) => {
                let entries = Vec::new();
                let names = BTreeSet::new();
                let merged = Vec::new();
                self.begin(anchor, span, Kind::Table { entries, names, merged, key: None })
            }
            Event::SequenceEnd | Event::MappingEnd => {
                let frame = self.open.pop()?;
                self.close(frame, span.end)
            }
        }
    }

    fn begin(&mut self, anchor: usize, span: Range<usize>, kind: Kind) -> Option<()> {
        if self.open.len() >= MAX_DEPTH {
            return self.fail(span, format!("this is nested more than {MAX_DEPTH} levels deep"));
        }
        if let Some(Frame { kind: Kind::Table { key: None, .. }, .. }) = self.open.last() {
            return self.fail(span, "a key must be a string, not a table or a list".into());
        }
        self.open.push(Frame { start: span.start, anchor, kind });
        Some(())
    }

    fn close(&mut self, frame: Frame, end: usize) -> Option<()> {
        let span = frame.start..end.max(frame.start);
        let value = match frame.kind {
            Kind::List(items) => Value::List(items),
            Kind::Table { mut entries, mut names, merged, .. } => {
                // Keys of the table win over merged keys, and earlier merged tables over later ones.
                for node in merged {
                    let Value::Table(merged_entries) = node.value else { continue };
                    for (key, node) in merged_entries {
                        if names.insert(key.name.clone()) {
                            entries.push((key, node));
                        }
                    }
                }
                Value::Table(entries)
            }
        };
        let node = Node { value, span: span.clone() };
        self.remember(frame.anchor, Some(&node));
        self.add(Some(node), span)
    }

    /// Stores a copy of a node that has an anchor. The anchor number 0 means that the node has no anchor.
    fn remember(&mut self, anchor: usize, node: Option<&Node>) {
        if anchor > 0 && node.is_none_or(|node| self.spend(node)) {
            self.anchors.insert(anchor, node.cloned());
        }
    }

    /// Takes the cost of a copy from the budget. Returns false when the budget is exceeded.
    fn spend(&mut self, node: &Node) -> bool {
        let cost = cost(node);
        let enough = cost <= self.budget;
        self.budget = self.budget.saturating_sub(cost);
        enough
    }

    fn alias(&mut self, anchor: usize, span: Range<usize>) -> Option<()> {
        if self.open.iter().any(|frame| frame.anchor == anchor) {
            return self.fail(span, "an alias cannot refer to a value that contains it".into());
        }
        let Some(node) = self.anchors.remove(&anchor) else {
            // The parser refuses unknown aliases, so the budget did not allow storing the node.
            return self.fail(span, "the aliases of this file make it too large".into());
        };
        let copy = node.clone();
        let (fits, depth) = node.as_ref().map_or((true, 0), |node| (self.spend(node), height(node)));
        self.anchors.insert(anchor, node);
        if !fits {
            return self.fail(span, "the aliases of this file make it too large".into());
        }
        if self.open.len() + depth > MAX_DEPTH {
            return self.fail(span, format!("this is nested more than {MAX_DEPTH} levels deep"));
        }
        self.add(copy.map(|node| Node { span: span.clone(), ..node }), span)
    }

    /// Reports an error that ends the reading.
    fn fail(&mut self, span: Range<usize>, message: String) -> Option<()> {
        self.report.error(span, "", message);
        None
    }

    /// Adds a node, or null, to the innermost open table or list, or makes it the root.
    fn add(&mut self, node: Option<Node>, span: Range<usize>) -> Option<()> {
        let Some(Frame { kind, .. }) = self.open.last_mut() else {
            self.root = node;
            return Some(());
        };
        match kind {
            Kind::List(items) => match node {
                Some(node) => items.push(node),
                None => self.report.error(span, "", "an empty item has no place in a list".into()),
            },
            Kind::Table { entries, names, merged, key } => match key.take() {
                None => {
                    let name = match node.map(|node| node.value) {
                        Some(Value::String(name)) => name,
                        Some(Value::Integer(number)) => number.to_string(),
                        Some(Value::Float(number)) => number.to_string(),
                        Some(Value::Bool(flag)) => flag.to_string(),
                        Some(Value::Date(_) | Value::List(_) | Value::Table(_)) | None => {
                            return self.fail(span, "a key must be a string".into());
                        }
                    };
                    *key = Some(Key { name, span });
                }
                Some(key) if key.name == "<<" => match node.map(|node| (node.span, node.value)) {
                    Some((span, Value::Table(table))) => {
                        merged.push(Node { value: Value::Table(table), span });
                    }
                    Some((_, Value::List(tables)))
                        if tables.iter().all(|table| matches!(table.value, Value::Table(_))) =>
                    {
                        merged.extend(tables);
                    }
                    Some(_) | None => {
                        let message = "`<<` merges a table or a list of tables".into();
                        self.report.error(span, "", message);
                    }
                },
                Some(key) if !names.insert(key.name.clone()) => {
                    let message = format!("the key {:?} is defined twice", short(&key.name));
                    self.report.error(key.span, "", message);
                }
                // As in flyctl, null means that the key is absent.
                Some(key) => entries.extend(node.map(|node| (key, node))),
            },
        }
        Some(())
    }
}

fn value(text: String, style: ScalarStyle, tag: Option<&Tag>) -> Option<Value> {
    let plain = style == ScalarStyle::Plain;
    match tag {
        None if plain => yaml_scalar::resolve(text),
        Some(tag) if tag.is_yaml_core_schema() && tag.suffix != "str" => yaml_scalar::resolve(text),
        Some(_) | None => Some(Value::String(text)),
    }
}

/// The bytes that a copy of a node takes, approximately.
fn cost(node: &Node) -> usize {
    NODE_COST
        + match &node.value {
            Value::String(text) | Value::Date(text) => text.len(),
            Value::Integer(_) | Value::Float(_) | Value::Bool(_) => 0,
            Value::List(items) => items.iter().map(cost).sum(),
            Value::Table(entries) => entries.iter().map(|(key, node)| key.name.len() + cost(node)).sum(),
        }
}

/// The levels of tables and lists in a node.
fn height(node: &Node) -> usize {
    match &node.value {
        Value::String(_) | Value::Date(_) | Value::Integer(_) | Value::Float(_) | Value::Bool(_) => 0,
        Value::List(items) => 1 + items.iter().map(height).max().unwrap_or(0),
        Value::Table(entries) => 1 + entries.iter().map(|(_, node)| height(node)).max().unwrap_or(0),
    }
}

/// Converts positions to bytes, because the parser counts characters.
struct ByteOffsets<'a> {
    text: &'a str,
    /// The position of each character; `None` when the text is ASCII.
    bytes: Option<Vec<usize>>,
}

impl<'a> ByteOffsets<'a> {
    fn new(text: &'a str) -> Self {
        let bytes = (!text.is_ascii()).then(|| text.char_indices().map(|(at, _)| at).collect());
        Self { text, bytes }
    }

    fn byte(&self, marker: &Marker) -> usize {
        let end = self.text.len();
        match &self.bytes {
            None => marker.index().min(end),
            Some(bytes) => bytes.get(marker.index()).copied().unwrap_or(end),
        }
    }

    fn range(&self, span: &Span) -> Range<usize> {
        let start = self.byte(&span.start);
        start..self.byte(&span.end).max(start)
    }
}
