//! The steps of a plan, as calls of the API.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use skein_api_client::{MachineVerb, Wait};
use skein_api_types::machines::{CreateMachine, UNREACHABLE, UpdateMachine};
use skein_api_types::releases::Group;
use skein_model::machine::{FOLDER_KEY, MachineJson, MachineState};
use skein_model::{MachineId, ProcessGroup};
use tokio::task::JoinSet;

use super::context::Run;
use crate::health;
use crate::machine::Role;
use crate::plan::{Stage, Step};

/// The steps of a stage that are under way at once.
const MAX_STEPS: usize = 16;
/// A Machine that takes longer to stop is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

impl Run {
    /// Stops at the first stage that fails. `machines` are those of which the plan was made.
    pub async fn perform(&self, stages: Vec<Stage>, machines: &[MachineJson]) -> anyhow::Result<()> {
        let listening = machines
            .iter()
            .filter(|machine| machine.state == MachineState::Started && machine.error.is_none());
        self.memory(|memory| {
            memory.listening.extend(listening.map(|machine| machine.config.process_group()))
        });
        for stage in stages {
            if stage
                .iter()
                .any(|step| matches!(step, Step::Remove { .. } | Step::RemoveAll { role: Role::Deputy }))
            {
                self.check_for_crashes().await?;
            }
            self.perform_stage(stage, machines).await?;
        }
        // What has been destroyed can't be restored, so the check before that was the last.
        if self.memory(|memory| memory.started.is_empty()) { Ok(()) } else { self.check_for_crashes().await }
    }

    /// Goes on after a failure, because each Machine that is restored helps. Returns the first error.
    pub async fn restore(&self, stages: Vec<Stage>, machines: &[MachineJson]) -> anyhow::Result<()> {
        self.memory(|memory| memory.proven.extend(self.target.groups.keys().cloned()));
        let mut result = Ok(());
        for stage in stages {
            // A version that no longer starts must not replace the Machines that still serve.
            if result.is_ok() || stage.iter().all(|step| matches!(step, Step::Remove { .. })) {
                result = result.and(self.perform_stage(stage, machines).await);
            }
        }
        result
    }

    /// Lets all steps that have begun end, so that none changes a Machine after a failure is reported.
    async fn perform_stage(&self, stage: Stage, machines: &[MachineJson]) -> anyhow::Result<()> {
        let (mut waiting, mut running, mut result) = (stage.into_iter(), JoinSet::new(), Ok(()));
        loop {
            while let Some(step) =
                (result.is_ok() && running.len() < MAX_STEPS).then(|| waiting.next()).flatten()
            {
                let machine = match &step {
                    Step::Update { id, .. } | Step::Verify { id, .. } | Step::Remove { id, .. } => {
                        machines.iter().find(|machine| machine.id == *id)
                    }
                    Step::Create { .. } | Step::Open | Step::RemoveAll { .. } => None,
                };
                let (run, machine) = (self.clone(), machine.cloned());
                running.spawn(async move { run.step(step, machine).await });
            }
            let Some(ended) = running.join_next().await else { break };
            result = result.and(ended.context("a step has panicked").flatten());
        }
        self.spread().await;
        result
    }

    async fn step(&self, step: Step, machine: Option<MachineJson>) -> anyhow::Result<()> {
        let machine = || machine.context("invariant: a plan names known Machines");
        match step {
            Step::Create { group, region, role, is_cordoned } => {
                self.create(&group, region, role, is_cordoned).await
            }
            Step::Update { group, .. } => self.update(machine()?, &group).await,
            Step::Verify { .. } => self.verify(&machine()?).await,
            Step::Open => self.open().await,
            Step::Remove { .. } => {
                self.remove(&machine()?).await;
                Ok(())
            }
            Step::RemoveAll { role } => {
                for machine in self
                    .machines()
                    .await?
                    .iter()
                    .filter(|machine| crate::is_deployed(machine) && Role::of(&machine.config) == role)
                {
                    self.remove(machine).await;
                }
                Ok(())
            }
        }
    }

    fn group(&self, name: &ProcessGroup) -> anyhow::Result<&Group> {
        self.target.groups.get(name).context("invariant: a plan names known groups")
    }

    async fn create(
        &self,
        name: &ProcessGroup,
        region: String,
        role: Role,
        is_cordoned: bool,
    ) -> anyhow::Result<()> {
        let (group, region) = (self.group(name)?, Some(region).filter(|region| !region.is_empty()));
        let mut config = self.stamped(&group.config, role);
        let placing = self
            .memory(|memory| Arc::clone(memory.placing.entry(region.clone()).or_default()))
            .lock_owned()
            .await;
        config.mounts = self.mounts(group, region.as_deref(), None).await?;
        let request = CreateMachine {
            region,
            config: Some(config),
            skip_service_registration: is_cordoned,
            ..CreateMachine::default()
        };
        let created = self.client.create_machine(&self.app, &request).await;
        drop(placing);
        let machine = created.with_context(|| format!("make a {} of group {name}", role.name()))?;
        self.note(format!(
            "{} {} of group {name} was created in {}",
            role.name(),
            machine.id,
            machine.region
        ));
        let shares_folder = is_cordoned
            && group.config.metadata.contains_key(FOLDER_KEY)
            && machine.config.pinned_image().is_none();
        self.verify(&machine).await.map_err(|error| match shares_folder {
            true => anyhow::anyhow!(
                "{error:#}\nit ran beside the old version in the same folder; if the app can't do that, deploy with --copy or \
                 --strategy immediate"
            ),
            false => error,
        })
    }

