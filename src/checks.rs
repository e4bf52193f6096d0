//! `skein checks`: lists the results of health checks.

use clap::Subcommand;
use serde::Serialize;
use skein_model::machine::MachineJson;
use skein_model::{AppName, MachineId, NodeName, RegionCode};

use super::ctx::Ctx;
use super::machines;
use super::out::{self, Table};
use super::printable::single_line;
use crate::app_arg::OptionalApp;

/// The greatest length of a check's output in a table. JSON has the complete output.
const MAX_OUTPUT_CHARS: usize = 80;

/// The subcommands of `skein checks`.
#[derive(Debug, Subcommand)]
pub(crate) enum ChecksCommand {
    /// Lists the health checks of Machines on all nodes
    #[command(visible_alias = "ls")]
    List {
        #[command(flatten)]
        app: OptionalApp,
    },
}

#[derive(Debug, Serialize)]
struct CheckRow<'a> {
    app: &'a AppName,
    machine: MachineId,
    region: RegionCode,
    node: Option<&'a NodeName>,
    name: &'a str,
    status: &'a str,
    output: &'a str,
    updated_at: &'a str,
}

pub(crate) async fn run(command: ChecksCommand, ctx: &Ctx) -> anyhow::Result<()> {
    let ChecksCommand::List { app } = command;
    let all = machines::list_with_apps(&ctx.client()?, app.name()?).await?;
    let checks: Vec<CheckRow<'_>> = all.iter().flat_map(|(app, machine)| check_rows(app, machine)).collect();
    for (_, machine) in all.iter().filter(|(_, machine)| machine.host_status != "ok") {
        out::note(&format!(
            "the node of Machine {} does not answer, so its checks are not known",
            machine.id
        ));
    }
    if ctx.json {
        return out::json(&checks);
    }
    table(&checks).print()?;
    machines::print_errors(&all)
}

fn check_rows<'a>(app: &'a AppName, machine: &'a MachineJson) -> impl Iterator<Item = CheckRow<'a>> {
    machine.checks.iter().map(move |check| CheckRow {
        app,
        machine: machine.id,
        region: machine.region,
        node: machine.node.as_ref(),
        name: &check.name,
        status: &check.status,
        output: &check.output,
        updated_at: &check.updated_at,
    })
}

fn table(checks: &[CheckRow<'_>]) -> Table {
    let mut table = Table::new(&["MACHINE", "APP", "REGION", "NAME", "STATUS", "LAST UPDATED", "OUTPUT"]);
    for check in checks {
        table.row([
            check.machine.to_string(),
            check.app.to_string(),
            check.region.to_string(),
            check.name.to_owned(),
            check.status.to_owned(),
            check.updated_at.to_owned(),
            shorten(check.output),
        ]);
    }
    table
}

/// The beginning of a check's output as a single line.
fn shorten(output: &str) -> String {
    let line = single_line(output.trim());
    match line.char_indices().nth(MAX_OUTPUT_CHARS) {
        Some((end, _)) => format!("{}…", &line[..end]),
        None => line,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_output_is_one_short_line() {
        assert_eq!(shorten("200 OK: fine\n"), "200 OK: fine");
        assert_eq!(shorten("a\x1b[31m\r\nb"), "a b");
        assert_eq!(shorten(&"é".repeat(MAX_OUTPUT_CHARS)), "é".repeat(MAX_OUTPUT_CHARS));
        assert_eq!(shorten(&"é".repeat(MAX_OUTPUT_CHARS + 1)), format!("{}…", "é".repeat(MAX_OUTPUT_CHARS)));
    }
}
