//! Runs the driver of releases and the controller of Machines on simulated nodes, with a virtual clock.
//!
//! A user deploys, sets secrets, scales, rolls back, moves volumes and cancels, while nodes are cut off, crash and reboot.
//! Once all are back, the app must be exactly what the user was told. While no node fails, it must keep serving.

mod expected;
mod host;
mod process;
mod user;
mod world;

use std::time::Duration;

use anyhow::{bail, ensure};
use skein_api_types::releases::{Change, Strategy};
use skein_model::facts::{Command, ReleaseStatus};
use skein_releases::fleet::Host as _;
use skein_releases::record::{AppReport, next_number};
use skein_releases::{controller, driver};
use tokio::task::JoinSet;
use tokio::time::sleep;

use self::expected::Expected;
use self::host::SimHost;
use self::world::{APP, REGIONS, SharedWorld};

const COMMANDS: usize = 12;
const TICK: Duration = Duration::from_millis(200);
/// A release that takes longer is stuck.
const MAX_TICKS: usize = 3_000;
const SETTLE_TIME: Duration = Duration::from_secs(20);

pub struct Outcome {
    pub verdict: anyhow::Result<()>,
    pub log: Vec<String>,
    /// The result of each command, and the kind of each fault.
    pub happenings: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// The node goes on with what it knows.
    Cut,
    /// Its Machines go on.
    Crash,
    Reboot,
}

struct Simulation {
    world: SharedWorld,
    /// The driver and the controller of each node.
    tasks: Vec<JoinSet<()>>,
    /// For each node, with the ticks that are left.
    faults: Vec<Option<(Fault, usize)>>,
    /// Whether a node has failed since the app was last checked.
    is_disturbed: bool,
    expected: Expected,
    happenings: Vec<String>,
}

/// A seed always gives the same outcome.
pub fn run(seed: u64) -> Outcome {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.expect("invariant: a runtime without I/O starts").block_on(async {
        let mut simulation = Simulation {
            world: SharedWorld::new(seed),
            tasks: REGIONS.map(|_| JoinSet::new()).into(),
            faults: vec![None; REGIONS.len()],
            is_disturbed: false,
            expected: Expected::default(),
            happenings: Vec::new(),
        };
        let verdict = simulation.run().await;
        let log = std::mem::take(&mut simulation.world.get().log);
        Outcome { verdict, log, happenings: simulation.happenings }
    })
}

impl Simulation {
    async fn run(&mut self) -> anyhow::Result<()> {
        (0..REGIONS.len()).for_each(|node| self.start(node));
        for turn in 0..COMMANDS {
            self.command(turn).await?;
            if turn + 1 == COMMANDS || self.world.below(3) == 0 {
                (0..REGIONS.len()).for_each(|node| self.heal(node));
                sleep(SETTLE_TIME).await;
                self.expected.check(&self.world.get())?;
                self.is_disturbed = false;
            }
        }
        Ok(())
    }

    fn host(&self, index: usize) -> SimHost {
        SimHost { world: self.world.clone(), index, release: 0 }
    }

    fn start(&mut self, node: usize) {
        let host = self.host(node);
        self.tasks[node].spawn(driver::run(host.clone()));
        self.tasks[node].spawn(controller::run(host));
    }

    async fn command(&mut self, turn: usize) -> anyhow::Result<()> {
        let (kind, request) = user::command(&self.world, &self.expected, turn);
        let change = request.change.clone();
        let live: Vec<_> = (0..REGIONS.len()).filter(|node| self.faults[*node].is_none()).collect();
        let host = self.host(live[self.world.below(live.len())]);
        let facts = host.current_facts();
        let number = next_number(&facts, APP);
        let begun = AppReport::of(&host).await?.begin(&facts, APP, host.number(), request);
        self.world.get().nodes.iter_mut().for_each(|node| node.is_draining = false);
        // This user does not accept a rollback that leaves Machines out.
        let Some((command, target)) = begun
            .ok()
            .filter(|(_, target)| target.notes.iter().all(|note| !note.contains("does not return")))
        else {
            self.happenings.push(format!("{kind}: refused"));
            return Ok(());
        };
        self.world.get().note(format!(
            "v{number} at node {}: {}",
            host.index + 1,
            serde_json::to_string(&change)?
        ));
        self.world.get().apply(command)?;
        // A failed deploy is undone at the pace of the release before it.
        let was_immediate = facts
            .current_release(APP)
            .map(skein_releases::history::Entry::of)
            .transpose()?
            .is_none_or(|entry| entry.target.options.strategy == Strategy::Immediate);
        let must_serve = !was_immediate
            && target.options.strategy != Strategy::Immediate
            && !matches!(change, Change::Move { .. });
        let status = self.follow(number, turn > 0, must_serve).await?;
        self.happenings.push(format!("{kind}: {status:?}"));
        self.world.get().note(format!("v{number} is {status:?}"));
        ensure!(status != ReleaseStatus::Failed, "v{number} is not undone");
        if status == ReleaseStatus::Complete {
            self.expected.acknowledge(&change, number, &target, &self.world.get())?;
        }
        Ok(())
    }

    async fn follow(
        &mut self,
        number: u32,
        has_faults: bool,
        must_serve: bool,
    ) -> anyhow::Result<ReleaseStatus> {
        for _ in 0..MAX_TICKS {
            sleep(TICK).await;
            if has_faults {
                self.disturb(number);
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

    fn disturb(&mut self, number: u32) {
        for node in 0..REGIONS.len() {
            match &mut self.faults[node] {
                Some((_, 0)) => self.heal(node),
                Some((_, ticks)) => *ticks -= 1,
                None => {}
            }
        }
        let node = self.world.below(REGIONS.len());
        match self.world.below(400) {
            0 if self.world.get().apply(Command::CancelRollout { app: APP, number }).is_ok() => {
                self.happenings.push("cancel".to_owned())
            }
            1..=9 if self.faults[node].is_none() && self.faults.iter().flatten().count() < 2 => {
                self.fail(node)
            }
            10..=60 => self.world.get().gossip(),
            _ => {}
        }
    }

    fn fail(&mut self, node: usize) {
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

#[cfg(test)]
mod tests {
    use super::run;

    #[test]
    fn app_ends_as_acknowledged_whichever_nodes_fail() {
        let mut happenings = Vec::new();
        for seed in 1..=30 {
            let outcome = run(seed);
            assert!(
                outcome.verdict.is_ok(),
                "{}\nseed {seed}: {:?}",
                outcome.log.join("\n"),
                outcome.verdict
            );
            happenings.extend(outcome.happenings);
        }
        for kind in ["deploy", "secrets", "scale", "rollback", "move"] {
            assert!(happenings.contains(&format!("{kind}: Complete")), "no {kind} was complete");
        }
    }

    #[test]
    fn seed_repeats_its_run() {
        assert_eq!(run(1).log, run(1).log);
    }
}
