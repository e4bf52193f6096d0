//! Loads a file: from its bytes to a configuration and diagnostics.

use std::ffi::OsStr;
use std::path::Path;

use crate::diagnostic::{Diagnostic, Severity};
use crate::model::AppConfig;
use crate::platform::{Finding, Setting};
use crate::report::Report;
use crate::{conflicts, read, syntax};

/// The longest file that is read, in bytes. A longer one is an error.
pub const MAX_BYTES: usize = 1 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// `fly.toml`.
    Toml,
    /// `fly.json`.
    Json,
    /// `fly.yaml`.
    Yaml,
}

impl Format {
    /// The format that the extension of a path names: `.json`, `.yaml` or `.yml`, otherwise TOML.
    pub fn of(path: &Path) -> Self {
        match path.extension().and_then(OsStr::to_str) {
            Some("json") => Self::Json,
            Some("yaml" | "yml") => Self::Yaml,
            _ => Self::Toml,
        }
    }
}

/// The result of reading a file.
#[derive(Debug, Clone, PartialEq)]
pub struct Loaded {
    /// The configuration; `None` when a diagnostic is an error.
    pub config: Option<AppConfig>,
    /// The value of `app`, also when other parts of the file are invalid. `None` if the text is too long or not UTF-8.
    pub app: Option<String>,
    /// All diagnostics, in the order of the text.
    pub diagnostics: Vec<Diagnostic>,
}

impl Loaded {
    /// Whether the file has no errors.
    pub fn is_valid(&self) -> bool {
        self.config.is_some()
    }

    /// The diagnostics of one severity, in the order of the text.
    pub fn diagnostics_of(&self, severity: Severity) -> impl Iterator<Item = &Diagnostic> {
        self.diagnostics.iter().filter(move |diagnostic| diagnostic.severity == severity)
    }
}

/// Reads a file and checks it by the rules of flyctl.
pub fn load(text: impl AsRef<[u8]>, format: Format) -> Loaded {
    load_with(text, format, &|_| None)
}

/// Reads a file and checks it by the rules of flyctl and of a platform: `platform` is asked about each
/// [`Setting`] in the file and returns what it finds wrong.
///
/// ```
/// use fly_toml::{Finding, Format, Setting, load_with};
///
/// let loaded = load_with("primary_region = \"moon\"", Format::Toml, &|setting| match setting {
///     Setting::Region(code) if code != "iad" => Some(Finding::error(format!("no servers in {code}"))),
///     _ => None,
/// });
/// assert_eq!(loaded.diagnostics[0].to_string(), "1:18: error: primary_region: no servers in moon");
/// ```
pub fn load_with(
    text: impl AsRef<[u8]>,
    format: Format,
    platform: &dyn Fn(Setting<'_>) -> Option<Finding>,
) -> Loaded {
    let bytes = text.as_ref();
    if bytes.len() > MAX_BYTES {
        // The real length is unknown here: a caller may have stopped reading the file at the limit.
        let message = format!(
            "the file has more than {MAX_BYTES} bytes, the maximum for a configuration: is this the right file?"
        );
        return Loaded { config: None, app: None, diagnostics: vec![Diagnostic::at_start(message)] };
    }
    let text = match std::str::from_utf8(bytes) {
        Ok(text) => text,
        Err(error) => {
            let valid = std::str::from_utf8(&bytes[..error.valid_up_to()]).unwrap_or_default();
            let mut report = Report::new(valid, platform);
            let end = valid.len();
            report.error(end..end, "", "this byte is not UTF-8 text; save the file as UTF-8".into());
            return Loaded { config: None, app: None, diagnostics: report.finish() };
        }
    };
    let mut report = Report::new(text, platform);
    let root = match format {
        Format::Toml => syntax::toml::parse(text, &mut report),
        Format::Json => syntax::json::parse(text, &mut report),
        Format::Yaml => syntax::yaml::parse(text, &mut report),
    };
    let app = root.text_of("app");
    // Sections of a tree that is incomplete would only give errors that follow from the syntax errors.
    if report.has_errors() {
        return Loaded { config: None, app, diagnostics: report.finish() };
    }
    let (config, positions) = read::app_config(&root, &mut report);
    conflicts::check(&config, &positions, &mut report);
    let valid = !report.has_errors();
    Loaded { config: valid.then_some(config), app, diagnostics: report.finish() }
}
