//! The rules and messages of scenarios for the fields of a table: unlike in `fly.toml`, an unknown field is an error.

use std::collections::BTreeSet;
use std::ops::Range;

use fly_toml::did_you_mean;
use fly_toml::fields::{Fields, Item, Node, Report, Value};

pub(super) struct Table<'r, 't> {
    fields: Fields<'r>,
    /// The fields that [`Self::numbered`] has read.
    numbered: BTreeSet<String>,
    pub(super) report: &'r mut Report<'t>,
}

impl<'t> Table<'_, 't> {
    /// Lets `read` take the fields of `item`, and reports those that are left. `None` if `item` is not a table.
    pub(super) fn read<T>(
        item: &Item<'_>,
        report: &mut Report<'t>,
        read: impl FnOnce(&mut Table<'_, 't>) -> T,
    ) -> Option<T> {
        let mut table = Table { fields: item.as_fields()?, numbered: BTreeSet::new(), report };
        let read = read(&mut table);
        let Table { fields, numbered, report } = table;
        for key in fields.unknown().filter(|key| !numbered.contains(&key.name)) {
            let hint = match did_you_mean(&key.name, fields.known().iter().copied()) {
                near if near.is_empty() => format!("; there are {}", fields.known().join(", ")),
                near => near,
            };
            report.error(key.span.clone(), &fields.path_of(&key.name), format!("unknown field{hint}"));
        }
        Some(read)
    }

    pub(super) fn has(&self, key: &str) -> bool {
        self.fields.get(key).is_some()
    }

    /// Reports a mistake in a field.
    pub(super) fn error(&mut self, key: &str, message: &str) {
        self.report.error(self.span_of(key), &self.fields.path_of(key), message.to_owned());
    }

    /// The position of a field's value, or of the table if the field is missing.
    pub(super) fn span_of(&self, key: &str) -> Range<usize> {
        self.fields.get(key).map_or_else(|| self.fields.span.clone(), |item| item.span())
    }

    /// Reads a field with `read`, whose error says what the value should be.
    pub(super) fn optional<T>(
        &mut self,
        key: &'static str,
        read: impl FnOnce(&Node) -> Result<T, String>,
    ) -> Option<T> {
        read(self.fields.take(key)?.node).map_err(|message| self.error(key, &message)).ok()
    }

    /// Reads the fields that are left and whose keys are `prefix` and a number. `read` gets that number.
    pub(super) fn numbered<T>(
        &mut self,
        prefix: &str,
        read: impl Fn(&str, &Node) -> Result<T, String>,
    ) -> Vec<T> {
        let keys: Vec<String> = self.fields.unknown().map(|key| key.name.clone()).collect();
        let mut values = Vec::new();
        for key in keys {
            let number = key
                .strip_prefix(prefix)
                .filter(|rest| rest.starts_with(|first: char| first.is_ascii_digit()));
            let Some((number, item)) = number.zip(self.fields.get(&key)) else { continue };
            values.extend(read(number, item.node).map_err(|message| self.error(&key, &message)).ok());
            self.numbered.insert(key);
        }
        values
    }

    /// As [`Self::optional`], and reports a missing field. `purpose` completes the sentence "it says …".
    pub(super) fn required<T>(
        &mut self,
        key: &'static str,
        purpose: &str,
        read: impl FnOnce(&Node) -> Result<T, String>,
    ) -> Option<T> {
        if self.fields.get(key).is_none() {
            self.error(key, &format!("is missing; it says {purpose}"));
        }
        self.optional(key, read)
    }

    /// Reads the tables of an array such as `[[load]]`.
    pub(super) fn tables<T>(
        &mut self,
        key: &'static str,
        mut read: impl FnMut(&mut Table<'_, 't>) -> Option<T>,
    ) -> Vec<(T, Range<usize>)> {
        let Some(list) = self.fields.take(key) else { return Vec::new() };
        let Value::List(nodes) = &list.node.value else {
            self.error(key, &format!("is a table of its own: write [[{}]]", list.path));
            return Vec::new();
        };
        let mut tables = Vec::new();
        for item in list.items(nodes) {
            match Table::read(&item, self.report, &mut read) {
                Some(table) => tables.extend(table.map(|table| (table, item.span()))),
                None => self.report.error(
                    item.span(),
                    &item.path,
                    format!("is a table of its own: write [[{key}]]"),
                ),
            }
        }
        tables
    }

    /// Reads a table such as `[expect]`.
    pub(super) fn table<T>(
        &mut self,
        key: &'static str,
        read: impl FnOnce(&mut Table<'_, 't>) -> T,
    ) -> Option<T> {
        let table = Table::read(&self.fields.take(key)?, self.report, read);
        if table.is_none() {
            self.error(key, &format!("is a table: write [{key}]"));
        }
        table
    }
}
