//! Judges a history of writes and reads. Each value is written once, so a read names its write, and all checks take
//! n log n steps.
//!
//! The checks report only what the history proves. A write with an unknown outcome may take effect at any time after its
//! start, or never. One that the proxy has repeated may take effect again at any time.

mod history;
mod register;
mod set;
mod zones;

pub use history::{Action, Anomalies, Missed, Operation, Outcome, Value, Violations};
pub use register::check_register;
pub use set::check_set;
