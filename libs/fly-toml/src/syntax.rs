//! The three formats. Each parser turns a document into a [`Node`](crate::tree::Node) and reports what it cannot
//! read.

pub(crate) mod json;
pub(crate) mod toml;
pub(crate) mod yaml;
mod yaml_scalar;
