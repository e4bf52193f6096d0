//! Tests of the Machine configurations and diagnostics that Skein derives from a `fly.toml`. The tests of the
//! parser are in the crate `fly-toml`.

mod machine;
mod platform;

use fly_toml::{AppConfig, Format, Loaded, Severity, render};
use proptest::prelude::*;
use serde_json::json;
use skein_model::machine::MachineConfig;

use super::{load, machine_config};

fn read(text: &str) -> Loaded {
    load(text, Format::Toml)
}

/// Reads a file that must not have errors.
fn read_valid_config(text: &str) -> AppConfig {
    let loaded = read(text);
    let messages: Vec<String> = loaded.diagnostics_of(Severity::Error).map(ToString::to_string).collect();
    loaded.config.unwrap_or_else(|| panic!("{messages:#?}"))
}

/// The configuration of the Machines of a process group.
fn machine_for_group(text: &str, group: &str) -> MachineConfig {
    machine_config(&read_valid_config(text), group).unwrap()
}

/// All diagnostics of a file, as `line:column: severity: key: message`.
fn diagnostic_messages(text: &str) -> Vec<String> {
    read(text).diagnostics.iter().map(ToString::to_string).collect()
}
