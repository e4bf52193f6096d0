//! Reads `fly.toml` for Skein. The crate [`fly_toml`] parses the file. This module adds Skein's own checks
//! and creates the configuration of Machines.

mod machine;
mod platform;

#[cfg(test)]
mod tests;

use fly_toml::{Format, Loaded};
pub use machine::{machine_config, stated_guest};
pub use platform::SIZE_NOTE;

/// Reads a configuration file, and checks it with the rules of the format and of Skein.
pub fn load(text: impl AsRef<[u8]>, format: Format) -> Loaded {
    fly_toml::load_with(text, format, &platform::check)
}
