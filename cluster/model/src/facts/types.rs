//! The values that facts and commands consist of, and their limits.

pub(super) mod addresses;
pub(super) mod apps;
pub(super) mod cluster;
pub(super) mod hostnames;
pub(super) mod operations;
pub(super) mod releases;
