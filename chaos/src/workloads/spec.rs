//! A workload as its scenario describes it.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use skein_model::{AppName, RegionCode};

use super::kind::WorkloadKind;
use crate::client::{RequestTemplate, Source};
use crate::millis;

#[derive(Debug, Clone, PartialEq)]
pub struct Workload {
    /// What the report calls it.
    pub name: String,
    pub kind: WorkloadKind,
    pub app: AppName,
    /// The most operations per second, of all clients together.
    pub rate: f64,
    pub(crate) from: Vec<RegionCode>,
    /// The number of clients in each region.
    pub(crate) clients: u32,
    /// What `{key}` stands for. A set has one key. Empty if each volley has a new one.
    pub(crate) keys: Vec<String>,
    /// What each client sends first.
    pub(crate) setup: Vec<RequestTemplate>,
    /// Makes the key of a volley.
    pub(crate) create: Option<RequestTemplate>,
    pub(crate) write: RequestTemplate,
    /// Reads a key or an item. A set has this or `list`, or both.
    pub(crate) read: Option<RequestTemplate>,
    pub(crate) list: Option<RequestTemplate>,
    /// How `list` gets its further pages.
    pub(crate) paging: Paging,
    /// Where the answer to a write has the id of its item, in the order in which to look.
    pub(crate) id: Vec<Source>,
    /// The text before and after a value that counts in an answer.
    pub(crate) pattern: Option<[String; 2]>,
    pub(crate) timeout: Duration,
    /// How long the app is watched after healing, for late effects.
    pub(crate) settle: Option<Duration>,
    pub(crate) expect: Guarantees,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Paging {
    /// Each page links to the next, if there is one: in this place, or else in one of the usual ones.
    Links(Option<Source>),
    /// `{page}` counts from this number.
    Number { first: u32 },
    /// `{offset}` is the number of items on the earlier pages. Only those of JSON can be counted.
    Offset { page_size: Option<u32> },
    /// `{cursor}` is taken from the previous page.
    Cursor(Source),
}

/// What must hold for a history.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Guarantees {
    pub no_lost_writes: bool,
    pub no_duplicates: bool,
    #[serde(default)]
    pub writes_again: bool,
    #[serde(default)]
    pub no_refused_writes: bool,
    #[serde(default)]
    pub no_foreign_values: bool,
    #[serde(default)]
    pub replicas_converge: bool,
    pub read_your_writes: bool,
    pub monotonic_reads: bool,
    pub linearizable: bool,
    #[serde(with = "millis::option")]
    pub max_staleness: Option<Duration>,
    /// How long the app may take for any answer, also for an error.
    #[serde(with = "millis::option")]
    pub answered_within: Option<Duration>,
    /// How many claims of one key may succeed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub winners: Option<u32>,
}

impl Guarantees {
    /// The defaults of all kinds that read.
    pub(super) fn of_reads() -> Self {
        Self {
            no_lost_writes: true,
            writes_again: true,
            no_refused_writes: true,
            replicas_converge: true,
            ..Self::default()
        }
    }
}
