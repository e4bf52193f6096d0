//! Reads and changes the kernel's network configuration over rtnetlink (`man 7 rtnetlink`).
//!
//! The socket blocks, because `machine-init`, the process that starts and supervises the processes of a Machine,
//! also uses this crate and has no async runtime.

mod interfaces;
mod redirects;
mod rules;
mod socket;
mod veth;

pub use interfaces::{HostAddress, Route};
pub use redirects::Redirected;
pub use rules::SourceRule;
pub use socket::Netlink;
pub use veth::{Link, PeerRoute, Veth};