    async fn update(&self, machine: MachineJson, name: &ProcessGroup) -> anyhow::Result<()> {
        let (group, id) = (self.group(name)?, machine.id);
        let update = async {
            let mut config = self.stamped(&group.config, Role::Member);
            config.mounts = self.mounts(group, None, Some(&machine)).await?;
            let request = UpdateMachine { config: Some(config), ..UpdateMachine::default() };
            let call = || self.client.update_machine(&self.app, &id, &request, self.is_unrecorded);
            if self.is_unrecorded { Ok(call().await?) } else { anyhow::Ok(self.retry(call).await?) }
        };
        let updated = tokio::select! {
            biased;
            () = self.until_dead(machine.node.as_ref()), if !self.is_unrecorded => {
                self.skip(&machine, Ok(()));
                return Ok(());
            }
            updated = self.showing_pull(id, update) => updated,
        };
        match updated {
            Ok(updated) if updated.host_status == UNREACHABLE => self.skip(&machine, Ok(())),
            Ok(updated) => {
                self.note(format!("Machine {id} is updated"));
                self.verify(&updated).await?;
            }
            Err(error) if self.is_unrecorded && machine.host_status == UNREACHABLE => {
                self.skip(&machine, Err(error))
            }
            Err(error) => return Err(error.context(format!("update Machine {id} in {}", machine.region))),
        }
        Ok(())
    }

    async fn verify(&self, machine: &MachineJson) -> anyhow::Result<()> {
        let (id, name) = (machine.id, machine.config.process_group());
        let is_first = self.memory(|memory| !memory.proven.contains(&name));
        let healthy = async {
            if let Err(error) = self.showing_pull(id, self.watch(machine, is_first)).await {
                self.report_log(id).await;
                bail!("Machine {id} in {} {error:#}", machine.region);
            }
            for check in self.group(&name)?.checks.iter().filter(|_| is_first) {
                self.machine_check(check, machine).await?;
            }
            Ok(())
        };
        tokio::select! {
            result = healthy => result?,
            () = self.until_dead(machine.node.as_ref()) => {
                self.skip(machine, Ok(()));
                return Ok(());
            }
        }
        self.memory(|memory| (memory.proven.insert(name), memory.started.insert(id)));
        Ok(())
    }

    /// Fails if a Machine that was healthy has crashed since.
    async fn check_for_crashes(&self) -> anyhow::Result<()> {
        let started = self.memory(|memory| std::mem::take(&mut memory.started));
        for machine in self.machines().await?.iter().filter(|machine| started.contains(&machine.id)) {
            if let Some(reason) = health::crash(machine) {
                self.report_log(machine.id).await;
                bail!("Machine {} in {} does not run: {reason}", machine.id, machine.region);
            }
        }
        Ok(())
    }

    async fn open(&self) -> anyhow::Result<()> {
        let closed = self.seen(&self.machines().await?);
        for machine in closed.iter().filter(|machine| {
            machine.is_new && machine.is_cordoned && machine.is_reachable && machine.role != Role::Canary
        }) {
            let uncordon = || self.client.change_machine(&self.app, &machine.id, MachineVerb::Uncordon);
            self.retry(uncordon).await.with_context(|| format!("uncordon Machine {}", machine.id))?;
        }
        Ok(())
    }

    /// Lets the Machine finish its requests first. The cordon keeps autostart from starting it again.
    async fn remove(&self, machine: &MachineJson) {
        let (client, app, id) = (&self.client, &self.app, machine.id);
        let stop = async {
            client.change_machine(app, &id, MachineVerb::Cordon).await?;
            self.spread().await;
            client.change_machine(app, &id, MachineVerb::Stop).await?;
            let states = &[MachineState::Stopped, MachineState::Failed, MachineState::LaunchFailed];
            client.wait(app, &id, Wait { states, timeout: STOP_TIMEOUT, ..Wait::default() }).await
        };
        tokio::select! {
            biased;
            () = self.until_dead(machine.node.as_ref()) => {}
            // A Machine that can't be stopped is destroyed by force.
            _stopped = stop => {}
        }
        match self.destroy(id).await {
            Ok(()) => self.note(format!(
                "{} {id} in {} is destroyed",
                Role::of(&machine.config).name(),
                machine.region
            )),
            Err(error) if machine.host_status == UNREACHABLE => self.skip(machine, Err(error)),
            Err(error) => self.note(format!("warning: Machine {id} is left over: {error:#}")),
        }
    }

    pub(super) async fn destroy(&self, id: MachineId) -> anyhow::Result<()> {
        match self.retry(|| self.client.destroy_machine(&self.app, &id, true)).await {
            Err(error) if error.status() != Some(404) => Err(error.into()),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// `result` is `Ok` if the node carries out the step when it is back.
    fn skip(&self, machine: &MachineJson, result: anyhow::Result<()>) {
        let (id, node) =
            (machine.id, machine.node.as_ref().map_or_else(|| "its node".to_owned(), ToString::to_string));
        self.memory(|memory| memory.skipped.insert(id, result.is_ok()));
        self.note(match result {
            Ok(()) => format!("warning: Machine {id} is skipped: {node} is unreachable, and continues this deploy when it is back"),
            Err(error) => format!("warning: Machine {id} is skipped: {node} is unreachable; deploy again when it is back ({error})"),
        });
    }
}
