//! `skein scale`: changes the numbers and the sizes of an app's Machines, each by a release.

use std::collections::BTreeMap;

use anyhow::{Context as _, bail};
use clap::{Args, Subcommand};
use fly_toml::Preset;
use serde::Serialize;
use skein_api_client::Client;
use skein_api_types::releases::Change;
use skein_model::machine::Guest;
use skein_model::{AppName, ProcessGroup};
use skein_releases::{Role, is_deployed};

use crate::app_arg::{AppArg, memory, size};
use crate::ctx::Ctx;
use crate::out::{self, Table};
use crate::{machines, releases};

/// The subcommands of `skein scale`.
#[derive(Debug, Subcommand)]
pub(crate) enum ScaleCommand {
    /// Sets the number of Machines. Of those with volumes the newest go first, and their volumes stay
    Count {
        /// A number, or GROUP=NUMBER
        #[arg(required = true, value_name = "COUNT", value_parser = count)]
        counts: Vec<(Option<ProcessGroup>, u32)>,
        /// The regions over which the number is spread [default: those that have Machines]
        #[arg(short, long, value_delimiter = ',')]
        region: Vec<String>,
        /// The most Machines of a group in one region
        #[arg(long, value_name = "COUNT")]
        max_per_region: Option<u32>,
        #[command(flatten)]
        of: GroupArgs,
        /// Lets an empty or an older volume replace one that was lost with a node
        #[arg(short, long, alias = "auto-confirm")]
        yes: bool,
    },
    /// Shows the numbers and the sizes of Machines
    Show {
        #[command(flatten)]
        app: AppArg,
    },
    /// Sets the memory of Machines, until a deploy with another size in [[vm]]
    Memory {
        /// Megabytes, or a size such as 1gb
        #[arg(value_parser = memory)]
        size: u32,
        #[command(flatten)]
        of: GroupArgs,
    },
    /// Sets the size of Machines, until a deploy with another size in [[vm]]
    Vm {
        /// A size such as shared-cpu-2x
        #[arg(value_parser = size)]
        size: Preset,
        /// The memory, instead of that of the size
        #[arg(long, alias = "memory", value_parser = memory)]
        vm_memory: Option<u32>,
        #[command(flatten)]
        of: GroupArgs,
    },
}

#[derive(Debug, Args)]
pub(crate) struct GroupArgs {
    #[command(flatten)]
    app: AppArg,
    /// Only this process group
    #[arg(short = 'g', long, value_name = "GROUP")]
    process_group: Option<ProcessGroup>,
}

fn count(text: &str) -> Result<(Option<ProcessGroup>, u32), String> {
    let (group, number) = text.split_once('=').map_or((None, text), |(group, number)| (Some(group), number));
    let group = group.map(str::parse).transpose().map_err(|error| format!("{error}"))?;
    Ok((group, number.parse().map_err(|_| "write a number, or GROUP=NUMBER")?))
}

pub(crate) async fn run(command: ScaleCommand, ctx: &Ctx) -> anyhow::Result<()> {
    let client = ctx.client()?;
    let (app, change) = match command {
        ScaleCommand::Show { app } => return show(&client, &app.name()?, ctx).await,
        ScaleCommand::Memory { size, of } => (
            of.app.name()?,
            Change::Size {
                group: of.process_group,
                guest: Guest { memory_mb: Some(size), ..Guest::default() },
            },
        ),
        ScaleCommand::Vm { size, vm_memory, of } => {
            let cpu_kind = Some(size.cpu_kind.to_owned());
            let memory_mb = vm_memory.or(Some(size.memory_mb));
            let guest = Guest { cpu_kind, cpus: Some(size.cpus), memory_mb, ..Guest::default() };
            (of.app.name()?, Change::Size { group: of.process_group, guest })
        }
        ScaleCommand::Count { counts: given, region: regions, max_per_region, of, yes } => {
            let app = of.app.name()?;
            let mut counts = BTreeMap::new();
            let groups = releases::current_target(&client, &app).await?.groups;
            // As on the platform, a plain number is for the group `app`, or else for the first one.
            let usual = groups.keys().find(|group| group.as_str() == "app").or(groups.keys().next());
            for (group, count) in given {
                let group = group
                    .or(of.process_group.clone())
                    .or(usual.cloned())
                    .context("the app has no process group")?;
                if counts.insert(group.clone(), count).is_some() {
                    bail!("group {group} has two numbers");
                }
            }
            for (group, _) in counts.iter().filter(|(_, count)| **count == 0) {
                out::note(&format!(
                    "warning: with 0 Machines, group {group} serves nothing there until `skein scale count 1` or a deploy; its volumes stay"
                ));
            }
            (app, Change::Count { counts, regions, max_per_region, may_replace_volumes: yes })
        }
    };
    releases::release(&client, &app, &change).await?;
    show(&client, &app, ctx).await
}

#[derive(Debug, Default, Serialize)]
struct GroupScale {
    count: u32,
    regions: BTreeMap<String, u32>,
    guest: Guest,
}

async fn show(client: &Client, app: &AppName, ctx: &Ctx) -> anyhow::Result<()> {
    let groups = releases::current_target(client, app).await?.groups.into_iter();
    let mut groups: BTreeMap<_, _> = groups
        .map(|(name, group)| {
            (name, GroupScale { guest: group.config.guest.unwrap_or_default(), ..GroupScale::default() })
        })
        .collect();
    for machine in machines::list(client, app).await? {
        if let Some(group) = groups.get_mut(&machine.config.process_group())
            && is_deployed(&machine)
            && Role::of(&machine.config) == Role::Member
        {
            group.count += 1;
            *group.regions.entry(machine.region.to_string()).or_default() += 1;
        }
    }
    if ctx.json {
        return out::json(&groups);
    }
    let mut table = Table::new(&["NAME", "COUNT", "KIND", "CPUS", "MEMORY", "REGIONS"]);
    for (name, GroupScale { count, regions, guest }) in groups {
        let regions: Vec<_> = regions.iter().map(|(region, count)| format!("{region}({count})")).collect();
        let sizes = [
            guest.cpu_kind,
            guest.cpus.map(|cpus| cpus.to_string()),
            guest.memory_mb.map(|size| format!("{size} MB")),
        ];
        table.row(
            [name.to_string(), count.to_string()]
                .into_iter()
                .chain(sizes.map(Option::unwrap_or_default))
                .chain([regions.join(",")]),
        );
    }
    table.print()
}
