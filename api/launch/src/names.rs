//! Makes the names of apps and volumes from arbitrary text.

use std::collections::BTreeSet;

/// Leaves room for a number within the 63 characters of a DNS label.
const MAX_APP: usize = 56;
/// Leaves room for a number within the 30 characters of a volume's name.
const MAX_VOLUME: usize = 26;

/// The names that are taken.
#[derive(Debug, Default)]
pub(crate) struct Names(BTreeSet<String>);

impl Names {
    pub(crate) fn app(&mut self, wanted: &str) -> String {
        let is_valid = wanted.parse::<skein_model::AppName>().is_ok();
        if is_valid && self.0.insert(wanted.to_owned()) {
            return wanted.to_owned();
        }
        self.take(&simplify(wanted, "-", MAX_APP).unwrap_or_else(|| "app".to_owned()), "-")
    }

    pub(crate) fn volume(&mut self, wanted: &str) -> String {
        self.take(&simplify(wanted, "_", MAX_VOLUME).unwrap_or_else(|| "data".to_owned()), "_")
    }

    fn take(&mut self, base: &str, separator: &str) -> String {
        let mut name = base.to_owned();
        let mut number = 1;
        while !self.0.insert(name.clone()) {
            number += 1;
            name = format!("{base}{separator}{number}");
        }
        name
    }
}

/// The words of a name: its runs of ASCII letters and digits, in lower case.
pub(crate) fn words(name: &str) -> Vec<String> {
    let words = name.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    words.map(str::to_ascii_lowercase).collect()
}

fn simplify(text: &str, separator: &str, max: usize) -> Option<String> {
    let mut name = words(text).join(separator);
    name.truncate(max);
    Some(name.trim_end_matches(separator).to_owned()).filter(|name| !name.is_empty())
}
