//! The unique values of a workload, and how they are found in an answer.
//!
//! A value has 15 digits, so it fits a column for text or for 64 bits, JavaScript keeps it exact, and no format escapes
//! it. The first eight are new in each run, so data from earlier runs does not count.

use std::collections::BTreeMap;

use serde_json::Value as Json;
use skein_consistency::Value;

const DIGITS: usize = 15;
const VALUES_PER_RUN: u64 = 10_000_000;

pub(super) struct Values {
    pub(super) offset: u64,
    /// The text before and after a value that counts.
    pattern: Option<[String; 2]>,
}

impl Values {
    pub(super) fn new(pattern: Option<[String; 2]>) -> Self {
        // Not by the seed, since a repeated run may find the data of the first one.
        Self { offset: fastrand::u64(20_000_000..100_000_000) * VALUES_PER_RUN, pattern }
    }

    pub(super) fn text(&self, value: Value) -> String {
        (self.offset + u64::from(value)).to_string()
    }

    /// Each occurrence of a value in a text, in order.
    pub(super) fn in_text(&self, text: &str) -> Vec<Value> {
        let first_digits = (self.offset / VALUES_PER_RUN).to_string();
        let found = text.match_indices(&first_digits).filter_map(|(at, _)| {
            let number: u64 = text.get(at..at + DIGITS)?.parse().ok()?;
            let fits = |[before, after]: &[String; 2]| {
                text[..at].ends_with(before) && text[at + DIGITS..].starts_with(after)
            };
            self.pattern.as_ref().is_none_or(fits).then_some((number - self.offset) as Value)
        });
        found.collect()
    }

    /// The value of each item of a list. An item of JSON counts once, although several of its fields have the value.
    pub(super) fn in_list(&self, text: &str) -> Vec<Value> {
        match serde_json::from_str(text) {
            Ok(json) if self.pattern.is_none() => {
                self.in_json(&json).into_iter().flat_map(|(value, times)| vec![value; times]).collect()
            }
            Ok(_) | Err(_) => self.in_text(text),
        }
    }

    fn in_json(&self, json: &Json) -> BTreeMap<Value, usize> {
        let once = |text: &str| self.in_text(text).into_iter().map(|value| (value, 1)).collect();
        let (mut counts, children, are_items): (BTreeMap<Value, usize>, Vec<&Json>, bool) = match json {
            Json::Array(items) => (BTreeMap::new(), items.iter().collect(), true),
            // The keys of a map of items are ids, which have digits. They may be the values themselves.
            Json::Object(fields) => {
                let keys: Vec<&str> = fields.keys().map(String::as_str).collect();
                let in_keys: BTreeMap<Value, usize> = once(&keys.join(" "));
                let are_ids = in_keys.is_empty()
                    && keys.iter().all(|key| key.contains(|char: char| char.is_ascii_digit()));
                (in_keys, fields.values().collect(), are_ids)
            }
            Json::Null | Json::Bool(_) | Json::Number(_) | Json::String(_) => return once(&json.to_string()),
        };
        for (value, times) in children.into_iter().flat_map(|child| self.in_json(child)) {
            let count = counts.entry(value).or_default();
            *count = if are_items { *count + times } else { times.max(*count) };
        }
        counts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `#` stands for all but the last digit of a value.
    fn listed(text: &str, pattern: Option<[&str; 2]>) -> Vec<Value> {
        let values = Values::new(pattern.map(|pattern| pattern.map(str::to_owned)));
        values.in_list(&text.replace('#', &values.text(0)[..DIGITS - 1]))
    }

    #[test]
    fn item_counts_once_however_often_it_shows_its_value() {
        assert_eq!(
            listed(r##"{"last":#2,"all":[{"a":"#1","url":"/#1"},{"a":"#2"},{"a":"#2"}]}"##, None),
            [1, 2, 2]
        );
        assert_eq!(listed(r##"{"7":"#1","8":"#1"}"##, None), [1, 1]);
        assert_eq!(listed(r##"{"#1":"#1","#2":true}"##, None), [1, 2]);
        assert_eq!(listed("<a href=/#1>#1</a> é#é 100000000000003", Some([">", "<"])), [1]);
        assert_eq!(listed("#2\r\n#1\r\n#2", None), [2, 1, 2]);
    }
}
