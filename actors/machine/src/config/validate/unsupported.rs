//! Refuses configurations that need features which Skein does not have.
//!
//! A field is refused if the Machine would behave differently without it. Fields that only describe the virtual
//! machine (root file system, kernel arguments) are kept without effect; `docs/reference/machines.md` lists them.

use std::collections::BTreeMap;

use serde_json::Value;
use skein_model::machine::MachineConfig;

use super::error::InvalidConfig;

/// Fields of a configuration, and the missing feature with its verb: the message continues with "not supported".
const OF_MACHINES: [(&str, &str); 1] = [("containers", "containers are")];

/// Fields of a process, and the missing feature in the same form.
const OF_PROCESSES: [(&str, &str); 2] =
    [("env_from", "variables taken from the Machine's fields are"), ("secrets", "secrets are")];

/// Fields of `restart`, and the missing feature in the same form.
const OF_RESTARTS: [(&str, &str); 1] = [("gpu_bid_price", "spot prices are")];

/// Returns an error for the first field that needs a missing feature.
pub(super) fn check(config: &MachineConfig) -> Result<(), InvalidConfig> {
    check_members("", &config.rest, &OF_MACHINES)?;
    check_members("restart.", &config.restart.rest, &OF_RESTARTS)?;
    if config.processes.len() > 1 {
        return Err(InvalidConfig::Unsupported {
            at: "processes".to_owned(),
            feature: "several processes in one Machine are",
        });
    }
    config
        .processes
        .iter()
        .try_for_each(|process| check_members("processes[0].", &process.rest, &OF_PROCESSES))
}

fn check_members(
    path: &str,
    members: &BTreeMap<String, Value>,
    unsupported: &[(&str, &'static str)],
) -> Result<(), InvalidConfig> {
    let found = unsupported.iter().find(|(name, _)| members.get(*name).is_some_and(is_set));
    match found {
        None => Ok(()),
        Some((name, feature)) => Err(InvalidConfig::Unsupported { at: format!("{path}{name}"), feature }),
    }
}

/// Whether a field is set. Some clients send empty values for unset fields.
fn is_set(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => false,
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(members) => !members.is_empty(),
        Value::Number(number) => number.as_f64().is_some_and(|number| number != 0.0),
        Value::Bool(true) => true,
    }
}
