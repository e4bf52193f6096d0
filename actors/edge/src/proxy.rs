//! Sends requests to Machines of this node and of other nodes, as [`skein_routing::routing`] decides, and
//! returns their responses.

pub(crate) mod attempt;
pub(crate) mod demand;
pub(crate) mod encode;
pub(crate) mod expect;
mod hedging;
pub(crate) mod hosts;
pub(crate) mod idle_timeout;
pub(crate) mod instruction;
pub(crate) mod replay_cache;
pub(crate) mod reply;
pub(crate) mod request_headers;
pub(crate) mod resources;
pub(crate) mod response_source;
pub(crate) mod routing;
pub(crate) mod state;
pub(crate) mod waiting;
