//! An operator adds, fills, removes and replaces servers, while a user changes an app with a database and never passes
//! `--yes`. After each step the cluster comes to rest, and what it has is compared with what it had before.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use skein_api_types::releases::{Change, Deployment, Options, ReleaseCommand, Strategy};
use skein_model::facts::ReleaseStatus;
use skein_model::room::{DiskRoom, Room};
use skein_model::{MachineId, Random as _, VolumeId};
use skein_releases::RELEASE_GROUP;
use skein_releases::fleet::Host as _;
use skein_releases::record::{AppReport, Request, next_number};
use tokio::time::sleep;

use super::census::{Census, Counts, Place};
use super::cluster::Cluster;
use super::expected::DATABASE;
use super::process::BAD;
use super::user::{WAIT_TIMEOUT, group, name};
use super::world::{APP, REGIONS, ROOMY};

const STEPS: usize = 16;
/// How often the cluster gets more time, which it needs after a replacement has met a fault.
const EXTENSIONS: usize = 5;
const LONG_ABSENCE: Duration = Duration::from_secs(60);
const WEB: &str = "web";
const HOME: &str = REGIONS[0];

/// What a step may change, beside the loss of what was on removed nodes.
#[derive(Default)]
struct Allowed {
    /// The numbers of Machines after the step become the expected ones.
    any_counts: bool,
    new_configs: bool,
    fewer_machines: bool,
    fewer_volumes: bool,
    /// Only while no volume is lost.
    further_volumes: bool,
    named_volume: Option<VolumeId>,
    any_node: bool,
    /// The log of a deploy, which has to tell of Machines that share a server.
    deploy_log: Option<Vec<String>>,
}

struct Operator<'a> {
    cluster: &'a mut Cluster,
    before: Census,
    /// By the commands that were acknowledged.
    counts: Counts,
    replaced: BTreeSet<String>,
}

pub(super) async fn run(cluster: &mut Cluster) -> anyhow::Result<()> {
    cluster.removes_nodes = true;
    let mut operator =
        Operator { cluster, before: Census::default(), counts: Counts::new(), replaced: BTreeSet::new() };
    for turn in 0..STEPS {
        let allowed = operator.step(turn).await?;
        operator.check(allowed).await?;
    }
    Ok(())
}

