//! The settings of a node's Machines, and the configuration of each Machine, which is validated here before
//! anything is started.

pub mod files;
pub(crate) mod image;
pub(crate) mod influence;
pub mod limits;
pub mod plan;
pub mod privileged;
pub(crate) mod telemetry;
pub mod validate;

mod node;
mod request;

pub use self::node::{
    ApiSocketDirectory, ApiSockets, AppSecrets, EgressAddresses, InitProgram, MachinesConfig, Moves,
    OWN_PROGRAM, ProxyUrls, StartError, TrustedApps, VolumeApps,
};
pub use self::request::{Create, Update};
