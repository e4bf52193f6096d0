//! Reports of runs and searches as files: a page for people, JUnit XML for CI systems, and Markdown for pull requests. All are made
//! from records alone.

mod history;
mod html;
mod junit;
mod markdown;
mod plot;
mod text;

#[cfg(test)]
mod search_tests;
#[cfg(test)]
mod tests;

pub use html::{html, search_html};
pub use junit::{junit, search_junit};
pub use markdown::{markdown, search_markdown};
