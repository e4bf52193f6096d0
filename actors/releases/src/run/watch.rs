//! Follows one Machine until it is healthy.

use std::time::Duration;

use anyhow::bail;
use skein_api_types::machines::UNREACHABLE;
use skein_model::MachineId;
use skein_model::machine::MachineJson;
use tokio::time::{Instant, sleep};

use super::context::Run;
use crate::health::{self, DEFAULT_WAIT, FAILING_CHECK_WAIT, Health, SMOKE_TIME};

/// The first pause between two looks at a Machine. Each further one is twice as long.
const FIRST_PAUSE: Duration = Duration::from_millis(25);
const LONGEST_PAUSE: Duration = Duration::from_millis(200);
const PULL_INTERVAL: Duration = Duration::from_secs(1);
/// The beginning of the lines that tell how far a node is with getting an image.
pub const PULL_NOTE: &str = "the node of Machine";

impl Run {
    /// The error continues a sentence about the Machine.
    pub(super) async fn watch(&self, launched: &MachineJson, needs_smoke_check: bool) -> anyhow::Result<()> {
        let (id, stated) = (launched.id, self.target.options.wait_timeout.map(|timeout| timeout.0));
        let smoke_time =
            if needs_smoke_check && health::may_crash(launched) { SMOKE_TIME } else { Duration::ZERO };
        let (mut begin, mut pause) = (Instant::now(), FIRST_PAUSE);
        let (mut running_since, mut healthy_since, mut failing_since) = (None, None, None);
        loop {
            let (machine, now) = (self.retry(|| self.client.machine(&self.app, &id)).await?, Instant::now());
            // The node has its own limits for a transfer that stalls.
            begin = if machine.pull.is_some() { now } else { begin };
            let mut health = match machine.host_status == UNREACHABLE {
                true => {
                    Health::Waiting { reason: "its node does not answer".to_owned(), is_answering: false }
                }
                false => health::judge(&machine),
            };
            if machine.state == skein_model::machine::MachineState::Started {
                running_since.get_or_insert(now);
            }
            if health == Health::Running
                && !self.retry(|| self.client.seen_machine(id)).await?.iter().any(|view| view.healthy)
            {
                health =
                    Health::Waiting { reason: "it accepts no connections".to_owned(), is_answering: false };
            }
            match health {
                Health::Ended(reason) => bail!("does not run: {reason}"),
                Health::Resting => return Ok(()),
                // A first version may do other work than its file says.
                Health::Deaf(reason)
                    if health::pending_check(&machine).is_none() && !self.has_listened(&machine) =>
                {
                    self.note(format!(
                        "warning: Machine {id} in {} runs and can't be reached: {reason}",
                        machine.region
                    ));
                    return Ok(());
                }
                Health::Deaf(reason) if stated.is_none_or(|stated| now - begin > stated) => {
                    bail!("does not serve: {reason}")
                }
                Health::Deaf(_) => {}
                Health::Running => {
                    let healthy_time = now - *healthy_since.get_or_insert(now);
                    if now - running_since.unwrap_or(now) >= smoke_time && healthy_time >= smoke_time / 2 {
                        return Ok(());
                    }
                }
                Health::Waiting { reason, is_answering } => {
                    (healthy_since, failing_since) =
                        (None, is_answering.then(|| failing_since.unwrap_or(now)));
                    let has_failed_long = stated.is_none()
                        && failing_since.is_some_and(|since| now - since > FAILING_CHECK_WAIT);
                    if has_failed_long || now - begin > stated.unwrap_or(DEFAULT_WAIT) {
                        let is_portable = self.client.status().await?.isolation == "portable";
                        let hint =
                            if is_portable && !is_answering { "; does the app listen on $PORT?" } else { "" };
                        bail!("is not healthy after {} s: {reason}{hint}", (now - begin).as_secs());
                    }
                }
            }
            sleep(pause).await;
            pause = (pause * 2).min(LONGEST_PAUSE);
        }
    }

    fn has_listened(&self, machine: &MachineJson) -> bool {
        self.memory(|memory| memory.listening.contains(&machine.config.process_group()))
    }

    /// Awaits `work`, and meanwhile reports how far the Machine's node is with getting the image.
    pub(super) async fn showing_pull<T>(&self, id: MachineId, work: impl Future<Output = T>) -> T {
        let show = async {
            let mut reported = None;
            loop {
                sleep(PULL_INTERVAL).await;
                // If the API fails, `work` reports it.
                let Some(pull) =
                    self.client.machine(&self.app, &id).await.ok().and_then(|machine| machine.pull)
                else {
                    continue;
                };
                // Each line is a write to the registry.
                let quarter = Some((pull.step.clone(), pull.done_bytes * 4 / pull.total_bytes.max(1)));
                if std::mem::replace(&mut reported, quarter.clone()) != quarter {
                    self.note(format!("{PULL_NOTE} {id} is {pull}"));
                }
            }
        };
        tokio::select! {
            result = work => result,
            never = show => never,
        }
    }
}
