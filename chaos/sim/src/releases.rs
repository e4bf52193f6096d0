//! Runs the driver of releases and the controller of Machines on simulated nodes, with a virtual clock.
//!
//! A user deploys, sets secrets, scales, rolls back, moves volumes and cancels, while nodes are cut off, crash and reboot.
//! Once all are back, the app must be exactly what the user was told. While no node fails, it must keep serving.
//!
//! A second run of each seed adds, fills, removes and replaces servers: see `servers.rs`. In a third, clients act
//! during moves and restores: see `moves.rs`.

mod census;
mod clients;
mod cluster;
mod expected;
mod host;
mod ledger;
mod moves;
mod process;
mod servers;
mod user;
mod world;

use anyhow::ensure;
use skein_api_types::releases::{Change, Strategy};
use skein_model::facts::ReleaseStatus;
use skein_releases::fleet::Host as _;
use skein_releases::record::{AppReport, next_number};

use self::cluster::Cluster;
use self::expected::Expected;
use self::world::APP;

const COMMANDS: usize = 12;

pub struct Outcome {
    pub verdict: anyhow::Result<()>,
    pub log: Vec<String>,
    /// The result of each command, and the kind of each fault.
    pub happenings: Vec<String>,
}

/// A seed always gives the same outcome.
pub fn run(seed: u64) -> Outcome {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.expect("invariant: a runtime without I/O starts").block_on(async {
        let mut commands = Commands { cluster: Cluster::new(seed), expected: Expected::default() };
        let mut verdict = commands.run().await;
        let mut cluster = commands.cluster;
        let mut happenings = std::mem::take(&mut cluster.happenings);
        let mut log = std::mem::take(&mut cluster.world.get().log);
        if verdict.is_ok() {
            cluster = Cluster::new(seed);
            verdict = servers::run(&mut cluster).await;
            happenings.extend(cluster.happenings.iter().map(|what| format!("servers: {what}")));
            log.append(&mut cluster.world.get().log);
        }
        if verdict.is_ok() {
            cluster = Cluster::new(seed);
            verdict = moves::run(&mut cluster).await;
            happenings.extend(cluster.happenings.iter().map(|what| format!("moves: {what}")));
            log.append(&mut cluster.world.get().log);
        }
        Outcome { verdict, log, happenings }
    })
}

struct Commands {
    cluster: Cluster,
    expected: Expected,
}

impl Commands {
    async fn run(&mut self) -> anyhow::Result<()> {
        for turn in 0..COMMANDS {
            self.command(turn).await?;
            if turn + 1 == COMMANDS || self.cluster.world.below(3) == 0 {
                self.cluster.settle().await;
                self.expected.check(&self.cluster.world.get())?;
                self.cluster.is_disturbed = false;
            }
        }
        Ok(())
    }

    async fn command(&mut self, turn: usize) -> anyhow::Result<()> {
        let (kind, request) = user::command(&self.cluster.world, &self.expected, turn);
        let change = request.change.clone();
        let host = self.cluster.any_host();
        let facts = host.current_facts();
        let number = next_number(&facts, APP);
        let begun = AppReport::of(&host).await?.begin(&facts, APP, host.number(), request);
        // This user does not accept a rollback that leaves Machines out.
        let Some((command, target)) = begun
            .ok()
            .filter(|(_, target)| target.notes.iter().all(|note| !note.contains("does not return")))
        else {
            self.cluster.happenings.push(format!("{kind}: refused"));
            return Ok(());
        };
        self.cluster.world.get().note(format!(
            "v{number} at node {}: {}",
            host.index + 1,
            serde_json::to_string(&change)?
        ));
        self.cluster.world.get().apply(command)?;
        // A failed deploy is undone at the pace of the release before it.
        let was_immediate = facts
            .current_release(APP)
            .map(skein_releases::history::Entry::of)
            .transpose()?
            .is_none_or(|entry| entry.target.options.strategy == Strategy::Immediate);
        let must_serve = !was_immediate
            && target.options.strategy != Strategy::Immediate
            && !matches!(change, Change::Move { .. });
        let status = self.cluster.follow(number, turn > 0, must_serve).await?;
        self.cluster.happenings.push(format!("{kind}: {status:?}"));
        self.cluster.world.get().note(format!("v{number} is {status:?}"));
        ensure!(status != ReleaseStatus::Failed, "v{number} is not undone");
        if status == ReleaseStatus::Complete {
            self.expected.acknowledge(&change, number, &target, &self.cluster.world.get())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::run;

    #[test]
    fn app_ends_as_acknowledged_whichever_nodes_fail() {
        let mut happenings = Vec::new();
        // Only one seed in ten restores a volume.
        for seed in 1..=25 {
            let outcome = run(seed);
            assert!(
                outcome.verdict.is_ok(),
                "{}\nseed {seed}: {:?}",
                outcome.log.join("\n"),
                outcome.verdict
            );
            happenings.extend(outcome.happenings);
        }
        for kind in [
            "deploy",
            "secrets",
            "scale",
            "rollback",
            "move",
            "servers: evacuate",
            "servers: restore",
            "servers: exchange",
            "moves: move",
            "moves: move of free volumes",
            "moves: restore",
        ] {
            assert!(happenings.contains(&format!("{kind}: Complete")), "no {kind} was complete");
        }
    }

    #[test]
    fn seed_repeats_its_run() {
        assert_eq!(run(1).log, run(1).log);
    }
}
