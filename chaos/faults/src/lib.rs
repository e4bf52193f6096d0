//! Fault injection for a testbed. A [`Fault`] is plain data with a text form for the command line.
//!
//! The engine, [`Faults`], reconciles the nodes of a testbed with the active faults. The testbed kills, pauses,
//! restarts and drains nodes, and the processes of crashed Machines get a signal. The other faults are rules
//! for links and settings of single nodes, which the nodes get through their API and imitate.

mod api;
mod apply;
mod calls;
pub mod confirm;
mod display;
mod engine;
mod error;
mod fault;
mod history;
pub mod inventory;
mod lease;
mod lookup;
mod metrics;
mod node_faults;
pub mod node_metrics;
pub mod observation;
mod parse;
pub mod place;
mod resolve;
mod rules;
mod sent_faults;
pub mod units;

pub use api::router;
pub use calls::FaultCalls;
pub use engine::Faults;
pub use error::ChaosError;
pub use fault::{ActiveJson, ConnectionFault, Fault, InjectJson, LinkFault, MachineFault, NodeFault};
pub use history::Export;
pub use lease::Lease;
pub use parse::{FORMS, ParseFaultError};
pub use rules::rules;
