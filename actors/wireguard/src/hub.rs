//! Lets the kernel forward the packets between the Machines of this node.
//!
//! A *hub* is a network namespace that joins the Machines of one private network by veth pairs, and has no link to the
//! host. It checks the source of each packet. What a fault or a policy concerns, and what it has no route for, it
//! *diverts* to a TUN interface, from which the router takes it. Each network has a hub of its own, so that no
//! organization can fill the queue of another one.
//!
//! A hub ends with the node's process. Its links and their routes then disappear, and packets wait in the Machines' own
//! interfaces until the next process knows the policies.

mod links;
mod machine_end;
mod namespace;
mod rules;
mod table;

pub(crate) use links::HubLinks;
pub use links::Namespaces;
pub use namespace::{HUB_DEVICE, HubNamespace};
pub(crate) use table::Hubs;
