//! An operator moves volumes between two servers, loses one and restores its database. Meanwhile clients act, jobs end
//! and nodes fail. Only the [`Ledger`](super::ledger::Ledger) judges.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use skein_api_types::releases::{Change, Deployment, Options};
use skein_model::facts::{Command, ReleaseStatus, Replacement};
use skein_model::{MachineId, VolumeId};
use skein_releases::fleet::Host as _;
use skein_releases::record::{AppReport, Request, next_number};
use tokio::time::sleep;

use super::clients;
use super::cluster::Cluster;
use super::expected::DATABASE;
use super::ledger::{check_moment, check_rest, label};
use super::user::{WAIT_TIMEOUT, group};
use super::world::{APP, REGIONS, SharedWorld};

const STEPS: usize = 10;
const HOME: &str = REGIONS[0];

/// The database's Machine, and what its program knows itself by.
struct Database {
    node: usize,
    volume: VolumeId,
    name: String,
    host_name: MachineId,
}

pub(super) async fn run(cluster: &mut Cluster) -> anyhow::Result<()> {
    let deployment = Deployment {
        groups: [group(DATABASE, "value")].into(),
        regions: vec![HOME.to_owned()],
        options: Options { wait_timeout: Some(WAIT_TIMEOUT), ..Options::default() },
        ..Deployment::default()
    };
    release(cluster, Change::Deploy(Box::new(deployment))).await?;
    cluster.world.get().ledger.should_run.insert(DATABASE.to_owned(), true);
    for node in [0, 1, 1] {
        add_volume(cluster, node, "spare")?;
    }

    let first = database(&cluster.world)?;
    for _ in 0..STEPS {
        if cluster.world.below(8) == 0 {
            lose_and_restore(cluster).await?;
        } else {
            move_any(cluster).await?;
        }
        cluster.settle().await;

        check_moment(&cluster.world.get())?;
        check_rest(&cluster.world.get())?;
        let Database { name, host_name, .. } = database(&cluster.world)?;
        ensure!(name == first.name && host_name == first.host_name, "the database is {name} at {host_name}");
    }
    Ok(())
}

fn database(world: &SharedWorld) -> anyhow::Result<Database> {
    let world = world.get();
    for (node, own) in world.nodes.iter().enumerate() {
        if let Some(machine) = own.machines.values().find(|machine| label(&machine.json) == DATABASE) {
            return Ok(Database {
                node,
                volume: machine.json.config.mounts[0].volume.parse()?,
                name: machine.json.name.clone(),
                host_name: world.facts.first_id_of_machine(machine.json.id),
            });
        }
    }
    anyhow::bail!("the database has no Machine")
}

fn add_volume(cluster: &Cluster, node: usize, name: &str) -> anyhow::Result<VolumeId> {
    let id = VolumeId::generate(0, &mut cluster.world.get().entropy);
    let command = cluster.any_host().new_volume(&id, node, name);
    cluster.world.get().apply(command)?;
    Ok(id)
}

async fn move_any(cluster: &mut Cluster) -> anyhow::Result<()> {
    let mut names = Vec::new();
    {
        let world = cluster.world.get();
        let servers = world.nodes.iter().filter(|node| node.region == HOME && !node.is_removed);
        names.extend(servers.map(|node| node.name.clone()));
    }
    let from = names.swap_remove(cluster.world.below(names.len()));
    let to = names.pop().context("the region has one server")?;
    release(cluster, Change::Move { from, to, machine: None }).await.map(drop)
}

/// The backup has all writes.
async fn lose_and_restore(cluster: &mut Cluster) -> anyhow::Result<()> {
    let lost = database(&cluster.world)?;
    let node = cluster.world.get().nodes.len();
    cluster.add(HOME)?;
    {
        let world = &mut *cluster.world.get();
        let number = world.nodes[lost.node].number;
        for volume in
            world.facts.volumes_of(APP).filter(|volume| volume.node == number && volume.id != lost.volume)
        {
            world.ledger.excuse(&volume.id);
        }
    }
    cluster.remove(lost.node)?;

    add_volume(cluster, node, "spare")?;
    let volume = add_volume(cluster, node, "data")?;
    {
        let mut world = cluster.world.get();
        let writes = world.ledger.of(&lost.volume);
        world.ledger.files.insert(volume.to_string(), writes);
        let replacement =
            Replacement { volume: volume.clone(), original: lost.volume, metadata: BTreeMap::new() };
        world.apply(Command::RecordReplacement { replacement })?;
    }

    loop {
        cluster.world.get().ledger.should_run.insert(DATABASE.to_owned(), true);
        if release(cluster, Change::Attach { volumes: vec![volume.clone()], group: None }).await? {
            return Ok(());
        }
        cluster.settle().await;
    }
}

/// Returns whether the release is complete.
async fn release(cluster: &mut Cluster, change: Change) -> anyhow::Result<bool> {
    let host = cluster.any_host();
    let world = host.world.clone();
    let facts = host.current_facts();
    let number = next_number(&facts, APP);
    let has_clients = number > 1;
    world.get().note(format!("v{number} at node {}: {}", host.index + 1, serde_json::to_string(&change)?));

    let releasing = async {
        let survey = AppReport::of(&host).await?;
        // Clients can come between the survey and the record.
        host.catch_up().await?;
        let Ok((command, target)) = survey.begin(&facts, APP, host.number(), Request::of_cluster(change))
        else {
            return Ok(false);
        };
        world.get().apply(command)?;
        let status = cluster.follow(number, has_clients, false).await?;
        let kind = match target.moved {
            Some(moved) if moved.machine.is_some() => "move",
            Some(_) => "move of free volumes",
            None if has_clients => "restore",
            None => "deploy",
        };
        cluster.happenings.push(format!("{kind}: {status:?}"));
        anyhow::Ok(status == ReleaseStatus::Complete)
    };
    let watching = async {
        loop {
            sleep(Duration::from_millis(50)).await;
            check_moment(&world.get())?;
        }
    };
    tokio::select! {
        biased;
        result = releasing => result,
        result = watching => result,
        never = clients::run(&world), if has_clients => never,
    }
}
