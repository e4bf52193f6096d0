//! Fault injection for a testbed. A [`Fault`] is plain data with a text form for the command line.
//!
//! The crate's engine reconciles the nodes of a testbed with the active faults. The testbed kills, pauses,
//! restarts and drains nodes, and the processes of crashed Machines get a signal. The other faults are rules
//! for links and settings of single nodes, which the nodes get through their API and imitate.
//!
//! A [`Scenario`] combines faults on a time line with a load and with what must hold. [`run()`] carries it out on a
//! cluster and returns a [`RunRecord`], from which verdicts and reports are made.

mod api;
mod apply;
mod calls;
mod confirm;
mod display;
mod engine;
mod error;
pub mod explore;
mod fault;
mod history;
mod inventory;
mod lease;
mod lookup;
mod metrics;
mod millis;
mod node_faults;
mod node_metrics;
mod observation;
mod parse;
mod place;
mod record;
pub mod report;
mod resolve;
mod rules;
mod run;
mod scenario;
mod sent_faults;
mod units;
mod verdict;

pub use api::router;
pub use calls::FaultCalls;
pub use engine::Faults;
pub use error::ChaosError;
pub use fault::{ActiveJson, ConnectionFault, Fault, InjectJson, LinkFault, MachineFault, NodeFault};
pub use history::Export;
pub use lease::Lease;
pub use parse::{FORMS, ParseFaultError};
pub use place::{OUTSIDE, Place, UnknownPlace};
pub use record::{
    Agreement, Analysis, Confirmation, ExampleTrace, Failure, FailureKind, FaultRecord, Finding, LoadRecord,
    OperationRecord, Outage, Outcome, ProofStep, RequestGroup, RunRecord, RunTraces, Second, StartRecord,
    StepRecord, TimelineEntry, TimelineEntryKind, TracedRequest, Traffic, Verdicts, ViolationRecord,
    WorkloadRecord, Writes,
};
pub use rules::rules;
pub use run::{RunError, RunOptions, RunProgress, Runner, Shell, run};
pub use scenario::{
    AppFile, AppSpec, Builtin, CalledMachine, ClusterSpec, Command, Counted, DeployOptions, Expect,
    ExpectedCount, FileError, Guarantees, Load, MAX_FILE_BYTES, MissingRegions, Order, Percentile, Probe,
    ProjectFiles, Ready, ReadyRequest, SAMPLE_APP, Scenario, StandIn, Step, StepRole, Surroundings,
    TimedFault, Workload, WorkloadKind, WritesPlace, builtin, builtins, fits, option,
    parse as parse_scenario, parse_in as parse_scenario_in,
};
pub use units::duration;
pub use verdict::judge;
