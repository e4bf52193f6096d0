//! `[[expect.count]]`: how much a counter of the nodes may rise, or how often they may log a string.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::table::Table;
use super::value;

/// The limits of a count. At least one of them is set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpectedCount {
    /// What is counted, on all nodes together.
    #[serde(flatten)]
    pub counted: Counted,
    /// The lower limit.
    pub at_least: Option<u64>,
    /// The upper limit.
    pub at_most: Option<u64>,
}

/// What a count is about.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Counted {
    /// The rise of the counter with this name in `/metrics`, for all its labels together.
    Metric(String),
    /// The new lines of the log that contain this text.
    Log(String),
}

impl fmt::Display for Counted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Metric(name) => write!(f, "the rise of {name}"),
            Self::Log(text) => write!(f, "the number of log lines with {text:?}"),
        }
    }
}

pub(super) fn read(fields: &mut Table<'_, '_>) -> Option<ExpectedCount> {
    let metric = fields.optional("metric", value::sentence);
    let log = fields.optional("log", value::sentence);
    let at_least = fields.optional("at_least", value::count);
    let at_most = fields.optional("at_most", value::count);
    match (at_least, at_most) {
        (None | Some(0), None) => fields.error("at_most", "is missing; write it, or `at_least` above 0"),
        (Some(least), Some(most)) if least > most => fields.error("at_most", "is below `at_least`"),
        _ => {}
    }
    let counted = match (metric, log) {
        (Some(name), None) => Counted::Metric(name),
        (None, Some(text)) => Counted::Log(text),
        (Some(_), Some(_)) | (None, None) => {
            fields.error("metric", "write either `metric` or `log`; it says what is counted");
            return None;
        }
    };
    Some(ExpectedCount { counted, at_least, at_most })
}