impl Operator<'_> {
    fn below(&self, bound: usize) -> usize {
        self.cluster.world.below(bound)
    }

    fn happens(&mut self, what: &str, node: usize) {
        self.cluster.world.get().note(format!("{what}: node {}", node + 1));
        self.cluster.happenings.push(what.to_owned());
    }

    /// A Machine of the group, with its node.
    fn any_machine(&self, group: &str) -> Option<(MachineId, usize)> {
        let all: Vec<_> =
            self.before.present.iter().filter(|(_, machine)| machine.place.group == group).collect();
        all.get(self.below(all.len().max(1))).map(|(id, machine)| (**id, machine.node))
    }

    async fn step(&mut self, turn: usize) -> anyhow::Result<Allowed> {
        let members = self.cluster.world.get().members();
        let node = members[self.below(members.len())];
        let region = self.cluster.world.get().nodes[node].region.clone();
        match if turn == 0 { 0 } else { self.below(21) } {
            0..=2 => return self.deploy(turn).await,
            3..=6 => return self.scale(region).await,
            7 | 8 => return self.roll_back().await,
            9 => return self.exchange().await,
            10 | 11 => return self.restore(node).await,
            12 | 13 => return self.change_by_hand(),
            14 => return self.replace_server(node, &region).await,
            15 | 16 => {
                let index = self.cluster.world.get().nodes.len();
                self.happens("add", index);
                self.cluster.add(REGIONS[self.below(REGIONS.len())])?;
            }
            17 => {
                self.happens("fill or empty", node);
                let full = [Room { disk: DiskRoom::Full, ..ROOMY }, Room { available_mb: 0, ..ROOMY }]
                    [self.below(2)];
                let room = &mut self.cluster.world.get().nodes[node].room;
                *room = if *room == ROOMY { full } else { ROOMY };
            }
            18 => {
                self.cluster.fail(node);
                sleep(LONG_ABSENCE).await;
            }
            _ => {
                self.happens("remove", node);
                self.cluster.remove(node)?;
            }
        }
        Ok(Allowed::default())
    }

    /// Returns the log of the release if it is complete.
    async fn release(
        &mut self,
        kind: &str,
        change: Change,
        must_serve: bool,
    ) -> anyhow::Result<Option<Vec<String>>> {
        let host = self.cluster.any_host();
        let facts = host.current_facts();
        let number = next_number(&facts, APP);
        host.world.get().note(format!(
            "v{number} at node {}: {}",
            host.index + 1,
            serde_json::to_string(&change)?
        ));
        match AppReport::of(&host).await?.begin(&facts, APP, host.number(), Request::of_cluster(change)) {
            Ok((command, _)) => host.world.get().apply(command)?,
            Err(error) => {
                host.world.get().note(error);
                self.cluster.happenings.push(format!("{kind}: refused"));
                return Ok(None);
            }
        }
        let status = self.cluster.follow(number, number > 1, must_serve).await?;
        self.cluster.happenings.push(format!("{kind}: {status:?}"));
        ensure!(status != ReleaseStatus::Failed, "v{number} is not undone");
        let log = host.world.get().facts.app_release(APP, number).context("the release is gone")?.log.clone();
        let commands = log.iter().filter(|line| line.starts_with("the release command runs in"));
        ensure!(BTreeSet::from_iter(commands).len() <= 1, "v{number} has run two release commands");
        Ok((status == ReleaseStatus::Complete).then_some(log))
    }

    async fn deploy(&mut self, turn: usize) -> anyhow::Result<Allowed> {
        let code = if turn > 0 && self.below(2) == 0 { BAD.to_owned() } else { format!("value-{turn}") };
        let (_, command) = group(RELEASE_GROUP, "migration");
        let command = ReleaseCommand {
            line: "migrate".to_owned(),
            config: command.config,
            region: None,
            timeout: None,
        };
        let deployment = Deployment {
            groups: [WEB, DATABASE].map(|name| group(name, &code)).into(),
            regions: vec![HOME.to_owned(); 1 + self.below(2)],
            is_default_region: true,
            options: Options {
                strategy: [Strategy::Rolling, Strategy::Immediate][self.below(2)],
                wait_timeout: Some(WAIT_TIMEOUT),
                release_command: (self.below(2) == 0).then_some(command),
                ..Options::default()
            },
            ..Deployment::default()
        };
        let Some(log) = self.release("deploy", Change::Deploy(Box::new(deployment)), false).await? else {
            return Ok(Allowed::default());
        };
        let has_no_database = self.any_machine(DATABASE).is_none();
        Ok(Allowed {
            any_counts: has_no_database || self.any_machine(WEB).is_none(),
            further_volumes: has_no_database,
            new_configs: true,
            deploy_log: Some(log),
            ..Allowed::default()
        })
    }

    async fn scale(&mut self, region: String) -> anyhow::Result<Allowed> {
        let group = [WEB, WEB, DATABASE][self.below(3)];
        let count = self.below(4);
        let change = Change::Count {
            counts: [(name(group), count as u32)].into(),
            regions: vec![region.clone()],
            max_per_region: None,
            may_replace_volumes: false,
        };
        if self.release("scale", change, false).await?.is_none() {
            return Ok(Allowed::default());
        }
        let before = self.counts.insert(Place { group: group.to_owned(), region }, count).unwrap_or(0);
        let is_database = group == DATABASE;
        Ok(Allowed {
            fewer_machines: count < before,
            fewer_volumes: is_database && count < before,
            further_volumes: is_database,
            ..Allowed::default()
        })
    }

    async fn roll_back(&mut self) -> anyhow::Result<Allowed> {
        let next = next_number(&self.cluster.world.get().facts, APP);
        let to = Some(self.below(next as usize) as u32).filter(|to| *to > 0);
        if self
            .release("rollback", Change::Rollback { to, strategy: None, may_replace_volumes: false }, false)
            .await?
            .is_none()
        {
            return Ok(Allowed::default());
        }
        ensure!(
            self.cluster.is_disturbed || self.cluster.world.get().machines().next().is_some(),
            "a rollback has ended the app"
        );
        Ok(Allowed {
            any_counts: true,
            new_configs: true,
            fewer_machines: true,
            further_volumes: true,
            ..Allowed::default()
        })
    }

    fn restored_volume(&self, node: usize) -> anyhow::Result<VolumeId> {
        let id = VolumeId::generate(0, &mut self.cluster.world.get().entropy);
        let command = self.cluster.any_host().new_volume(&id, node, "data");
        self.cluster.world.get().apply(command)?;
        Ok(id)
    }

    async fn exchange(&mut self) -> anyhow::Result<Allowed> {
        let Some((machine, node)) = self.any_machine(DATABASE) else { return Ok(Allowed::default()) };
        let volume = self.restored_volume(node)?;
        if self
            .release("exchange", Change::Exchange { machine, volumes: vec![volume.clone()] }, false)
            .await?
            .is_none()
        {
            return Ok(Allowed::default());
        }
        self.replaced.insert(self.before.present[&machine].config.mounts[0].volume.clone());
        Ok(Allowed { named_volume: Some(volume), ..Allowed::default() })
    }

    async fn restore(&mut self, node: usize) -> anyhow::Result<Allowed> {
        let region = self.cluster.world.get().nodes[node].region.clone();
        if !self.before.missing.iter().any(|old| old.group.as_str() == DATABASE && old.region == region) {
            return Ok(Allowed::default());
        }
        let volume = self.restored_volume(node)?;
        if self
            .release("restore", Change::Attach { volumes: vec![volume.clone()], group: None }, false)
            .await?
            .is_none()
        {
            return Ok(Allowed::default());
        }
        Ok(Allowed {
            named_volume: Some(volume),
            any_counts: self.any_machine(WEB).is_none(),
            ..Allowed::default()
        })
    }

    /// Destroys, clones or updates a Machine, as the API does.
    fn change_by_hand(&mut self) -> anyhow::Result<Allowed> {
        let group = [WEB, WEB, DATABASE][self.below(3)];
        let Some((id, node)) = self.any_machine(group) else { return Ok(Allowed::default()) };
        let verb = ["destroy", "update", "clone"][self.below(if group == WEB { 3 } else { 2 })];
        self.happens(verb, node);
        let count = self.counts.entry(self.before.present[&id].place.clone()).or_default();
        let world = &mut *self.cluster.world.get();
        let machines = &mut world.nodes[node].machines;
        let mut machine = machines.remove(&id).context("the Machine is gone")?;
        if verb == "destroy" {
            *count -= 1;
        } else {
            if verb == "clone" {
                *count += 1;
                machines.insert(id, machine.clone());
                machine.json.id = MachineId::from_bits(world.entropy.next_u64());
            }
            machine.json.config.env.insert("BY_HAND".to_owned(), verb.to_owned());
            machines.insert(machine.json.id, machine);
        }
        world.nodes[node].changes.send_replace(());
        Ok(Allowed {
            new_configs: true,
            fewer_machines: true,
            fewer_volumes: true,
            any_node: true,
            ..Allowed::default()
        })
    }

    async fn replace_server(&mut self, node: usize, region: &str) -> anyhow::Result<Allowed> {
        self.happens("replace", node);
        self.cluster.add(region)?;
        self.check(Allowed::default()).await?;
        let leaving = Some(self.cluster.world.get().nodes[node].name.clone());
        let must_serve = self.any_machine(WEB).is_some();
        self.release("evacuate", Change::Replace { leaving }, must_serve).await?;
        self.cluster.remove(node)?;
        Ok(Allowed { fewer_machines: !self.cluster.world.get().nodes[node].is_removed, ..Allowed::default() })
    }

    async fn check(&mut self, allowed: Allowed) -> anyhow::Result<()> {
        for _ in 0..=EXTENSIONS {
            self.cluster.settle().await;
            if Census::at_rest(&self.cluster.world.get()).is_ok() {
                break;
            }
        }
        let is_disturbed = std::mem::take(&mut self.cluster.is_disturbed);
        let world = self.cluster.world.get();
        ensure!(world.violation.is_none(), "{:?}", world.violation);
        let after = Census::at_rest(&world)?;
        if allowed.any_counts {
            self.counts = after.counts();
        }
        self.counts.retain(|_, count| *count > 0);
        ensure!(
            after.counts() == self.counts,
            "the app has {:?} instead of {:?}",
            after.counts(),
            self.counts
        );
        for (id, old) in self.before.present.iter().filter(|(_, old)| !world.nodes[old.node].is_removed) {
            match after.present.get(id) {
                Some(new) => ensure!(
                    allowed.new_configs || new.config.env == old.config.env,
                    "Machine {id} has {:?}",
                    new.config.env
                ),
                None => ensure!(allowed.fewer_machines, "Machine {id} is gone"),
            }
        }
        self.check_volumes(&after, &allowed)?;
        if !is_disturbed && !allowed.any_node {
            after.check_spread(&self.before, &world)?;
            if let Some(log) = allowed.deploy_log {
                let is_told = log.iter().any(|line| line.contains("share the server"));
                ensure!(is_told == after.shares_a_server(), "the deploy is wrong about shared servers");
            }
        }
        self.before = after;
        Ok(())
    }

    fn check_volumes(&self, after: &Census, allowed: &Allowed) -> anyhow::Result<()> {
        let mounted = after.mounted();
        ensure!(mounted.is_disjoint(&self.replaced), "the app runs on a volume that was replaced");
        let known = &mounted | &after.lost();
        let mut added = &mounted - &self.before.mounted();
        if let Some(volume) = &allowed.named_volume {
            ensure!(known.contains(volume.as_str()), "{volume} is not in use");
            added.remove(volume.as_str());
        }
        ensure!(
            added.is_empty() || (allowed.further_volumes && self.before.lost().is_empty()),
            "the app runs on {added:?} unasked"
        );
        let dropped = &(&self.before.mounted() - &known) - &self.replaced;
        ensure!(
            dropped.is_empty() || allowed.fewer_volumes,
            "{dropped:?} is neither attached nor shown as lost"
        );
        Ok(())
    }
}
