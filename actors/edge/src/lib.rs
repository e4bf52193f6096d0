//! The proxy of a node. The edge accepts client connections and finds a Machine for each request, and the
//! worker serves the Machines of this node.
//!
//! [`Edge`] is the handle. Actors own each port and the connections of each thread. Requests send them no messages,
//! and read the shared state without locks. The modules form layers, and each module imports only from those below it:
//!
//! | module | purpose |
//! |---|---|
//! | `edge` | the handle, and the actors: listeners and connection handlers |
//! | `client` | client connections: TLS, HTTP, and each request from head to response |
//! | `peer` | requests and connections that the edges of other nodes send |
//! | `tcp` | connections whose bytes are relayed unchanged |
//! | `udp` | the datagrams of UDP services |
//! | `proxy` | routing of requests to Machines: attempts, replays, waiting |
//! | `worker` | admission, and connections to the Machines of this node |
//! | `body` | the bodies of requests and responses |
//! | `shared` | configuration, counters, traces, and wrappers around connections |

pub mod protocol;

mod body;
mod client;
mod edge;
mod peer;
mod proxy;
mod shared;
mod tcp;
mod udp;
mod worker;

pub use edge::{Edge, EdgeCounts, MapError, MappedPort};
pub use shared::batched_writer::flush_before_park;
pub use shared::certificates::Certificates;
pub use shared::config::EdgeConfig;
pub use shared::follow_ups::{EndedRequest, FollowUps, Recording};
pub use shared::http2::Http2Limits;
pub use shared::machine_network::{FaultHold, MachineNetwork};
pub use shared::starts::MachineStarter;
pub use shared::tickets::TicketSecret;
pub use shared::trace::{OpenSpan, method_names};
