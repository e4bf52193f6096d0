//! Goes through a plan, and makes a new one whenever a node fails on the way.

use std::sync::Arc;
use std::time::Duration;

use skein_api_types::releases::{Assignment, Target, find};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::context::Run;
use crate::error::RolloutError;
use crate::fleet::Fleet;
use crate::inventory::Inventory;
use crate::machine::{ObservedMachine, Role};
use crate::plan::{Plan, Planner, Step};
use crate::target::by_counts;

/// The steps of a stage that are under way at once. Each node has to learn of each step, so with many more the nodes of a
/// large testbed fall behind.
const CONCURRENT_STEPS: usize = 16;
const REPLAN_PAUSE: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Direction {
    Forward,
    Backward,
}

/// One plan, with what it was made of.
struct Pass {
    plan: Plan,
    target: Target,
    inventory: Inventory,
    direction: Direction,
}

impl<F: Fleet> Run<F> {
    /// Does all that can be undone. Succeeds only if Machines have tried the change, and are healthy.
    pub async fn roll_out(&self) -> Result<(), RolloutError> {
        // The Machines that were done when the wait for a node began, and that time.
        let mut waiting = None;
        let mut is_quiet = true;
        loop {
            let pass = self.plan(Direction::Forward).await?;
            let node = match self.perform(&pass).await.and_then(|()| self.check_tried(&pass)) {
                Ok(()) => return self.check_for_crashes().await,
                Err(RolloutError::NodeAway(node)) if pass.inventory.node(&node).is_none() => {
                    return Err(RolloutError::NodeRemoved(node));
                }
                Err(RolloutError::NodeAway(node)) if !self.is_unrecorded => node,
                Err(error) => return Err(error),
            };
            let done = self.memory(|memory| {
                pass.target.wanted().iter().filter(|machine| memory.done.contains(&machine.id)).count()
            });
            waiting.take_if(|(before, _)| *before < done);
            let waited = waiting.get_or_insert((done, Instant::now())).1.elapsed();
            let seconds = self.wait_timeout().as_secs();
            if waited > self.wait_timeout() {
                return Err(RolloutError::NodeStaysAway { node, seconds });
            } else if waited >= REPLAN_PAUSE && std::mem::take(&mut is_quiet) {
                self.note(format!(
                    "waiting up to {seconds} s for {node}, whose Machines have to try the release"
                ));
            }
            sleep(REPLAN_PAUSE).await;
        }
    }

    /// Destroys the Machines that the target has no place for.
    pub async fn finish(&self) -> Result<(), RolloutError> {
        let pass = self.plan(Direction::Forward).await?;
        self.perform_stage(&pass, &pass.plan.removals).await
    }

    /// Restores the Machines from before the release. It stops at a version that no longer starts, which must not
    /// replace the Machines that still serve.
    pub(crate) async fn undo(&self) -> Result<(), RolloutError> {
        self.memory(|memory| {
            memory.proven.extend(self.target.before().iter().map(|machine| machine.group.clone()))
        });
        loop {
            let pass = self.plan(Direction::Backward).await?;
            match self.perform(&pass).await {
                Err(RolloutError::NodeAway(_)) => sleep(REPLAN_PAUSE).await,
                result => return result.and(self.perform_stage(&pass, &pass.plan.removals).await),
            }
        }
    }

    async fn plan(&self, direction: Direction) -> Result<Arc<Pass>, RolloutError> {
        let inventory = self.survey().await?.inventory;
        let mut target = Target::clone(&self.target);
        if target.machines.is_none() {
            let of_version = inventory.members().filter(|seen| seen.actual.version == target.version);
            target.machines = Some(match direction {
                Direction::Forward => by_counts(&target, &inventory, &self.sources, self.fleet.random())?,
                Direction::Backward => of_version.map(|seen| seen.actual.clone()).collect(),
            });
        }
        let planner = Planner { target: &target, inventory: &inventory, sources: &self.sources };
        let plan = if direction == Direction::Forward { planner.forward() } else { planner.backward() };
        Ok(Arc::new(Pass { plan, target, inventory, direction }))
    }

