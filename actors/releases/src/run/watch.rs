//! Follows one Machine until it is healthy.

use std::time::Duration;

use skein_api_types::releases::Condition;
use skein_model::machine::{DIRECTORY_KEY, MachineJson};
use skein_model::{MachineId, NodeName};
use tokio::time::{Instant, sleep};

use super::context::{LAST_LINES, Run, retry};
use crate::error::RolloutError;
use crate::fleet::{Fleet, Order};
use crate::health::{self, Demands, Unhealthy, Verdict, Watch};
use crate::machine::{ObservedMachine, Role};

/// The smoke check of the first Machine of a group.
const SMOKE_TIME: Duration = Duration::from_secs(3);
/// The first pause between two looks at a Machine. Each further one is twice as long.
const FIRST_PAUSE: Duration = Duration::from_millis(25);
const LONGEST_PAUSE: Duration = Duration::from_millis(200);
/// After this time, a line tells what a Machine waits for.
const QUIET_TIME: Duration = Duration::from_secs(10);
/// The lines of output that are shown of a Machine that is slow to start, or that does not listen.
const RECENT_LINES: usize = 10;
const PULL_INTERVAL: Duration = Duration::from_secs(1);
/// The beginning of the lines that tell how far a node is with getting an image.
pub const PULL_NOTE: &str = "the node of Machine";

impl<F: Fleet> Run<F> {
    /// Judges a Machine that was just started, and remembers the result.
    pub(crate) async fn verify(&self, id: MachineId, node: &NodeName) -> Result<(), RolloutError> {
        let config = self.machine(id, node).await?.config;
        let group = config.process_group();
        let is_managed = Role::of(&config) != Role::Unmanaged;
        let is_first = !is_managed || self.memory(|memory| !memory.proven.contains(&group));
        let was_failing =
            self.target.process_before(id).is_some_and(|process| process.condition == Condition::Failing);
        let grace = health::grace_time(&config);
        let demands = Demands {
            within: match self.target.options.wait_timeout {
                _ if was_failing => grace,
                Some(stated) => stated.0,
                None => grace.max(health::DEFAULT_WAIT),
            },
            key: if was_failing { "a check's `grace_period`" } else { "`wait_timeout` in [deploy]" },
            smoke_time: if is_first { SMOKE_TIME } else { Duration::ZERO },
            // A renamed group takes the place of one that has listened.
            must_listen: self
                .target
                .listening
                .iter()
                .any(|other| *other == group || is_managed && !self.target.groups.contains_key(other)),
        };
        match self.showing_pull(id, node, self.watch(id, node, demands)).await {
            Ok((_, Verdict::Stopped)) => _ = self.memory(|memory| memory.untried.insert(id)),
            Ok((machine, _)) => {
                let seen = ObservedMachine::of(&machine, self.fleet.now_ms());
                if let Some(seen) = &seen
                    && is_first
                    && is_managed
                    && self.target.restart.is_none()
                {
                    self.machine_checks(&seen.actual, &machine.private_ip).await?;
                }
                self.memory(|memory| {
                    memory.proven.extend(is_managed.then_some(group));
                    memory.healthy.extend(seen.map(|seen| (id, seen)));
                });
            }
            Err(error @ RolloutError::Unhealthy { .. }) if was_failing => {
                self.note(format!("warning: as before this release, {error}"))
            }
            Err(error) => {
                self.report_last_output(id, node).await;
                return Err(error);
            }
        }
        self.memory(|memory| memory.done.insert(id));
        Ok(())
    }

