//! What clients do during a run, in one module for each kind.

pub(crate) mod requests;
