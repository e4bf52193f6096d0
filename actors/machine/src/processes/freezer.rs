//! Stops and continues the processes of a Machine while `skein chaos` lets it hang or run slowly.

use std::time::Duration;

use tokio::time::Instant;

use crate::faults::FaultWatch;
use crate::protocol::ToInit;

/// The time in which the processes of a slow Machine run once and are stopped once.
const PERIOD: Duration = Duration::from_millis(200);

/// Decides when machine-init has to stop and continue the processes of one run.
pub(crate) struct Freezer {
    faults: FaultWatch,
    is_frozen: bool,
    /// When the processes were last stopped or continued.
    since: Option<Instant>,
}

impl Freezer {
    pub(crate) fn new(faults: FaultWatch) -> Self {
        Self { faults, is_frozen: false, since: None }
    }

    /// Waits for the next order to machine-init. Can be cancelled.
    pub(crate) async fn next_order(&mut self) -> ToInit {
        loop {
            let stopped = self.faults.current().stopped;
            let ends_at = match (phase_length(stopped, self.is_frozen), self.since) {
                (Some(length), Some(since)) => Some(since + length),
                (Some(_), None) => None,
                (None, _) => {
                    self.faults.changed().await;
                    continue;
                }
            };
            if let Some(at) = ends_at.filter(|at| *at > Instant::now()) {
                tokio::select! {
                    () = tokio::time::sleep_until(at) => {}
                    () = self.faults.changed() => {}
                }
                continue;
            }
            self.is_frozen = !self.is_frozen;
            self.since = Some(Instant::now());
            return ToInit::Freeze(self.is_frozen);
        }
    }
}

/// How long the processes stay stopped, or running, before the next change; `None` if there is no next one.
/// `stopped` is the share of the time for which they are stopped.
fn phase_length(stopped: f64, is_frozen: bool) -> Option<Duration> {
    let share = if is_frozen { stopped } else { 1.0 - stopped };
    (share < 1.0).then(|| PERIOD.mul_f64(share.max(0.0)))
}

#[cfg(test)]
mod tests {
    use skein_model::MachineId;
    use skein_model::node_faults::MachineFaults;

    use super::*;
    use crate::faults::FaultTable;

    #[tokio::test(start_paused = true)]
    async fn processes_are_stopped_for_the_given_share_of_the_time() {
        let table = FaultTable::default();
        let machine = MachineId::from_bits(1);
        let set =
            |stopped| table.set([(machine, MachineFaults { stopped, ..MachineFaults::default() })].into());
        let mut freezer = Freezer::new(table.watch(machine));
        let hour = Duration::from_secs(3600);
        let gets_no_order =
            async |freezer: &mut Freezer| tokio::time::timeout(hour, freezer.next_order()).await.is_err();
        assert!(gets_no_order(&mut freezer).await, "without a fault there are no orders");

        set(1.0);
        assert_eq!(freezer.next_order().await, ToInit::Freeze(true));
        assert!(gets_no_order(&mut freezer).await, "a Machine that hangs stays stopped");

        set(0.75);
        let mut stopped = Duration::ZERO;
        let began = Instant::now();
        for _ in 0..100 {
            let before = Instant::now();
            assert_eq!(freezer.next_order().await, ToInit::Freeze(false));
            stopped += before.elapsed();
            assert_eq!(freezer.next_order().await, ToInit::Freeze(true));
        }
        let share = stopped.as_secs_f64() / began.elapsed().as_secs_f64();
        assert!((0.73..0.77).contains(&share), "{share}");

        set(0.0);
        assert_eq!(freezer.next_order().await, ToInit::Freeze(false));
        assert!(gets_no_order(&mut freezer).await);
    }
}
