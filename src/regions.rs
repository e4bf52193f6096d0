//! `skein regions`: lists the known regions. It needs no cluster.

use skein_model::region::Regions;

use super::ctx::Ctx;
use super::out::{self, Table};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum PlatformCommand {
    /// Lists the regions
    Regions,
}

pub(crate) fn run(ctx: &Ctx) -> anyhow::Result<()> {
    let regions = Regions::default();
    if ctx.json {
        return out::json(&regions.iter().collect::<Vec<_>>());
    }
    let mut table = Table::new(&["CODE", "NAME", "GATEWAY"]);
    for region in regions.iter() {
        let gateway = if region.gateway { "yes" } else { "" };
        table.row([region.code.as_str(), &region.name, gateway]);
    }
    table.print()
}
