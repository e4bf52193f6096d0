//! The outer ends of the UDP flows of Machines.
//!
//! | module | the flow leaves |
//! |---|---|
//! | `connected` | from a socket of its own, for a server on this host |
//! | `nat` | from the port that the Machine's socket has for all other hosts |
//! | `service` | from the app's public address, if the Machine sends from the port of a UDP service |
//! | `relayed` | in one of these ways from another node |

pub(crate) mod connected;
pub(crate) mod nat;
pub(crate) mod relayed;
pub(crate) mod service;
