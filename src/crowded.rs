//! Tells which Machines share a server needlessly, and how to spread them.

use std::collections::BTreeMap;

use skein_api_types::releases::CrowdedJson;
use skein_model::{AppName, MachineId};

pub(crate) fn line(app: &AppName, crowded: &CrowdedJson) -> String {
    let CrowdedJson { machine, beside, node, better_node, has_volumes, standby_for } = crowded;
    let destroy =
        format!("skein machines stop {machine} -a {app} && skein machines destroy {machine} -a {app}");
    let command = if *has_volumes {
        format!("skein machines move {machine} --to {better_node} -a {app}")
    } else if standby_for.is_empty() {
        format!("skein machines clone {machine} -a {app} && {destroy}")
    } else {
        let watched = Vec::from_iter(standby_for.iter().map(MachineId::to_string)).join(",");
        format!("skein machines clone {machine} --standby-for {watched} -a {app} && {destroy}")
    };
    format!(
        "warning: the Machines {machine} and {beside} of {app} share the server {node}, although {better_node} has room; \
         `{command}` spreads them"
    )
}

pub(crate) fn lines(all: &BTreeMap<AppName, Vec<CrowdedJson>>) -> Vec<String> {
    all.iter().flat_map(|(app, of_app)| of_app.iter().map(|crowded| line(app, crowded))).collect()
}
