//! Keys that the reader keeps as JSON instead of interpreting them. Their values must still have the types
//! that flyctl requires, and the platform says whether they have an effect.

mod shapes;

use std::collections::BTreeMap;

use serde_json::Value as Json;
pub(crate) use shapes::{BUILD, DEPLOY, EXPERIMENTAL, Keys, MACHINE_CHECK, METRICS, MOUNT, Shape, TOP, VM};

use crate::platform::Setting;
use crate::report::Report;
use crate::sizes::amount;
use crate::tree::Value;
use crate::value::{Fields, Item, NumberUnit};

impl<'a> Fields<'a> {
    /// Keeps the value of a key under the first of its names.
    pub(crate) fn keep(
        &mut self,
        names: &[&'static str],
        shape: Shape,
        kept: &mut BTreeMap<String, Json>,
        report: &mut Report<'_>,
    ) {
        if let Some(item) = self.take_any(names, report) {
            report.check_setting(Setting::Kept(names[0]), item.span(), &item.path);
            check(&item, shape, report);
            kept.insert(names[0].to_owned(), item.node.to_json());
        }
    }

    /// Keeps the values of several keys.
    pub(crate) fn keep_all(
        &mut self,
        keys: Keys,
        kept: &mut BTreeMap<String, Json>,
        report: &mut Report<'_>,
    ) {
        for (name, shape) in keys {
            self.keep(&[name], *shape, kept, report);
        }
    }

    /// Keeps the tables of a section that has several names, as one list under the first of them, and returns
    /// them.
    pub(crate) fn keep_tables(
        &mut self,
        names: &[&'static str],
        keys: Keys,
        kept: &mut BTreeMap<String, Json>,
        report: &mut Report<'_>,
    ) -> Vec<Fields<'a>> {
        let mut list = Vec::new();
        let mut tables = Vec::new();
        for item in names.iter().filter_map(|name| self.take(name)).collect::<Vec<_>>() {
            report.check_setting(Setting::Kept(names[0]), item.span(), &item.path);
            for mut fields in item.tables(report) {
                list.push(fields.to_json());
                tables.push(fields.clone());
                for (key, _) in keys {
                    if let Some(item) = fields.take(key) {
                        let setting = Setting::KeptIn { section: names[0], key };
                        report.check_setting(setting, item.span(), &item.path);
                    }
                }
                check_table(fields, keys, report);
            }
        }
        if !list.is_empty() {
            kept.insert(names[0].to_owned(), list.into());
        }
        tables
    }
}

/// Reports a value that does not have the type `shape`, and unknown keys in it.
pub(crate) fn check(item: &Item<'_>, shape: Shape, report: &mut Report<'_>) {
    match shape {
        Shape::Any => {}
        Shape::Text => {
            item.string("a string", report);
        }
        Shape::Scalar => {
            item.scalar("a string", report);
        }
        Shape::OneOf(texts) if !item.is_blank() => {
            item.one_of(texts, report);
        }
        Shape::OneOf(_) => {}
        Shape::Flag => {
            item.boolean(report);
        }
        Shape::Integer(from, to) => {
            item.integer(from..=to, report);
        }
        Shape::Duration => {
            item.duration(NumberUnit::Nanoseconds, report);
        }
        Shape::Gigabytes => check_gigabytes(item, report),
        Shape::TextOrList if matches!(item.node.value, Value::String(_)) => {}
        Shape::TextList | Shape::TextOrList => {
            item.strings("a list of strings", report);
        }
        Shape::Table(None) => {
            item.fields(report);
        }
        Shape::Table(Some(keys)) => {
            item.fields(report).into_iter().for_each(|fields| check_table(fields, keys, report));
        }
        Shape::TextTable => {
            let fields = item.fields(report);
            let entries = fields.iter().flat_map(Fields::all).collect::<Vec<_>>();
            for (_, _, item) in entries {
                item.string("a string", report);
            }
        }
        Shape::Tables(keys) => {
            item.tables(report).into_iter().for_each(|fields| check_table(fields, keys, report));
        }
    }
}

fn check_table(mut fields: Fields<'_>, keys: Keys, report: &mut Report<'_>) {
    for (name, shape) in keys {
        if let Some(item) = fields.take(name) {
            check(&item, *shape, report);
        }
    }
    fields.finish(report);
}

fn check_gigabytes(item: &Item<'_>, report: &mut Report<'_>) {
    if item.is_blank() {
        return;
    }
    let gigabytes = if let Value::String(text) = &item.node.value {
        // In units of 1000³ bytes.
        amount(text, 1000, 3)
    } else {
        item.node.value.integer().map(|number| number as f64)
    };
    let is_large_enough = gigabytes.is_some_and(|gigabytes| gigabytes >= 1.0);
    if !is_large_enough {
        item.report_mismatch("a size of at least 1 GB such as \"10gb\"", report);
    }
}