    async fn perform(&self, pass: &Arc<Pass>) -> Result<(), RolloutError> {
        let dead = pass.inventory.nodes.iter().filter(|node| !node.is_alive).map(|node| node.name.clone());
        self.memory(|memory| memory.away = dead.collect());
        for stage in &pass.plan.stages {
            self.perform_stage(pass, stage).await?;
        }
        Ok(())
    }

    /// A change needs one Machine that has tried it, and a new Machine needs one of its own group.
    fn check_tried(&self, pass: &Pass) -> Result<(), RolloutError> {
        let Pass { target, .. } = pass;
        self.memory(|memory| {
            let is_tried = memory.done.len() > memory.untried.len();
            let is_needed = |machine: &&Assignment| match find(target.before(), machine.id) {
                Some(_) => !is_tried && (target.changes(machine) || target.restart.is_some()),
                None => !memory.proven.contains(&machine.group),
            };
            match target
                .wanted()
                .iter()
                .filter(|machine| memory.skipped.contains_key(&machine.id))
                .find(is_needed)
            {
                Some(machine) if !self.is_unrecorded => Err(RolloutError::NodeAway(machine.node.clone())),
                _ if !is_tried && !memory.untried.is_empty() => Err(RolloutError::Untried),
                _ => Ok(()),
            }
        })
    }

    /// Lets all steps that have begun end, so that none changes a Machine after a failure is reported.
    async fn perform_stage(&self, pass: &Arc<Pass>, stage: &[Step]) -> Result<(), RolloutError> {
        let mut waiting = stage.iter();
        let mut running = JoinSet::new();
        let mut result = Ok(());
        loop {
            while result.is_ok() && running.len() < CONCURRENT_STEPS {
                let Some(step) = waiting.next() else { break };
                let drain = self.is_covered(pass, step, stage).then(|| self.drain());
                let work = Box::pin(self.clone().step(Arc::clone(pass), step.clone(), drain));
                let run = self.clone();
                let text = step.to_string();
                running.spawn(async move { run.traced(text, work).await });
            }
            let Some(ended) = running.join_next().await else { break };
            // A verdict on a Machine outranks the failure of a node.
            if let Err(error) = ended.map_err(RolloutError::from).flatten()
                && matches!(result, Ok(()) | Err(RolloutError::NodeAway(_)))
            {
                result = Err(error);
            }
        }
        if !stage.is_empty() {
            self.spread().await;
        }
        result
    }

    /// Whether another Machine of the group serves during a step. Otherwise a longer drain is a longer outage.
    fn is_covered(&self, pass: &Pass, step: &Step, stage: &[Step]) -> bool {
        let Some(own) = step.machine().and_then(|id| pass.inventory.machine(id)) else { return false };
        let covers = |other: &ObservedMachine| {
            other.actual.group == own.actual.group
                && stage.iter().all(|step| step.machine() != Some(other.actual.id))
        };
        pass.inventory.machines.iter().filter(|seen| seen.serves()).any(covers)
            || self.memory(|memory| memory.healthy.values().any(covers))
    }

