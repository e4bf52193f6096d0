//! What the apps have logged around the findings of a run.

use serde::{Deserialize, Serialize};
use skein_model::AppName;

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RunLogs {
    /// The lines in the order of their times.
    pub lines: Vec<LogEntry>,
    /// Why lines may be missing.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gaps: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogEntry {
    /// When it was written, by the clock of its node. It is negative before the load.
    pub at_ms: i64,
    pub app: AppName,
    /// The line with its Machine and region, without control characters.
    pub text: String,
}
