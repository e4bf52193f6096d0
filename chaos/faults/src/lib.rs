//! Fault injection for a testbed. A [`Fault`] is plain data with a text form for the command line.
//!
//! The engine, [`Faults`], reconciles the nodes of a testbed with the active faults. The testbed kills, pauses,
//! restarts and drains nodes, and the processes of crashed Machines get a signal. The other faults are rules
//! for links and settings of single nodes, which the nodes get through their API and imitate.

mod api;
mod apply;
mod between_apps;
mod calls;
mod card;
mod catalog;
pub mod confirm;
mod engine;
mod error;
mod evidence;
mod family;
mod fault;
mod form;
mod history;
pub mod inventory;
mod json;
mod kinds;
mod lease;
mod lookup;
mod metrics;
mod node_faults;
pub mod node_metrics;
pub mod observation;
mod parse;
pub mod place;
pub mod place_word;
mod resolve;
mod rules;
mod sent_faults;
pub mod units;

pub use api::router;
pub use calls::FaultCalls;
pub use card::{Card, Target};
pub use catalog::deck;
pub use engine::Faults;
pub use error::ChaosError;
pub use fault::Fault;
pub use history::Export;
pub use json::{ActiveJson, InjectJson};
pub use kinds::certificate::Expire;
pub use kinds::connection::{ConnectionFault, Connections};
pub use kinds::inside::{Inside, NodeFault};
pub use kinds::link::{AppLink, Link, LinkFault};
pub use kinds::machine::{Machine, MachineFault};
pub use kinds::node::{Node, ProcessFault};
pub use lease::Lease;
pub use parse::ParseFaultError;
pub use rules::rules;
