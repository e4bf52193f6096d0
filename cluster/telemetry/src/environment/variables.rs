//! The types of values that OpenTelemetry's variables have.
//!
//! An empty variable counts as unset. So does an invalid one, after a warning.

use std::fmt::Display;
use std::ops::RangeInclusive;
use std::time::Duration;

use percent_encoding::percent_decode_str;

/// The largest number that the specification requires. As milliseconds, it stands for "no limit".
pub(super) const MAX_NUMBER: u32 = i32::MAX as u32;

pub(super) struct Variables<'a> {
    pub(super) source: &'a dyn Fn(&str) -> Option<String>,
    pub(super) warnings: Vec<String>,
}

impl Variables<'_> {
    pub(super) fn warn(&mut self, name: &str, problem: impl Display) {
        let warning = format!("{name}: {problem}");
        // Some variables are read for several signals.
        if !self.warnings.contains(&warning) {
            self.warnings.push(warning);
        }
    }

    pub(super) fn text(&self, name: &str) -> Option<String> {
        (self.source)(name).map(|text| text.trim().to_owned()).filter(|text| !text.is_empty())
    }

    /// Reads one of some words, in any letter case.
    pub(super) fn choice<T: Copy>(&mut self, name: &str, choices: &[(&str, T)]) -> Option<T> {
        self.find(name, &self.text(name)?, choices)
    }

    /// Reads such words, separated by commas.
    pub(super) fn list<T: Copy>(&mut self, name: &str, choices: &[(&str, T)]) -> Vec<T> {
        let text = self.text(name).unwrap_or_default();
        entries(&text).filter_map(|word| self.find(name, word, choices)).collect()
    }

    fn find<T: Copy>(&mut self, name: &str, word: &str, choices: &[(&str, T)]) -> Option<T> {
        let found = choices.iter().find(|(choice, _)| choice.eq_ignore_ascii_case(word));
        if found.is_none() {
            let words: Vec<&str> = choices.iter().map(|(choice, _)| *choice).collect();
            self.warn(name, format_args!("{word:?} is ignored; write {}", words.join(" or ")));
        }
        found.map(|(_, value)| *value)
    }

    pub(super) fn flag(&mut self, name: &str) -> Option<bool> {
        self.choice(name, &[("true", true), ("false", false)])
    }

    pub(super) fn number<T: std::str::FromStr + PartialOrd + Display>(
        &mut self,
        name: &str,
        range: RangeInclusive<T>,
    ) -> Option<T> {
        let text = self.text(name)?;
        let number = text.parse().ok().filter(|number| range.contains(number));
        if number.is_none() {
            self.warn(
                name,
                format_args!("{text:?} is not a number from {} to {}", range.start(), range.end()),
            );
        }
        number
    }

    /// Reads milliseconds, of which 0 means no limit.
    pub(super) fn timeout(&mut self, name: &str) -> Option<Duration> {
        let ms = self.number(name, 0..=MAX_NUMBER)?;
        Some(Duration::from_millis(if ms == 0 { MAX_NUMBER } else { ms }.into()))
    }

    /// Reads `name=value,name=value`, with percent-encoding.
    pub(super) fn pairs(&mut self, name: &str) -> Option<Vec<(String, String)>> {
        let decode = |text: &str| percent_decode_str(text.trim()).decode_utf8_lossy().into_owned();
        let mut pairs = Vec::new();
        for entry in entries(&self.text(name)?) {
            match entry.split_once('=') {
                Some((key, value)) if !key.is_empty() => pairs.push((decode(key), decode(value))),
                // The warning omits the entry, which may be a secret.
                Some(_) | None => self.warn(name, "an entry is not of the form name=value"),
            }
        }
        Some(pairs)
    }

    /// Reads the file that the variable names.
    pub(super) fn file<T, E: Display>(
        &mut self,
        name: &str,
        read: impl FnOnce(&str) -> Result<T, E>,
    ) -> Option<T> {
        let file = self.text(name)?;
        read(&file).inspect_err(|error| self.warn(name, format_args!("{file:?} can't be used: {error}"))).ok()
    }

    /// Reads a setting of the OTLP exporter. The variable for one signal takes precedence over that for all.
    pub(super) fn otlp<T>(
        &mut self,
        signal: &str,
        setting: &str,
        read: impl Fn(&mut Self, &str) -> Option<T>,
    ) -> Option<T> {
        read(self, &format!("OTEL_EXPORTER_OTLP_{signal}_{setting}"))
            .or_else(|| read(self, &format!("OTEL_EXPORTER_OTLP_{setting}")))
    }
}

fn entries(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|entry| !entry.is_empty())
}
