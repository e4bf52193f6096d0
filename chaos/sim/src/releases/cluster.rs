//! The drivers and controllers of the simulated nodes, and the faults that hit them during a release.

use std::time::Duration;

use anyhow::{bail, ensure};
use skein_model::facts::{Command, Refusal, ReleaseStatus};
use skein_releases::{controller, driver};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::host::SimHost;
use super::world::{APP, REGIONS, SharedWorld};

const TICK: Duration = Duration::from_millis(200);
/// A release that takes longer is stuck.
const MAX_TICKS: usize = 3_000;
const SETTLE_TIME: Duration = Duration::from_secs(20);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// The node goes on with what it knows.
    Cut,
    /// Its Machines go on.
    Crash,
    Reboot,
}

pub(super) struct Cluster {
    pub(super) world: SharedWorld,
    /// The driver and the controller of each node.
    tasks: Vec<JoinSet<()>>,
    /// For each node, with the ticks that are left.
    faults: Vec<Option<(Fault, usize)>>,
    /// Whether a node has failed since the app was last checked.
    pub(super) is_disturbed: bool,
    /// Whether a node that has failed may be removed in the middle of a release.
    pub(super) removes_nodes: bool,
    pub(super) happenings: Vec<String>,
}

impl Cluster {
    pub(super) fn new(seed: u64) -> Self {
        let mut cluster = Self {
            world: SharedWorld::new(seed),
            tasks: REGIONS.map(|_| JoinSet::new()).into(),
            faults: vec![None; REGIONS.len()],
            is_disturbed: false,
            removes_nodes: false,
            happenings: Vec::new(),
        };
        (0..REGIONS.len()).for_each(|node| cluster.start(node));
        cluster
    }

    /// A node that has not failed.
    pub(super) fn any_host(&self) -> SimHost {
        let mut live = self.world.get().members();
        live.retain(|node| self.faults[*node].is_none());
        self.host(live[self.world.below(live.len())])
    }

    /// Ends all faults, and gives the nodes time to catch up.
    pub(super) async fn settle(&mut self) {
        (0..self.faults.len()).for_each(|node| self.heal(node));
        sleep(SETTLE_TIME).await;
    }

    pub(super) fn add(&mut self, region: &str) -> Result<(), Refusal> {
        let node = self.world.get().add_node(region)?;
        self.tasks.push(JoinSet::new());
        self.faults.push(None);
        self.start(node);
        Ok(())
    }

    /// Does nothing if only two nodes are left.
    pub(super) fn remove(&mut self, node: usize) -> Result<(), Refusal> {
        let members = self.world.get().members();
        if members.len() <= 2 || !members.contains(&node) {
            return Ok(());
        }
        self.tasks[node] = JoinSet::new();
        self.faults[node] = None;
        self.world.get().remove_node(node)
    }

    fn host(&self, index: usize) -> SimHost {
        SimHost { world: self.world.clone(), index, release: 0 }
    }

    fn start(&mut self, node: usize) {
        let host = self.host(node);
        self.tasks[node].spawn(driver::run(host.clone()));
        self.tasks[node].spawn(controller::run(host));
    }

    pub(super) async fn follow(
        &mut self,
        number: u32,
        has_faults: bool,
        must_serve: bool,
    ) -> anyhow::Result<ReleaseStatus> {
        for _ in 0..MAX_TICKS {
            sleep(TICK).await;
            if has_faults {
                self.disturb(number)?;
            }
            let world = self.world.get();
            let serves = world.machines().any(|machine| {
                machine.is_healthy() && !machine.json.cordoned && !machine.json.config.services.is_empty()
            });
            ensure!(serves || self.is_disturbed || !must_serve, "nothing serves during v{number}");
            if let Some(release) =
                world.facts.app_release(APP, number).filter(|release| release.status.has_ended())
            {
                return Ok(release.status);
            }
        }
        bail!("v{number} does not end")
    }

    fn disturb(&mut self, number: u32) -> Result<(), Refusal> {
        for node in 0..self.faults.len() {
            match &mut self.faults[node] {
                Some((_, 0)) => self.heal(node),
                Some((_, ticks)) => *ticks -= 1,
                None => {}
            }
        }
        let members = self.world.get().members();
        let node = members[self.world.below(members.len())];
        match self.world.below(400) {
            0 if self.world.get().apply(Command::CancelRollout { app: APP, number }).is_ok() => {
                self.happenings.push("cancel".to_owned())
            }
            1..=9 if self.faults[node].is_none() && self.faults.iter().flatten().count() < 2 => {
                self.fail(node)
            }
            10..=60 => self.world.get().gossip(),
            61..=70 if self.removes_nodes && self.faults[node].is_some() => self.remove(node)?,
            _ => {}
        }
        Ok(())
    }

    pub(super) fn fail(&mut self, node: usize) {
        let fault = [Fault::Cut, Fault::Crash, Fault::Reboot][self.world.below(3)];
        self.faults[node] = Some((fault, self.world.below([15, 60, 300][self.world.below(3)])));
        self.is_disturbed = true;
        self.happenings.push(format!("fault: {fault:?}"));
        if fault != Fault::Cut {
            self.tasks[node] = JoinSet::new();
        }
        let mut world = self.world.get();
        world.nodes[node].away_ms = Some(world.now_ms());
        world.note(format!("{fault:?} of node {}", node + 1));
    }

    fn heal(&mut self, node: usize) {
        let Some((fault, _)) = self.faults[node].take() else { return };
        if fault == Fault::Reboot {
            self.world.get().boot(node);
        }
        if fault != Fault::Cut {
            self.start(node);
        }
        let mut world = self.world.get();
        world.nodes[node].away_ms = None;
        world.replicate();
        world.note(format!("node {} is back", node + 1));
    }
}
