//! Corrects the outcome of an operation by the proxy's record of its request.

use skein_consistency::Outcome;
use skein_model::MachineId;
use skein_routing::explain::{RecordedStep, RequestRecord};
use skein_routing::retry::Failure;

use crate::record::OperationRecord;

/// What the proxy has done with a request.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Handling {
    machine: Option<MachineId>,
    has_reached_no_machine: bool,
    /// Whether it has made another attempt after one that may have reached a Machine.
    is_repeated: bool,
    is_hindered: bool,
}

impl Handling {
    pub(super) fn of(record: &RequestRecord) -> Self {
        let has_reached = |failure| matches!(failure, Failure::Broken { reached_app: true, .. });
        let is_incomplete = record.steps_left_out > 0;
        let mut handling =
            Self { machine: record.ended.machine, is_repeated: is_incomplete, ..Self::default() };
        let mut broken_attempts = 0;
        let mut is_replayed = false;
        // Whether the last attempt has not failed.
        let mut is_delivered = false;
        for step in &record.steps {
            match step {
                RecordedStep::Decided(decision) => is_delivered = decision.code.is_none(),
                RecordedStep::Failed(failed) => {
                    broken_attempts += u32::from(has_reached(failed.failure));
                    is_delivered = false;
                    handling.is_hindered = true;
                }
                RecordedStep::Queued(queued) => {
                    let broken = queued.failed_attempts.filter(|attempts| has_reached(attempts.failure));
                    broken_attempts += broken.map_or(0, |attempts| attempts.times);
                    handling.is_hindered = true;
                }
                RecordedStep::Replayed(_) | RecordedStep::NotReplayed(_) | RecordedStep::FellBack(_) => {
                    is_replayed = true
                }
                RecordedStep::Relayed(_)
                | RecordedStep::PreferredUnavailable(_)
                | RecordedStep::Cached(_) => {}
            }
        }
        // Only an error of the proxy's own says that no attempt is under way any more.
        is_delivered |= record.ended.code.is_none() || record.ended.status.is_none();
        let deliveries = broken_attempts + u32::from(is_delivered);
        handling.is_repeated |= deliveries > 1;
        handling.has_reached_no_machine = deliveries == 0 && !is_replayed && !is_incomplete;
        handling
    }
}

/// Completes an operation. Without `handling`, the proxy may have repeated what it is allowed to repeat.
pub(super) fn apply(record: &mut OperationRecord, handling: Option<Handling>, is_idempotent: bool) {
    let handling = handling.unwrap_or(Handling { is_repeated: is_idempotent, ..Handling::default() });
    let operation = &mut record.operation;
    record.machine = handling.machine;
    record.hindered = handling.is_hindered;
    operation.repeated = operation.action.is_write() && is_idempotent && handling.is_repeated;
    match operation.outcome {
        Outcome::Unknown if handling.has_reached_no_machine => operation.outcome = Outcome::NotDone,
        // The app may have refused the repetition because the first attempt had succeeded.
        Outcome::NotDone if operation.repeated => operation.outcome = Outcome::Unknown,
        Outcome::Done | Outcome::NotDone | Outcome::Unknown => {}
    }
}
