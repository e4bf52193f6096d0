//! Collects the diagnostics of one file.

use std::ops::Range;

use crate::diagnostic::{Diagnostic, Severity};
use crate::platform::{Finding, Setting};

/// The maximum number of diagnostics that are kept. If there are more, a last one says how many were dropped.
const MAX_DIAGNOSTICS: usize = 100;

/// The longest message in characters: some messages quote the file.
const MAX_MESSAGE: usize = 500;

/// The diagnostics found so far, and the platform that is asked for more.
pub struct Report<'a> {
    text: &'a str,
    platform: &'a dyn Fn(Setting<'_>) -> Option<Finding>,
    line_starts: Vec<usize>,
    diagnostics: Vec<Diagnostic>,
    dropped: usize,
    errors: usize,
    max_message: usize,
}

impl<'a> Report<'a> {
    pub(crate) fn new(text: &'a str, platform: &'a dyn Fn(Setting<'_>) -> Option<Finding>) -> Self {
        let newlines = text.bytes().enumerate().filter(|(_, b)| *b == b'\n').map(|(at, _)| at + 1);
        let line_starts = std::iter::once(0).chain(newlines).collect();
        Self {
            text,
            platform,
            line_starts,
            diagnostics: Vec::new(),
            dropped: 0,
            errors: 0,
            max_message: MAX_MESSAGE,
        }
    }

    /// A report about a file that is not a `fly.toml`. Its messages are not shortened.
    pub fn about(text: &'a str) -> Self {
        Self { max_message: usize::MAX, ..Self::new(text, &|_| None) }
    }

    pub fn has_errors(&self) -> bool {
        self.errors > 0
    }

    /// Whether further diagnostics are only counted, unless they replace a less severe one. Costly hints can then be
    /// left out.
    pub(crate) fn is_full(&self) -> bool {
        self.diagnostics.len() >= MAX_DIAGNOSTICS
    }

    pub fn error(&mut self, span: Range<usize>, key_path: &str, message: String) {
        self.push(Severity::Error, span, key_path, message);
    }

    pub(crate) fn warn(&mut self, span: Range<usize>, key_path: &str, message: String) {
        self.push(Severity::Warning, span, key_path, message);
    }

    /// Asks the platform about a setting, and reports the platform's finding. Returns false if the finding is an error.
    pub(crate) fn check_setting(&mut self, setting: Setting<'_>, span: Range<usize>, key_path: &str) -> bool {
        let Some(Finding { severity, message }) = (self.platform)(setting) else { return true };
        self.push(severity, span, key_path, message);
        severity != Severity::Error
    }

    fn push(&mut self, severity: Severity, span: Range<usize>, key_path: &str, mut message: String) {
        self.errors += usize::from(severity == Severity::Error);
        if let Some((end, _)) = message.char_indices().nth(self.max_message) {
            message.truncate(end);
            message.push('…');
        }
        if self.is_full() {
            // Replaces a less severe diagnostic, so that warnings never displace an error.
            let replaceable = self.diagnostics.iter().rposition(|d| d.severity > severity);
            self.dropped += 1;
            match replaceable {
                Some(index) => self.diagnostics.remove(index),
                None => return,
            };
        }
        let (line, column) = self.position(span.start);
        self.diagnostics.push(Diagnostic {
            severity,
            line,
            column,
            key_path: key_path.to_owned(),
            message,
            span,
        });
    }

    /// The line and column of a byte, both from 1, the column in characters.
    fn position(&self, at: usize) -> (usize, usize) {
        let at = at.min(self.text.len());
        let line = self.line_starts.partition_point(|start| *start <= at);
        let start = self.line_starts[line - 1];
        let column = self.text.as_bytes()[start..at].iter().filter(|b| **b & 0xc0 != 0x80).count() + 1;
        (line, column)
    }

    /// The diagnostics in the order of the text.
    pub fn finish(mut self) -> Vec<Diagnostic> {
        self.diagnostics.sort_by_key(|diagnostic| (diagnostic.span.start, diagnostic.severity));
        if self.dropped > 0 {
            let end = self.text.len();
            let (line, column) = self.position(end);
            let message = format!("{} more like these are not shown", self.dropped);
            let severity = if self.errors > MAX_DIAGNOSTICS { Severity::Error } else { Severity::Note };
            self.diagnostics.push(Diagnostic {
                severity,
                line,
                column,
                key_path: String::new(),
                message,
                span: end..end,
            });
        }
        self.diagnostics
    }
}
