//! Selects requests, for `GET /skein/v1/requests`.

use std::str::FromStr;

use skein_model::id::AppName;
use skein_model::region::RegionCode;
use skein_routing::explain::RequestRecord;

/// A selection of requests. Without conditions, it contains all requests.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RequestFilter {
    pub app: Option<AppName>,
    pub region: Option<RegionCode>,
    pub status: Option<StatusFilter>,
    /// The error code of the proxy's response, in upper or lower case.
    pub code: Option<String>,
    /// The shortest duration of a request, in microseconds.
    pub min_us: u64,
    /// Only notable requests; see [`RequestRecord::is_notable`].
    pub notable: bool,
}

/// A status, or a class of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StatusFilter {
    /// A status such as 404.
    Exactly(u16),
    /// The statuses with this first digit, written as `5xx`.
    Class(u16),
    /// No response, because the client disconnected first.
    None,
}

/// A string that is not a status filter.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("status {0:?} is not valid: write a status such as 404, a class such as 5xx, or none")]
pub struct InvalidFilter(String);

impl FromStr for StatusFilter {
    type Err = InvalidFilter;
    fn from_str(text: &str) -> Result<Self, InvalidFilter> {
        let invalid = || InvalidFilter(text.chars().take(40).collect());
        if text == "none" {
            return Ok(Self::None);
        }
        let class = text.strip_suffix("xx").or(text.strip_suffix("XX"));
        let number = |text: &str| text.parse::<u16>().ok();
        match class {
            Some(class) => number(class).filter(|class| (1..=5).contains(class)).map(Self::Class),
            None => number(text).filter(|status| (100..=599).contains(status)).map(Self::Exactly),
        }
        .ok_or_else(invalid)
    }
}

impl RequestFilter {
    /// Whether the request is selected.
    pub fn matches(&self, record: &RequestRecord) -> bool {
        let status = record.ended.status;
        let has_status = self.status.is_none_or(|filter| match filter {
            StatusFilter::Exactly(wanted) => status == Some(wanted),
            StatusFilter::Class(class) => status.is_some_and(|status| status / 100 == class),
            StatusFilter::None => status.is_none(),
        });
        let has_code =
            |code: &String| record.ended.code.as_ref().is_some_and(|found| found.eq_ignore_ascii_case(code));
        has_status
            && self.app.as_ref().is_none_or(|app| record.app.as_ref() == Some(app))
            && self.region.is_none_or(|region| record.request_id.region == region)
            && self.code.as_ref().is_none_or(has_code)
            && record.ended.took_us >= self.min_us
            && (!self.notable || record.is_notable())
    }
}

#[cfg(test)]
mod tests {
    use smallvec::SmallVec;

    use super::*;
    use crate::activity::request::tests::record;

    #[test]
    fn all_conditions_of_a_filter_must_hold() {
        let mut failed = record(1, 502, SmallVec::new());
        failed.ended.code = Some("PU02".into());
        failed.ended.took_us = 250_000;
        let filter = |status: &str, code: Option<&str>, app: &str, min_ms: u64| RequestFilter {
            app: Some(app.parse().unwrap()),
            region: Some("iad".parse().unwrap()),
            status: Some(status.parse().unwrap()),
            code: code.map(str::to_owned),
            min_us: min_ms * 1_000,
            notable: true,
        };
        assert!(RequestFilter::default().matches(&failed));
        assert!(filter("5xx", Some("pu02"), "hello", 250).matches(&failed));
        assert!(filter("502", None, "hello", 0).matches(&failed));
        let ordinary = record(2, 200, SmallVec::new());
        assert!(!RequestFilter { notable: true, ..RequestFilter::default() }.matches(&ordinary));
        for other in [
            filter("4xx", None, "hello", 0),
            filter("none", None, "hello", 0),
            filter("5xx", Some("PR01"), "hello", 0),
            filter("5xx", None, "shop", 0),
            filter("5xx", None, "hello", 251),
        ] {
            assert!(!other.matches(&failed), "{other:?}");
        }
    }

    #[test]
    fn invalid_status_is_refused_with_examples() {
        for bad in ["", "6xx", "99", "xx", "ok", "2xxx"] {
            let error = bad.parse::<StatusFilter>().unwrap_err().to_string();
            assert!(error.contains("5xx"), "{bad}: {error}");
        }
    }
}
