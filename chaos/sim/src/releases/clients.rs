//! Clients of the Machines API, and programs that write. They act at any time, also on a node that is cut off.

use std::time::Duration;

use skein_model::machine::{MachineConfig, MachineJson, MachineMount, MachineState};
use skein_model::{MachineId, Random as _};
use skein_releases::fleet::{Launch, Order};
use skein_releases::{Reservation, Role};
use tokio::time::sleep;

use super::host::{configure, obey};
use super::ledger::{LABEL, label};
use super::process::{JOB, Machine};
use super::world::{APP, SharedWorld, World};

/// Runs until it is dropped.
pub(super) async fn run(world: &SharedWorld) -> ! {
    loop {
        sleep(Duration::from_millis(10 + world.below(150) as u64)).await;
        let world = &mut *world.get();
        match world.entropy.below(20) {
            0 => create(world, "server"),
            1 | 2 => create(world, JOB),
            3 => order(world, Order::Start),
            4 => order(world, Order::Stop { drain: None }),
            5 | 6 => order(world, Order::Destroy),
            _ => write(world),
        };
    }
}

fn any<T>(world: &mut World, mut all: Vec<T>) -> Option<T> {
    (!all.is_empty()).then(|| all.swap_remove(world.entropy.below(all.len())))
}

/// A Machine, with its node.
fn any_machine(world: &mut World) -> Option<(usize, Machine)> {
    let nodes = world.nodes.iter().enumerate();
    let all =
        nodes.flat_map(|(index, node)| node.machines.values().map(move |machine| (index, machine.clone())));
    any(world, all.collect())
}

fn write(world: &mut World) -> Option<()> {
    let (_, Machine { json, .. }) = any_machine(world)?;
    let volume = &json.config.mounts.first()?.volume;
    if json.state == MachineState::Started {
        let number = world.now_ms();
        world.ledger.files.entry(volume.clone()).or_default().insert(number);
        world.ledger.acknowledged.insert(number, label(&json));
    }
    Some(())
}

/// Creates a Machine with any volume that its node knows, unless the node refuses that.
fn create(world: &mut World, code: &str) -> Option<()> {
    let node = any(world, world.members())?;
    let facts = world.nodes[node].facts.borrow().1.clone();
    let here = facts.volumes_of(APP).filter(|volume| volume.node == world.nodes[node].number);
    let spare = here.filter(|volume| volume.name.as_str() != "data").map(|volume| volume.id.to_string());
    let volume = any(world, spare.collect())?;

    let id = MachineId::from_bits(world.entropy.next_u64());
    let label = format!("{code}-{}", world.now_ms());
    let config = MachineConfig {
        env: [("CODE".to_owned(), code.to_owned()), (LABEL.to_owned(), label.clone())].into(),
        mounts: vec![MachineMount { volume: volume.clone(), ..MachineMount::default() }],
        ..MachineConfig::default()
    };
    let json = MachineJson {
        node: Some(world.nodes[node].name.clone()),
        created_at: format!("{:012}", world.now_ms()),
        ..skein_testing::machine(id, &world.nodes[node].region, MachineConfig::default())
    };
    configure(world, node, Machine::new(json), Launch::new(config, false)).ok()?;

    world.note(format!("a client creates {label} as {id}, with {volume}"));
    if code == JOB {
        world.ledger.starts_left.insert(label, 1);
    } else {
        world.ledger.should_run.insert(label, true);
    }
    Some(())
}

fn order(world: &mut World, order: Order) -> Option<()> {
    let (node, machine) = any_machine(world)?;
    let id = machine.json.id;
    if order == Order::Destroy && Role::of(&machine.json.config) == Role::Member {
        return None;
    }
    let facts = world.nodes[node].facts.borrow().1.clone();
    Reservation::of(&facts, APP).ok()?.check_machine(id).ok()?;
    obey(world, node, id, order).ok()?;

    let label = label(&machine.json);
    world.note(format!("a client orders {order:?} of {label}, which is {id}"));
    let starts = order == Order::Start;
    match world.ledger.starts_left.get_mut(&label) {
        Some(left) if !(starts && machine.runs()) => *left = starts.into(),
        Some(_) => {}
        None => drop(world.ledger.should_run.insert(label, starts)),
    }
    Some(())
}
