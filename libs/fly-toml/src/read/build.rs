//! `[build]`, `[deploy]` and `[experimental]`: what Machines run, and how they are replaced.

use std::collections::BTreeMap;
use std::time::Duration;

use super::processes::command_line;
use crate::duration::GoDuration;
use crate::kept::{self, Shape};
use crate::model::{AppConfig, Build, Deploy, Experimental};
use crate::platform::Setting;
use crate::report::Report;
use crate::tree::Value;
use crate::value::{Fields, Item, NumberUnit};

/// The longest `kill_timeout`.
const MAX_KILL_TIMEOUT: GoDuration = GoDuration(Duration::from_secs(300));

pub(super) fn build(mut fields: Fields<'_>, report: &mut Report<'_>) -> Build {
    let mut build = Build::default();
    if let Some(item) = fields.take("image") {
        build.image = item.string("an image's name", report);
        if let Some(image) = &build.image {
            report.check_setting(Setting::Image(image), item.span(), &item.path);
        }
    }
    fields.keep_all(kept::BUILD, &mut build.kept, report);
    fields.keep(&["build-target", "build_target"], Shape::Text, &mut build.kept, report);
    fields.finish(report);
    build
}

pub(super) fn deploy(mut fields: Fields<'_>, report: &mut Report<'_>) -> Deploy {
    let strategy = fields.take_filled("strategy");
    let max_unavailable = fields.take("max_unavailable");
    let wait_timeout = fields.take("wait_timeout");
    for (key, item) in
        [("strategy", &strategy), ("max_unavailable", &max_unavailable), ("wait_timeout", &wait_timeout)]
    {
        if let Some(item) = item {
            report.check_setting(Setting::Replacement(key), item.span(), &item.path);
        }
    }
    let timeout = fields.take("release_command_timeout");
    let mut deploy = Deploy {
        strategy: strategy
            .and_then(|item| item.one_of(&["rolling", "immediate", "canary", "bluegreen"], report)),
        max_unavailable: max_unavailable.and_then(|item| item.number(report)),
        wait_timeout: wait_timeout.and_then(|item| item.duration(NumberUnit::Nanoseconds, report)),
        release_command: None,
        release_command_timeout: timeout.and_then(|item| item.duration(NumberUnit::Nanoseconds, report)),
        kept: BTreeMap::new(),
    };
    if let Some(item) = fields.take("release_command") {
        deploy.release_command =
            item.string("a command", report).and_then(|line| command_line(&item, line, report));
    }
    fields.keep_all(kept::DEPLOY, &mut deploy.kept, report);
    fields.finish(report);
    deploy
}

/// Reads `[experimental]`. The section also holds keys that have moved: `kill_timeout` to the top of the file, and
/// `metrics_port` and `metrics_path` to `[metrics]`. They count only if the new key, or the section `[metrics]`, is
/// absent.
pub(super) fn experimental(mut fields: Fields<'_>, config: &mut AppConfig, report: &mut Report<'_>) {
    let mut words = |name| {
        let item: Option<Item<'_>> = fields.take(name);
        item.map(|item| command(&item, report)).unwrap_or_default()
    };
    let cmd = words("cmd");
    let entrypoint = words("entrypoint");
    let exec = words("exec");
    if let Some(item) = fields.take("kill_timeout") {
        let timeout = kill_timeout(&item, report);
        if config.kill_timeout.is_some() {
            let message = "the `kill_timeout` at the top counts, this has no effect";
            report.warn(item.span(), &item.path, message.into());
        } else {
            config.kill_timeout = timeout;
        }
    }
    let mut metrics = serde_json::Map::new();
    for (name, new_name, shape) in
        [("metrics_port", "port", Shape::Integer(0, 65_535)), ("metrics_path", "path", Shape::Text)]
    {
        if let Some(item) = fields.take(name) {
            report.check_setting(Setting::MovedTo("metrics"), item.span(), &item.path);
            kept::check(&item, shape, report);
            metrics.insert(new_name.into(), item.node.to_json());
        }
    }
    if !metrics.is_empty() {
        config.kept.entry("metrics".into()).or_insert_with(|| serde_json::json!([metrics]));
    }
    let mut kept = BTreeMap::new();
    fields.keep_all(kept::EXPERIMENTAL, &mut kept, report);
    fields.finish(report);
    config.experimental = Experimental { cmd, entrypoint, exec, kept };
}

pub(super) fn kill_timeout(item: &Item<'_>, report: &mut Report<'_>) -> Option<GoDuration> {
    let timeout = item.duration_or_blank(NumberUnit::Seconds, report)?;
    if timeout > MAX_KILL_TIMEOUT {
        let message = format!("{timeout} is above the maximum; {MAX_KILL_TIMEOUT} is used");
        report.warn(item.span(), &item.path, message);
    }
    Some(timeout.min(MAX_KILL_TIMEOUT))
}

/// A command as a list of words. As in flyctl, a string is a single word.
fn command(item: &Item<'_>, report: &mut Report<'_>) -> Vec<String> {
    if let Value::String(word) = &item.node.value {
        return vec![word.clone()];
    }
    item.strings("a command, as a list of strings or one string", report).unwrap_or_default()
}
