//! `skein machines egress-ip`: static egress addresses that only one Machine uses.

use anyhow::Context as _;
use clap::{Args, Subcommand};
use skein_api_client::Client;
use skein_api_types::egress::{AllocateEgress, EgressJson};
use skein_model::{AppName, MachineId};

use super::list::{app_of, no_machine};
use crate::app_arg::{AppArg, OptionalApp};
use crate::ctx::Ctx;
use crate::egress;
use crate::out::{self, Confirmed};

/// The subcommands of `skein machines egress-ip`.
#[derive(Debug, Subcommand)]
pub(crate) enum EgressIpCommand {
    /// Allocates a pair of addresses that only this Machine uses, instead of its app's addresses
    Allocate {
        #[command(flatten)]
        machine: MachineArg,
        #[command(flatten)]
        confirmed: Confirmed,
    },
    /// Lists the pairs of single Machines
    List {
        #[command(flatten)]
        app: AppArg,
        /// Only the pair of this Machine
        #[arg(value_name = "ID")]
        machine: Option<MachineId>,
    },
    /// Releases the pair of a Machine
    Release {
        #[command(flatten)]
        machine: MachineArg,
        #[command(flatten)]
        confirmed: Confirmed,
    },
    /// Lets all Machines of the app in the region use the pair of this Machine
    Promote(MachineArg),
}

/// The Machine that a command applies to.
#[derive(Debug, Args)]
pub(crate) struct MachineArg {
    /// The Machine's id
    #[arg(value_name = "ID")]
    id: String,
    #[command(flatten)]
    app: OptionalApp,
}

pub(super) async fn run(command: EgressIpCommand, client: &Client, ctx: &Ctx) -> anyhow::Result<()> {
    match command {
        EgressIpCommand::Allocate { machine, confirmed } => {
            let (app, id) = machine.find(client).await?;
            let consequence = format!(
                "New connections of {id} will leave from new addresses, and open ones that leave from static addresses end."
            );
            if !confirmed.confirm(&consequence)? {
                return Ok(());
            }
            egress::allocate(client, ctx, &app, AllocateEgress { region: None, machine: Some(id) }).await
        }
        EgressIpCommand::List { app, machine } => {
            let app = match machine {
                Some(id) => app_of(client, &id.to_string(), app.given()?.as_ref()).await?,
                None => app.name()?,
            };
            let mut pairs = client.egress_ips(&app).await?;
            pairs.retain(|pair| pair.machine.is_some() && (machine.is_none() || pair.machine == machine));
            if ctx.json { out::json(&pairs) } else { egress::table(&pairs).print() }
        }
        EgressIpCommand::Release { machine, confirmed } => {
            let (app, pair) = machine.pair(client).await?;
            if !confirmed.confirm(&format!("{} may go to another app then.", pair.v4))? {
                return Ok(());
            }
            egress::release(client, &app, &[pair.v4.into()]).await
        }
        EgressIpCommand::Promote(machine) => {
            let (app, pair) = machine.pair(client).await?;
            egress::promote(client, &app, &pair).await
        }
    }
}

impl MachineArg {
    async fn find(&self, client: &Client) -> anyhow::Result<(AppName, MachineId)> {
        let id = self.id.parse().with_context(|| no_machine(&self.id))?;
        Ok((app_of(client, &self.id, self.app.name()?.as_ref()).await?, id))
    }

    /// The pair that only this Machine uses.
    async fn pair(&self, client: &Client) -> anyhow::Result<(AppName, EgressJson)> {
        let (app, id) = self.find(client).await?;
        let pair = client.egress_ips(&app).await?.into_iter().find(|pair| pair.machine == Some(id));
        let pair = pair.with_context(|| {
            format!("{id} has no egress addresses of its own; `skein machines egress-ip list -a {app}` shows those that have")
        })?;
        Ok((app, pair))
    }
}
