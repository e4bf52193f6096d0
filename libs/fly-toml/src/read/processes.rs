//! `[processes]` and `[env]`: the processes of an app and their environment.

use std::collections::BTreeMap;

use crate::platform::Setting;
use crate::report::Report;
use crate::tree::{Value, short};
use crate::value::Item;
use crate::words::{shell_syntax, split_words};

/// Returns the command line if it can be split into words, and reports an error otherwise. Warns about a line that
/// is written for a shell.
pub(super) fn command_line(item: &Item<'_>, line: String, report: &mut Report<'_>) -> Option<String> {
    if let Err(error) = split_words(&line) {
        report.error(item.span(), &item.path, error.to_string());
        return None;
    }
    if let Some(syntax) = shell_syntax(&line) {
        let message =
            format!("no shell reads this line, so `{syntax}` is passed on as text; write `sh -c '…'`");
        report.warn(item.span(), &item.path, message);
    }
    Some(line)
}

/// Reads `[env]`: a table, or a list of tables, where a later table overrides the values of earlier
/// ones.
pub(super) fn env(item: &Item<'_>, report: &mut Report<'_>) -> BTreeMap<String, String> {
    let mut env = BTreeMap::new();
    for fields in item.tables(report) {
        for (name, span, value) in fields.all() {
            if name.is_empty() || name.contains(['=', '\0']) {
                let message = format!("{:?} cannot be the name of an environment variable", short(&name));
                report.error(span, &value.path, message);
            } else if let Some(text) = value.scalar("a string", report) {
                if text.contains('\0') {
                    report.error(value.span(), &value.path, "a value cannot contain a zero byte".into());
                }
                env.insert(name, text);
            }
        }
    }
    env
}

/// Reads `[processes]`: a table of command lines, or the old form, a list of tables with `name` and
/// `command`.
pub(super) fn processes(item: &Item<'_>, report: &mut Report<'_>) -> BTreeMap<String, String> {
    if let Value::List(_) = &item.node.value {
        return listed_processes(item, report);
    }
    let mut groups = BTreeMap::new();
    for (name, span, item) in item.fields(report).map(|fields| fields.all()).unwrap_or_default() {
        let line = item.string("a command", report).and_then(|line| command_line(&item, line, report));
        if report.check_setting(Setting::ProcessGroup(&name), span, &item.path) {
            groups.extend(line.map(|line| (name, line)));
        }
    }
    groups
}

/// Reads the old form of `[processes]`. As in flyctl, empty tables are ignored.
fn listed_processes(item: &Item<'_>, report: &mut Report<'_>) -> BTreeMap<String, String> {
    let mut groups = BTreeMap::new();
    for mut fields in item.tables(report).into_iter().filter(|fields| !fields.is_empty()) {
        let line = fields.take("command").map_or_else(
            || Some(String::new()),
            |item| command_line(&item, item.scalar("a command", report)?, report),
        );
        let Some(item) = fields.take("name") else {
            let message = "each table in the list `processes` needs a `name`".into();
            report.error(fields.span.clone(), &fields.path, message);
            continue;
        };
        let group = item
            .scalar("a process group", report)
            .filter(|name| report.check_setting(Setting::ProcessGroup(name), item.span(), &item.path));
        if let Some((group, line)) = group.zip(line)
            && groups.insert(group.clone(), line).is_some()
        {
            let message =
                format!("the process group {group:?} is defined twice; the last definition is used");
            report.warn(item.span(), &item.path, message);
        }
        fields.finish(report);
    }
    groups
}
