//! Reads `fly.toml`, the [configuration of an app on Fly.io](https://fly.io/docs/reference/configuration/).
//!
//! [`load`] takes the file as TOML, JSON or YAML and returns a typed [`AppConfig`]. If the file has mistakes, it
//! reports all of them at once, each with its line and column. Synonyms, old forms and defaults are those of
//! flyctl.
//!
//! ```
//! use fly_toml::{Format, load, render};
//!
//! let text = "app = \"shop\"\n[http_service]\ninternal_prot = 3000\n";
//! let loaded = load(text, Format::Toml);
//! assert_eq!(
//!     loaded.diagnostics[0].to_string(),
//!     "3:1: warning: http_service.internal_prot: unknown key, it has no effect; \
//!      did you mean `internal_port`?",
//! );
//! // The same with the line of the file, as a compiler prints it.
//! eprint!("{}", render("fly.toml", text, &loaded.diagnostics));
//!
//! // A warning leaves the file valid.
//! let config = loaded.config.unwrap();
//! assert_eq!(config.app.as_deref(), Some("shop"));
//! assert_eq!(config.http_service.unwrap().settings.internal_port, 8080);
//! ```
//!
//! The format does not say which regions exist or which images can run. [`load_with`] asks a function of the
//! caller about such values, and reports its answers with their positions.
//!
//! Any input gives a value or diagnostics, never a panic. Time and memory are linear in its length.

// How a file is read: `syntax` parses TOML, JSON or YAML into a `tree` with positions. `read` turns the tree into
// the `model`, with `value` for single values and `kept` for keys that stay JSON. `conflicts` compares sections.
mod address;
mod conflicts;
mod diagnostic;
mod duration;
mod groups;
mod kept;
mod load;
mod model;
mod platform;
mod read;
mod render;
mod report;
mod sizes;
mod spelling;
mod syntax;
mod tree;
mod value;
mod words;

#[cfg(test)]
mod tests;

/// The reader of tables and their fields, for other kinds of TOML files that are reported in the same way.
pub mod fields {
    pub use crate::report::Report;
    pub use crate::syntax::toml::parse;
    pub use crate::syntax::yaml::parse as parse_yaml;
    pub use crate::tree::{Key, Node, Value};
    pub use crate::value::{Fields, Item};
}

pub use address::IpType;
pub use diagnostic::{Diagnostic, Severity};
pub use duration::{GoDuration, InvalidDuration};
pub use groups::Mount;
pub use load::{Format, Loaded, MAX_BYTES, load, load_with};
pub use model::{
    Addresses, AppConfig, Autostop, Build, Concurrency, Deploy, Experimental, HttpOptions,
    HttpResponseOptions, HttpService, Port, Probe, ProxyProtoOptions, ReplayCacheRule, RestartSection,
    Runtime, ServiceSection, ServiceSettings, SkeinSection, TlsOptions, TopLevelCheck, VmSection,
    null_default,
};
pub use platform::{Finding, Setting};
pub use render::render;
pub use sizes::{Preset, memory_mb, preset};
pub use spelling::did_you_mean;
pub use words::{UnbalancedWords, quote_word, split_words};
