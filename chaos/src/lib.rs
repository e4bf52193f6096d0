//! Scenarios that check whether a cluster and its apps keep working under the faults of [`skein_faults`].
//!
//! A [`Scenario`] combines faults on a time line with a load and with what must hold. [`run()`] carries it out on a
//! cluster and returns a [`RunRecord`], from which verdicts and reports are made.

mod client;
pub mod explore;
mod millis;
mod record;
pub mod report;
mod run;
mod scenario;
mod verdict;
mod workloads;

pub use record::{
    Agreement, Analysis, Answer, Confirmation, ExampleTrace, Failure, FailureKind, FaultRecord, Finding,
    LoadRecord, LogEntry, NotRun, OperationRecord, Outage, Outcome, ProofStep, RequestGroup, RunLogs,
    RunRecord, RunTraces, Second, StartRecord, StepRecord, TimelineEntry, TimelineEntryKind, TracedRequest,
    Traffic, Verdicts, ViolationRecord, WorkloadRecord, Writes,
};
pub use run::{RunError, RunOptions, RunProgress, Runner, Shell, run};
pub use scenario::{
    AppFile, AppSpec, Builtin, CalledMachine, ClusterSpec, Command, Counted, DeployOptions, Expect,
    ExpectedCount, FileError, Guarantees, Load, MAX_FILE_BYTES, MissingRegions, Order, Percentile, Probe,
    ProjectFiles, Ready, ReadyRequest, SAMPLE_APP, Scenario, StandIn, Step, StepRole, Surroundings,
    TimedFault, Workload, WorkloadKind, WritesPlace, builtin, builtins, fits, option,
    parse as parse_scenario, parse_in as parse_scenario_in,
};
pub use skein_faults::place::OUTSIDE;
pub use skein_faults::units::duration;
pub use skein_faults::{ActiveJson, ChaosError, Fault, FaultCalls, Faults, InjectJson, Lease, router};
pub use verdict::judge;
