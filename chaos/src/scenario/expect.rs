//! `[expect]` of a scenario, and `expect` of one of its loads.

use std::time::Duration;

use fly_toml::fields::{Node, Value};
use serde::{Deserialize, Serialize};
use skein_model::RegionCode;
use skein_model::code::ErrorCode;

use super::count::{self, ExpectedCount};
use super::table::Table;
use super::value;
use crate::millis;

/// The default of [`Expect::agree_within`] for the sample app, with which a scenario tests Skein itself.
pub(super) const AGREE_WITHIN: Duration = Duration::from_secs(3);

/// What must hold. The invariants of [`skein_model::invariants`] must always hold, without being listed.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Expect {
    /// The maximum number of requests that may fail. Without this, `failed_percent` and `statuses`, none may.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed_requests: Option<u64>,
    /// The largest share of requests that may fail, in percent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed_percent: Option<f64>,
    /// How long after a fault begins or is healed, or after a command, requests may fail.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "millis::option")]
    pub recovered_within: Option<Duration>,
    /// The time in which 99 of 100 requests are answered.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "millis::option")]
    pub p99: Option<Duration>,
    /// The same for other shares of the requests.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub percentiles: Vec<Percentile>,
    /// Each request has to get an answer with one of these statuses, such as `200` or `5xx`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub statuses: Vec<String>,
    /// The maximum number of writes that the app may execute twice.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repeated_requests: Option<u64>,
    /// The only regions whose Machines may answer.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub served_from: Vec<RegionCode>,
    /// The maximum number of Machines that may be started during the run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machines_started: Option<u32>,
    /// The maximum number of nodes that others may consider dead at the same time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_nodes: Option<u32>,
    /// The only error codes of the proxy with which requests may fail.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error_codes: Option<Vec<String>>,
    /// How often something happens on the nodes during the run.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub counts: Vec<ExpectedCount>,
    /// How long after the last healing the nodes may disagree.
    #[serde(with = "millis")]
    pub agree_within: Duration,
}

/// The time in which a share of the successful requests is answered.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Percentile {
    pub percent: f64,
    #[serde(with = "millis")]
    pub within: Duration,
}

impl Expect {
    pub(super) fn is_about_requests(&self) -> bool {
        self.covers_failures()
            || self.recovered_within.or(self.p99).is_some()
            || !self.percentiles.is_empty()
            || !self.served_from.is_empty()
            || self.error_codes.is_some()
    }

    /// Whether it says which requests may fail.
    pub(crate) fn covers_failures(&self) -> bool {
        self.failed_requests.is_some() || self.failed_percent.is_some() || !self.statuses.is_empty()
    }
}

/// Reads the keys that are about requests, which a load can have too.
pub(super) fn of_requests(fields: &mut Table<'_, '_>) -> Expect {
    let codes: Vec<&str> = ErrorCode::ALL.iter().map(|code| code.as_str()).collect();
    let mut percentiles = fields.optional("p99", |value| read_percentiles("99", value)).unwrap_or_default();
    let others = fields.numbered("p", read_percentiles);
    percentiles.extend(others.into_iter().flatten());
    percentiles.sort_by(|a, b| a.percent.total_cmp(&b.percent));
    let p99 = percentiles.extract_if(.., |percentile| percentile.percent == 99.0).next();
    Expect {
        failed_requests: fields.optional("failed_requests", value::count),
        failed_percent: fields.optional("failed_percent", value::percent),
        recovered_within: fields.optional("recovered_within", value::duration),
        p99: p99.map(|percentile| percentile.within),
        percentiles,
        statuses: fields.optional("statuses", |value| value::one_or_more(value, status)).unwrap_or_default(),
        served_from: fields
            .optional("served_from", |value| value::list(value, value::region))
            .unwrap_or_default(),
        error_codes: fields
            .optional("error_codes", |value| value::list(value, |value| value::one_of(value, &codes))),
        ..Expect::default()
    }
}

pub(super) fn of_scenario(fields: &mut Table<'_, '_>) -> Expect {
    let any_count = |value: &Node| value::count_between(value, 0, u32::MAX);
    Expect {
        repeated_requests: fields.optional("repeated_requests", value::count),
        machines_started: fields.optional("machines_started", any_count),
        lost_nodes: fields.optional("lost_nodes", any_count),
        agree_within: fields.optional("agree_within", value::positive_duration).unwrap_or(AGREE_WITHIN),
        counts: fields.tables("count", count::read).into_iter().map(|(count, _)| count).collect(),
        ..of_requests(fields)
    }
}

/// Reads `p95 = "1s"`, whose `number` is 95. TOML makes a table of `p99.9 = "1s"`, and `p999` means the same.
fn read_percentiles(number: &str, value: &Node) -> Result<Vec<Percentile>, String> {
    let percentile = |number: &str, value: &Node| {
        let percent = number.parse().ok().filter(|percent| *percent > 0.0 && *percent <= 100.0);
        let percent = percent.ok_or("is no percentile: write for example p50, p99.9 or p100")?;
        Ok(Percentile { percent, within: value::positive_duration(value)? })
    };
    if let Value::Table(decimals) = &value.value {
        return decimals
            .iter()
            .map(|(key, value)| percentile(&format!("{number}.{}", key.name), value))
            .collect();
    }
    let decimals = number.strip_prefix("99").filter(|rest| !rest.is_empty() && !rest.contains('.'));
    Ok(vec![percentile(&decimals.map_or(number.to_owned(), |rest| format!("99.{rest}")), value)?])
}

fn status(value: &Node) -> Result<String, String> {
    let text =
        value::count(value).map(|number| number.to_string()).or_else(|_| value::text(value))?.to_lowercase();
    match text.as_bytes() {
        [b'2'..=b'5', b'x', b'x'] | [b'2'..=b'5', b'0'..=b'9', b'0'..=b'9'] => Ok(text),
        _ => Err(format!("{text:?} is no status: write for example [200, \"5xx\"]")),
    }
}
