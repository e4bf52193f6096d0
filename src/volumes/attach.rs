//! `skein volumes attach`: puts volumes to use that no Machine has, such as restored ones.

use anyhow::Context as _;
use clap::Args;
use skein_api_client::Client;
use skein_api_types::machines::UpdateMachine;
use skein_api_types::releases::Change;
use skein_model::machine::MachineJson;
use skein_model::{AppName, MachineId, ProcessGroup, VolumeId};
use skein_releases::Role;

use crate::app_arg::AppArg;
use crate::start::wait_until_started;
use crate::{out, releases};

#[derive(Debug, Args)]
pub(crate) struct AttachArgs {
    /// The ids of the volumes, all for one Machine
    #[arg(required = true, value_name = "ID")]
    ids: Vec<VolumeId>,
    #[command(flatten)]
    app: AppArg,
    /// Restarts this Machine with the volumes in place of those with the same names [default: a new Machine]
    #[arg(long, value_name = "ID")]
    machine: Option<MachineId>,
    /// The group of the new Machine, if several groups mount such volumes
    #[arg(short = 'g', long, value_name = "GROUP", conflicts_with = "machine")]
    process_group: Option<ProcessGroup>,
}

pub(super) async fn run(args: AttachArgs, client: &Client) -> anyhow::Result<()> {
    let app = args.app.name()?;
    if let Some(machine) = args.machine {
        return exchange(client, &app, machine, &args.ids).await;
    }
    releases::release(client, &app, &Change::Attach { volumes: args.ids, group: args.process_group })
        .await
        .map(drop)
}

async fn exchange(
    client: &Client,
    app: &AppName,
    machine: MachineId,
    ids: &[VolumeId],
) -> anyhow::Result<()> {
    releases::wait_for_other(client, app).await?;
    let MachineJson { mut config, instance_id, .. } = client.machine(app, &machine).await?;
    let volumes = client.volumes(app).await?;
    let name_of =
        |id: &str| volumes.iter().find(|volume| volume.id.as_str() == id).map(|volume| &volume.name);
    let mut former = Vec::new();
    for id in ids {
        let name = name_of(id.as_str()).with_context(|| format!("{app} has no volume {id}"))?;
        let mount = config.mounts.iter_mut().find(|mount| name_of(&mount.volume) == Some(name));
        let mount =
            mount.with_context(|| format!("Machine {machine} mounts no volume with the name {name}"))?;
        former.push(std::mem::replace(&mut mount.volume, id.to_string()));
    }
    let former = former.join(" ");
    let way_back = format!(
        "{former} keeps its files, and returns with `skein volumes attach {former} -a {app} --machine {machine}`"
    );
    let has_release =
        || async { anyhow::Ok(client.releases(app).await?.iter().any(|release| release.is_current)) };
    if Role::of(&config) == Role::Member && client.status().await?.remembers_machines && has_release().await?
    {
        releases::release(client, app, &Change::Exchange { machine, volumes: ids.to_vec() }).await?;
        out::note(&way_back);
    } else {
        let request = UpdateMachine {
            config: Some(config),
            current_version: Some(instance_id.to_string()),
            ..UpdateMachine::default()
        };
        let updated = client.update_machine(app, &machine, &request, false).await?;
        out::note(&way_back);
        wait_until_started(client, app, &updated, true).await?;
    }
    Ok(client.barrier_for(app).await?)
}
