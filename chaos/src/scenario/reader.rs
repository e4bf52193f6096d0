//! Reads the fields of TOML tables, and collects mistakes with their positions.

use std::cell::RefCell;
use std::ops::Range;

use fly_toml::{Diagnostic, Severity, did_you_mean};
use toml::Spanned;
use toml::de::{DeTable, DeValue};

/// A value with its position in the file.
pub(super) type Value<'t> = Spanned<DeValue<'t>>;

/// The text of a scenario, and the mistakes that were found in it.
pub(super) struct Reader<'t> {
    text: &'t str,
    diagnostics: RefCell<Vec<Diagnostic>>,
}

impl<'t> Reader<'t> {
    pub(super) fn new(text: &'t str) -> Self {
        Self { text, diagnostics: RefCell::default() }
    }

    /// Reports a mistake.
    pub(super) fn error(&self, span: &Range<usize>, key_path: &str, message: impl Into<String>) {
        let before = self.text.get(..span.start).unwrap_or(self.text);
        let line_start = before.rfind('\n').map_or(0, |end| end + 1);
        self.diagnostics.borrow_mut().push(Diagnostic {
            severity: Severity::Error,
            line: before.matches('\n').count() + 1,
            column: before[line_start..].chars().count() + 1,
            key_path: key_path.to_owned(),
            message: message.into(),
            span: span.clone(),
        });
    }

    /// Whether a mistake was found so far.
    pub(super) fn has_errors(&self) -> bool {
        !self.diagnostics.borrow().is_empty()
    }

    /// Returns the mistakes in the order of the text.
    pub(super) fn into_diagnostics(self) -> Vec<Diagnostic> {
        let mut diagnostics = self.diagnostics.into_inner();
        diagnostics.sort_by_key(|diagnostic| diagnostic.span.start);
        diagnostics
    }
}

/// The fields of a table. Each one that is read is known; [`Fields::finish`] reports the others.
pub(super) struct Fields<'r, 't> {
    reader: &'r Reader<'t>,
    table: &'r DeTable<'t>,
    path: String,
    span: Range<usize>,
    known: Vec<&'static str>,
}

impl<'r, 't> Fields<'r, 't> {
    pub(super) fn new(
        reader: &'r Reader<'t>,
        table: &'r DeTable<'t>,
        path: impl Into<String>,
        span: Range<usize>,
    ) -> Self {
        Self { reader, table, path: path.into(), span, known: Vec::new() }
    }

    /// The position of the table.
    pub(super) fn span(&self) -> Range<usize> {
        self.span.clone()
    }

    /// Reports a mistake in a field.
    pub(super) fn error(&self, key: &str, message: &str) {
        self.reader.error(&self.span_of(key), &self.path_of(key), message);
    }

    /// The position of a field's value, or of the table if the field is missing.
    pub(super) fn span_of(&self, key: &str) -> Range<usize> {
        self.table.get(key).map_or_else(|| self.span(), Spanned::span)
    }

    /// The name of a field in messages.
    pub(super) fn path_of(&self, key: &str) -> String {
        if self.path.is_empty() { key.to_owned() } else { format!("{}.{key}", self.path) }
    }

    /// Reads a field with `read`, whose error says what the value should be.
    pub(super) fn optional<T>(
        &mut self,
        key: &'static str,
        read: impl FnOnce(&Value<'t>) -> Result<T, String>,
    ) -> Option<T> {
        self.known.push(key);
        let value = self.table.get(key)?;
        read(value).map_err(|message| self.reader.error(&value.span(), &self.path_of(key), message)).ok()
    }

    /// As [`Self::optional`], and reports a missing field. `purpose` completes the sentence "it says …".
    pub(super) fn required<T>(
        &mut self,
        key: &'static str,
        purpose: &str,
        read: impl FnOnce(&Value<'t>) -> Result<T, String>,
    ) -> Option<T> {
        if !self.table.contains_key(key) {
            self.reader.error(&self.span, &self.path_of(key), format!("is missing; it says {purpose}"));
        }
        self.optional(key, read)
    }

    /// Reads the tables of an array such as `[[load]]`. `read` gets the fields of each.
    pub(super) fn tables<T>(
        &mut self,
        key: &'static str,
        mut read: impl FnMut(&mut Fields<'r, 't>) -> Option<T>,
    ) -> Vec<(T, Range<usize>)> {
        self.known.push(key);
        let Some(value) = self.table.get(key) else { return Vec::new() };
        let DeValue::Array(array) = value.get_ref() else {
            self.reader.error(
                &value.span(),
                &self.path_of(key),
                format!("is a table of its own: write [[{}]]", self.path_of(key)),
            );
            return Vec::new();
        };
        let mut items = Vec::new();
        for (index, item) in array.iter().enumerate() {
            let path = format!("{}[{index}]", self.path_of(key));
            let DeValue::Table(table) = item.get_ref() else {
                self.reader.error(&item.span(), &path, format!("is a table of its own: write [[{key}]]"));
                continue;
            };
            let mut fields = Fields::new(self.reader, table, path, item.span());
            let read = read(&mut fields);
            fields.finish();
            items.extend(read.map(|read| (read, item.span())));
        }
        items
    }

    /// Reads a table such as `[expect]`.
    pub(super) fn table<T>(
        &mut self,
        key: &'static str,
        read: impl FnOnce(&mut Fields<'r, 't>) -> T,
    ) -> Option<T> {
        self.known.push(key);
        let value = self.table.get(key)?;
        let DeValue::Table(table) = value.get_ref() else {
            self.reader.error(&value.span(), &self.path_of(key), format!("is a table: write [{key}]"));
            return None;
        };
        let mut fields = Fields::new(self.reader, table, self.path_of(key), value.span());
        let read = read(&mut fields);
        fields.finish();
        Some(read)
    }

    /// Reports the fields that were not read.
    pub(super) fn finish(&self) {
        for key in self.table.keys() {
            let name = key.get_ref().as_ref();
            if !self.known.contains(&name) {
                let near = did_you_mean(name, self.known.iter().copied());
                let message = match near.is_empty() {
                    true => format!("unknown field; there are {}", self.known.join(", ")),
                    false => format!("unknown field{near}"),
                };
                self.reader.error(&key.span(), &self.path_of(name), message);
            }
        }
    }
}
