//! The unique values of a workload, and how they are found in an answer.
//!
//! A value has 15 digits, so it fits a column for text or for 64 bits, JavaScript keeps it exact, and no format escapes
//! it. The first eight are new in each run, so data from earlier runs does not count.

use std::collections::BTreeSet;

use skein_consistency::Value;

pub(super) const DIGITS: usize = 15;
const VALUES_PER_RUN: u64 = 10_000_000;

pub(super) struct Values {
    pub(super) offset: u64,
    /// What all values of this run begin with.
    first_digits: String,
    /// The text before and after a value that counts.
    pattern: Option<[String; 2]>,
}

impl Values {
    pub(super) fn new(pattern: Option<[String; 2]>) -> Self {
        // Not by the seed, since a repeated run may find the data of the first one.
        let run = fastrand::u64(20_000_000..100_000_000);
        Self { offset: run * VALUES_PER_RUN, first_digits: run.to_string(), pattern }
    }

    pub(super) fn text(&self, value: Value) -> String {
        (self.offset + u64::from(value)).to_string()
    }

    /// Each occurrence of a value in a text, in order.
    pub(super) fn in_text(&self, text: &str) -> Vec<Value> {
        let found = text.match_indices(&self.first_digits).filter_map(|(at, _)| {
            let number: u64 = text.get(at..at + DIGITS)?.parse().ok()?;
            let fits = |[before, after]: &[String; 2]| {
                text[..at].ends_with(before) && text[at + DIGITS..].starts_with(after)
            };
            self.pattern.as_ref().is_none_or(fits).then_some((number - self.offset) as Value)
        });
        found.collect()
    }

    /// Whether a text may have a value. This is much quicker than parsing it.
    pub(super) fn may_be_in(&self, text: &str) -> bool {
        text.contains(&self.first_digits)
    }

    pub(super) fn has_pattern(&self) -> bool {
        self.pattern.is_some()
    }
}

/// The number of distinct values of any run or workload in a text.
pub(super) fn count_all(text: &str) -> usize {
    let numbers = text.split(|char: char| !char.is_ascii_digit()).filter(|digits| digits.len() == DIGITS);
    BTreeSet::from_iter(numbers).len()
}
