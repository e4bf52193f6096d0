//! Reads and writes the IP packets of the private network, and decides where each one goes. Nothing here does I/O.

pub mod filter;
pub mod halves;
pub mod packet;
pub mod path_mtu;
pub mod probe;
pub mod reassembly;
pub mod relay;
pub mod reply;
pub(crate) mod summary;
pub mod transport;
