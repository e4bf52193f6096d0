//! The state of the Machines of a node: their stored form, the table of all Machines, and the data that their
//! actors share.

pub(crate) mod host;
pub(crate) mod load;
pub(crate) mod message;
pub(crate) mod row;
pub(crate) mod stored;
pub(crate) mod table;