    /// Waits for the verdict on a Machine that was just started. A failure is an error.
    pub async fn watch(
        &self,
        id: MachineId,
        node: &NodeName,
        demands: Demands,
    ) -> Result<(MachineJson, Verdict), RolloutError> {
        let began = Instant::now();
        let mut watch = Watch::new(demands);
        let mut pause = FIRST_PAUSE;
        let mut is_quiet = true;
        loop {
            let machine = self.machine(id, node).await?;
            let region = machine.region;
            let is_routed = retry(|| self.fleet.is_routed(&machine)).await?;
            let verdict = watch.observe(&machine, is_routed, began.elapsed());
            match &verdict {
                Verdict::Healthy | Verdict::Stopped => return Ok((machine, verdict)),
                Verdict::Done => {
                    self.note(format!("Machine {id} ran, and its process exited with code 0"));
                    return Ok((machine, verdict));
                }
                Verdict::Deaf(reason) => {
                    let step =
                        format!("warning: Machine {id} in {region} runs and can't be reached: {reason}");
                    self.note_with_output(step, self.output(id, node, 0, RECENT_LINES).await);
                    return Ok((machine, verdict));
                }
                Verdict::Failed(reason) => {
                    let hint = self.hint(&machine, reason).await?;
                    return Err(RolloutError::Unhealthy { id, region, reason: reason.clone(), hint });
                }
                Verdict::Asleep => self.order(id, node, Order::Start).await?,
                Verdict::Pending(reason) => {
                    if began.elapsed() > QUIET_TIME && std::mem::take(&mut is_quiet) {
                        let step = format!(
                            "waiting up to {} s for Machine {id}: {reason}",
                            demands.within.as_secs()
                        );
                        self.note_with_output(step, self.output(id, node, 0, RECENT_LINES).await);
                    }
                }
            }
            sleep(pause).await;
            pause = (pause * 2).min(LONGEST_PAUSE);
        }
    }

    async fn report_last_output(&self, id: MachineId, node: &NodeName) {
        let output = self.output(id, node, 0, LAST_LINES).await;
        if !output.is_empty() {
            self.note_with_output(format!("the last output of Machine {id}:"), output);
        }
    }

    async fn hint(&self, machine: &MachineJson, reason: &Unhealthy) -> Result<&'static str, RolloutError> {
        let is_in_place =
            machine.config.metadata.contains_key(DIRECTORY_KEY) && machine.config.pinned_image().is_none();
        // The output of a check that was answered has the request, and then a status.
        let is_status = |output: &str| {
            output
                .split_once(": ")
                .and_then(|(_, answer)| answer.get(..3))
                .is_some_and(|code| code.parse::<u16>().is_ok())
        };
        let is_silent = matches!(reason, Unhealthy::Late { .. })
            && !machine.checks.iter().any(|check| is_status(&check.output));
        Ok(if is_silent && self.fleet.is_portable().await? {
            "; does the app listen on $PORT?"
        } else if machine.cordoned && is_in_place {
            "\nit ran beside the old version in the same directory; if the app can't do that, deploy with --copy or --strategy immediate"
        } else {
            ""
        })
    }

    /// Fails if a Machine that was healthy has crashed since.
    pub(super) async fn check_for_crashes(&self) -> Result<(), RolloutError> {
        let healthy = self.memory(|memory| memory.healthy.clone());
        if healthy.is_empty() {
            return Ok(());
        }
        for machine in retry(|| self.fleet.machines()).await? {
            let Some(ObservedMachine { actual, process, .. }) = healthy.get(&machine.id) else { continue };
            if let Some(crash) =
                health::exits(&machine).into_iter().find(|exit| exit.code != 0 && exit.at_ms > process.run)
            {
                self.report_last_output(machine.id, &actual.node).await;
                let reason = Unhealthy::Ended(crash.reason);
                return Err(RolloutError::Unhealthy {
                    id: machine.id,
                    region: machine.region,
                    reason,
                    hint: "",
                });
            }
        }
        Ok(())
    }

    /// Awaits `work`, and meanwhile reports how far the Machine's node is with getting the image.
    pub(super) async fn showing_pull<T>(
        &self,
        id: MachineId,
        node: &NodeName,
        work: impl Future<Output = T>,
    ) -> T {
        let show = async {
            let mut reported = None;
            loop {
                sleep(PULL_INTERVAL).await;
                // If the node fails, `work` reports it.
                let Some(pull) = self.fleet.machine(id, node).await.ok().and_then(|machine| machine.pull)
                else {
                    continue;
                };
                // Each line is a write to the cluster store.
                let quarter = Some((pull.step.clone(), pull.done_bytes * 4 / pull.total_bytes.max(1)));
                if std::mem::replace(&mut reported, quarter.clone()) != quarter {
                    self.note(format!("{PULL_NOTE} {id} is {pull}"));
                }
            }
        };
        tokio::select! {
            biased;
            result = Box::pin(work) => result,
            never = Box::pin(show) => never,
        }
    }
}
