//! Turns the tree of a file into an [`AppConfig`]: every key, its synonyms and its old forms. Source: the
//! package `appconfig` of `superfly/flyctl`.

mod build;
mod check;
mod http_options;
mod mount;
mod port;
mod positions;
mod processes;
mod restart;
mod service;
mod skein;
mod vm;

pub(crate) use positions::{PortClaim, Positions};

use crate::kept;
use crate::model::AppConfig;
use crate::platform::Setting;
use crate::report::Report;
use crate::tree::Node;
use crate::value::{Item, go_float};

/// The signals that `StopConfig` of the Machines API and the documentation of `kill_signal` name.
const SIGNALS: [&str; 8] =
    ["SIGHUP", "SIGINT", "SIGQUIT", "SIGKILL", "SIGUSR1", "SIGUSR2", "SIGTERM", "SIGSTOP"];

/// Reads the root of a file. Also returns the positions that [`conflicts`](crate::conflicts) needs.
pub(crate) fn app_config(root: &Node, report: &mut Report<'_>) -> (AppConfig, Positions) {
    let mut positions = Positions::default();
    let mut config = AppConfig::default();
    let Some(mut fields) = (Item { node: root, path: String::new() }).fields(report) else {
        return (config, positions);
    };
    config.app = fields.take_filled("app").and_then(|item| {
        let name = item.string("an app's name", report)?;
        report.check_setting(Setting::App(&name), item.span(), &item.path).then_some(name)
    });
    config.primary_region = fields.take_filled("primary_region").and_then(|item| {
        let code = item.string("a region such as \"iad\"", report)?;
        report.check_setting(Setting::Region(&code), item.span(), &item.path).then_some(code)
    });
    config.kill_signal = fields.take_filled("kill_signal").and_then(|item| item.one_of(&SIGNALS, report));
    config.kill_timeout = fields.take("kill_timeout").and_then(|item| build::kill_timeout(&item, report));
    if let Some(item) = fields.take("build") {
        config.build = item.fields(report).map(|fields| build::build(fields, report)).unwrap_or_default();
    }
    for mount in fields.keep_tables(&["mounts", "mount"], kept::MOUNT, &mut config.kept, report) {
        mount::check(mount, &mut positions, report);
    }
    if let Some(serde_json::Value::Array(mounts)) = config.kept.get_mut("mounts") {
        mounts.iter_mut().for_each(size_as_text);
    }
    fields.keep_tables(&["metrics", "metric"], kept::METRICS, &mut config.kept, report);
    if let Some(fields) = fields.take("experimental").and_then(|item| item.fields(report)) {
        build::experimental(fields, &mut config, report);
    }
    if let Some(item) = fields.take("deploy") {
        config.deploy = item.fields(report).map(|fields| build::deploy(fields, report)).unwrap_or_default();
    }
    config.env = fields.take("env").map(|item| processes::env(&item, report)).unwrap_or_default();
    config.processes =
        fields.take("processes").map(|item| processes::processes(&item, report)).unwrap_or_default();
    config.http_service = fields
        .take("http_service")
        .and_then(|item| item.fields(report))
        .map(|fields| service::http_service(fields, &mut positions, report));
    config.services = fields.take("services").map_or_else(Vec::new, |item| {
        let tables = item.tables(report).into_iter().filter(|fields| !fields.is_empty());
        tables.map(|fields| service::service(fields, &mut positions, report)).collect()
    });
    config.checks =
        fields.take("checks").map(|item| check::checks(&item, &mut positions, report)).unwrap_or_default();
    config.restart = fields.take("restart").map_or_else(Vec::new, |item| {
        let tables = item.tables(report).into_iter();
        tables.filter_map(|fields| restart::restart(fields, &mut positions, report)).collect()
    });
    // flyctl joins the sections in this order, which matters when several apply to the same process group.
    let sizes = fields.take_tables(&["compute", "computes", "vm"], report);
    config.vm = sizes.into_iter().map(|fields| vm::vm(fields, &mut positions, report)).collect();
    if let Some(fields) = fields.take("skein").and_then(|item| item.fields(report)) {
        config.skein = skein::skein(fields, report);
    }
    fields.keep_all(kept::TOP, &mut config.kept, report);
    fields.finish(report);
    (config, positions)
}

/// The size of a mount may be a number. The normal form has a string.
fn size_as_text(mount: &mut serde_json::Value) {
    if let Some(size) = mount.get_mut("initial_size").filter(|size| size.is_number()) {
        let float = size.as_f64().filter(|_| size.is_f64());
        *size = float.map_or_else(|| size.to_string(), go_float).into();
    }
}
