//! The [restic repository](https://restic.readthedocs.io/en/stable/100_references.html) of one volume. Each snapshot has
//! one directory, which is named after the volume. All functions block.

mod backend;
mod empty_tree;
mod files;
mod load;
mod nodes;
mod open;
mod save;
mod source;
#[cfg(test)]
mod tests;

pub(crate) use backend::Backend;
pub(crate) use files::{Directory, Files};
pub(crate) use open::{Repository, forget, prune};
pub(crate) use save::Saving;