    async fn step(self, pass: Arc<Pass>, step: Step, drain: Option<Duration>) -> Result<(), RolloutError> {
        let Pass { target, inventory, direction, .. } = &*pass;
        let goal = if *direction == Direction::Forward { target.wanted() } else { target.before() };
        let wanted = |id| find(goal, id).cloned().ok_or(RolloutError::NoConfig(id));
        let seen = |id| inventory.machine(id).ok_or(RolloutError::NoConfig(id));
        match step {
            Step::Verify { id, .. } | Step::Restart { id }
                if self.memory(|memory| memory.done.contains(&id)) =>
            {
                Ok(())
            }
            Step::Create { id, role, is_cordoned, .. } => self.create(wanted(id)?, role, is_cordoned).await,
            Step::Update { id, .. } if self.is_unrecorded => {
                self.update_or_defer(seen(id)?, wanted(id)?).await
            }
            Step::Update { id, .. } => {
                let wanted = wanted(id)?;
                let updating = async {
                    let starts = *direction == Direction::Forward || !target.stopped.contains(&id);
                    self.update(wanted.clone(), starts, drain).await?;
                    if starts {
                        self.verify(id, &wanted.node).await?;
                    }
                    Ok(())
                };
                self.unless_skipped(seen(id)?, Box::pin(updating)).await
            }
            Step::Verify { id, .. } => {
                self.unless_skipped(seen(id)?, self.verify(id, &seen(id)?.actual.node)).await
            }
            Step::Restart { id } => self.unless_skipped(seen(id)?, self.restart(seen(id)?, drain)).await,
            Step::Stop { id } => {
                let Assignment { node, region, .. } = &seen(id)?.actual;
                let stopping = async {
                    self.stop(id, node, drain).await?;
                    self.note(format!("Machine {id} in {region} was asleep, and is stopped now"));
                    Ok(())
                };
                self.unless_skipped(seen(id)?, stopping).await
            }
            Step::Open => self.open().await,
            Step::Remove { id, .. } => {
                let known = inventory.machine(id).map(|seen| (&seen.actual, seen.role));
                let planned = find(target.wanted(), id).map(|machine| (machine, Role::Member));
                let (machine, role) = known.or(planned).ok_or(RolloutError::NoConfig(id))?;
                self.remove_or_leave(machine, role).await;
                Ok(())
            }
            Step::RemoveAll { role } => {
                for seen in self.survey().await?.inventory.machines.iter().filter(|seen| seen.role == role) {
                    self.remove_or_leave(&seen.actual, role).await;
                }
                Ok(())
            }
        }
    }

    /// Skips a Machine whose node was unreachable when the plan was made. The loss of another node calls for a new plan.
    async fn unless_skipped(
        &self,
        seen: &ObservedMachine,
        work: impl Future<Output = Result<(), RolloutError>>,
    ) -> Result<(), RolloutError> {
        match self.unless_away(&seen.actual.node, work).await {
            Err(RolloutError::NodeAway(_)) if !seen.is_reachable || self.is_unrecorded => {
                self.skip(&seen.actual, None)
            }
            Err(error) => return Err(error),
            Ok(()) => _ = self.memory(|memory| memory.skipped.remove(&seen.actual.id)),
        }
        Ok(())
    }

    async fn update_or_defer(&self, seen: &ObservedMachine, wanted: Assignment) -> Result<(), RolloutError> {
        match self.update(wanted, true, None).await {
            Ok(true) => {
                return self.unless_skipped(seen, self.verify(seen.actual.id, &seen.actual.node)).await;
            }
            Ok(false) => self.skip(&seen.actual, None),
            Err(error) if !seen.is_reachable => self.skip(&seen.actual, Some(error)),
            Err(error) => return Err(error),
        }
        Ok(())
    }

    async fn remove_or_leave(&self, machine: &Assignment, role: Role) {
        if let Err(error) = self.remove(machine, role).await {
            self.memory(|memory| memory.skipped.insert(machine.id, !self.is_unrecorded));
            self.note(format!("warning: Machine {} is left over: {error}", machine.id));
        }
    }

    /// Without a `refusal`, the node carries out the step when it is back.
    fn skip(&self, Assignment { id, node, region, .. }: &Assignment, refusal: Option<RolloutError>) {
        let is_known = self.memory(|memory| {
            memory.away.insert(node.clone());
            memory.skipped.insert(*id, refusal.is_none()).is_some()
        });
        if is_known {
            return;
        }
        self.note(match refusal {
            Some(error) => format!("warning: Machine {id} is skipped: {node} is unreachable; deploy again when it is back ({error})"),
            None if self.target.restart.is_some() => {
                format!("warning: Machines that can't be reached are restarted when their nodes are back: {id} ({region})")
            }
            None => format!("warning: Machine {id} is skipped: {node} is unreachable, and continues this deploy when it is back"),
        });
    }
}
