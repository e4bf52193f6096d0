//! One module for each family of faults.
//!
//! A module has the types of its faults, their `FORMS` and `parse`, their `CARDS` for a search, and an implementation
//! of [`Family`](crate::family::Family), which applies and confirms them. [`crate::catalog`] lists the modules.

pub(crate) mod certificate;
pub(crate) mod connection;
pub(crate) mod inside;
pub(crate) mod link;
pub(crate) mod machine;
pub(crate) mod node;
