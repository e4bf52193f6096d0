//! The operations on Machines. [`Owner`] leads to a Machine, on this node or on another.

mod config;
mod create;
mod last_known;
mod leases;
mod list;
mod local;
mod naming;
mod owner;
mod remote;

pub use self::create::CreatedMachine;
pub use self::list::MachineList;
pub use self::local::{LocalMachine, Stop};
pub use self::owner::Owner;
pub use self::remote::{Fallback, Relayed, RemoteMachine};
