//! Reports of runs as files: a page for people, and JUnit XML for CI systems. Both are made from records alone.

mod history;
mod html;
mod junit;
mod plot;

#[cfg(test)]
mod tests;

pub use html::html;
pub use junit::junit;
