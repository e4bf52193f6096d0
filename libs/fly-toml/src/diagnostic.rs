//! A message about a file, with its position.

use std::fmt;
use std::ops::Range;

use serde::Serialize;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// The file is invalid.
    Error,
    /// The file is valid, but probably does not say what its author meant.
    Warning,
    /// A part of the file has no effect.
    Note,
}

impl fmt::Display for Severity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Error => "error",
            Self::Warning => "warning",
            Self::Note => "note",
        })
    }
}

/// A message about a position in a file. Displayed as `line:column: severity: key: message`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Diagnostic {
    pub severity: Severity,
    /// The line, from 1.
    pub line: usize,
    /// The column in characters, from 1.
    pub column: usize,
    /// The path of the key, for example `services[0].ports[1].handlers`; empty when no key is concerned.
    pub key_path: String,
    /// What is wrong, and what was expected.
    pub message: String,
    /// The range of bytes in the text.
    #[serde(skip)]
    pub span: Range<usize>,
}

impl Diagnostic {
    /// An error about the whole text.
    pub(crate) fn at_start(message: String) -> Self {
        Self { severity: Severity::Error, line: 1, column: 1, key_path: String::new(), message, span: 0..0 }
    }
}

impl fmt::Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}: {}: ", self.line, self.column, self.severity)?;
        if !self.key_path.is_empty() {
            write!(f, "{}: ", self.key_path)?;
        }
        f.write_str(&self.message)
    }
}
