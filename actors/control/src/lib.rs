//! The control plane: the operations on Machines, volumes and releases, on whichever node they are.
//!
//! The API server calls [`Control`] for its clients, and the driver and the controller of releases call it through
//! [`NodeHost`]. [`Control::locate`] decides whether this node does the work. Other nodes get calls of the Machines API
//! over the backhaul, which nodes of every version understand.

mod app_ports;
mod caller;
mod control;
mod convergence;
mod error;
pub mod forward;
mod holdings;
mod images;
mod lease;
mod local_tasks;
pub mod machines;
mod placement;
mod ports;
mod release_token;
mod releases;
mod silence;
mod upkeep;
pub mod volumes;

pub use self::app_ports::AppPorts;
pub use self::caller::{Call, Caller};
pub use self::control::{Control, NodeParts, READ_YOUR_WRITES};
pub use self::convergence::{Convergence, ConvergenceError};
pub use self::error::{AccessError, ControlError, RequestError, SilenceError, VolumeError};
pub use self::lease::{Lease, LeaseError};
pub use self::local_tasks::destroy_everything;
pub use self::release_token::ReleaseToken;
pub use self::releases::NodeHost;
