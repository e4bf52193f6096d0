//! Finds the reason for the end of a process in the last lines of its standard error.
//!
//! Most runtimes end an uncaught error with a stack, hints or their version, so the last line is seldom the
//! reason.

use std::collections::VecDeque;

use crate::protocol::Output;

/// Lines to keep. Node.js writes the reason above a stack trace, Python below it.
const LINES: usize = 60;
/// The longest line and the longest reason, in characters.
const CHARS: usize = 300;
const REASON_LINES: usize = 2;

/// The last lines that a process wrote to its standard error.
#[derive(Debug, Default)]
pub(crate) struct StderrTail(VecDeque<Line>);

#[derive(Debug)]
struct Line {
    /// Without control characters, which would act on a terminal that shows it.
    text: String,
    is_indented: bool,
}

impl StderrTail {
    pub(crate) fn push(&mut self, output: Output, line: &[u8]) {
        if output == Output::Stdout {
            return;
        }
        let line = String::from_utf8_lossy(line);
        let is_indented = line.starts_with([' ', '\t']);
        let text = line.replace(char::is_control, " ");
        let text = text.trim();
        if text.is_empty() {
            return;
        }
        let text = match text.char_indices().nth(CHARS) {
            Some(_) => text.chars().take(CHARS - 1).chain(['…']).collect(),
            None => text.to_owned(),
        };
        if self.0.len() == LINES {
            self.0.pop_front();
        }
        self.0.push_back(Line { text, is_indented });
    }

    /// The reason as one line; empty when nothing was written.
    pub(crate) fn reason(&self) -> String {
        let informative: Vec<&Line> = self.0.iter().filter(|line| !line.is_noise()).collect();
        let error = informative.iter().rposition(|line| !line.is_indented && line.names_an_error());
        let texts = |lines: &[&Line]| lines.iter().map(|line| line.text.clone()).collect::<Vec<_>>();
        let (lines, main) = match error {
            // Rust writes the location first and the reason on the next line.
            Some(at) => {
                let unindented: Vec<&Line> =
                    informative[at..].iter().filter(|line| !line.is_indented).copied().collect();
                (texts(&unindented[..unindented.len().min(REASON_LINES)]), unindented.first().copied())
            }
            None if informative.is_empty() => (Vec::new(), self.0.back()),
            None => (
                texts(&informative[informative.len().saturating_sub(REASON_LINES)..]),
                informative.last().copied(),
            ),
        };
        let reason = lines.join(" / ");
        let main = main.map_or("", |line| &line.text);
        if reason.is_empty() || reason.chars().count() > CHARS { main.to_owned() } else { reason }
    }
}

impl Line {
    /// Whether the line is a stack frame, a hint, a version, or only punctuation of the quoted source code.
    fn is_noise(&self) -> bool {
        let text = self.text.as_str();
        let starts = |prefixes: &[&str]| prefixes.iter().any(|prefix| text.starts_with(prefix));
        !text.contains(char::is_alphabetic)
            || self.is_indented && starts(&["at ", "from ", "File \""])
            || starts(&[
                "Node.js v",
                "note: run with `RUST_BACKTRACE",
                "goroutine ",
                "npm error A complete log",
                "npm notice",
            ])
    }

    /// Whether the line has the form in which runtimes begin an error: `TypeError: …`, `panic: …`, `thread
    /// 'main' panicked at …`.
    fn names_an_error(&self) -> bool {
        let head = self.text.split(": ").next().unwrap_or_default();
        let word = head.rsplit([' ', '.', '\'', '"']).next().unwrap_or_default();
        let named = ["Error", "Exception", "error", "panic", "fatal", "Fatal", "FATAL", "ERROR"];
        self.text.contains(": ") && named.iter().any(|name| word.ends_with(name))
            || self.text.contains(" panicked at ")
            || self.text.ends_with("Error)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reason(text: &str) -> String {
        let mut last = StderrTail::default();
        text.split('\n').for_each(|line| last.push(Output::Stderr, line.as_bytes()));
        last.push(Output::Stdout, b"elsewhere");
        last.reason()
    }

    #[test]
    fn reason_is_found_above_stack_traces_and_versions() {
        let node = "/app/server.js:3\nthrow new Error('DATABASE_URL is missing')\n^\n\nError: DATABASE_URL is missing\n    \
                    at Object.<anonymous> (/app/server.js:3:7)\n    at node:internal/main/run_main_module:33:47\n\nNode.js v20.1.0";
        assert_eq!(reason(node), "Error: DATABASE_URL is missing");
        let node = "node:net:1937\n      const ex = new UVExceptionWithHostPort(err);\n                 ^\n\nError: listen EADDRINUSE: \
                    address already in use :::80\n    at Server.setupListenHandle {\n  code: 'EADDRINUSE',\n  port: 80\n}\n\nNode.js v20.1.0";
        assert_eq!(reason(node), "Error: listen EADDRINUSE: address already in use :::80");
        let python = "Traceback (most recent call last):\n  File \"/app/app.py\", line 2, in <module>\n    import flask\n\
                      ModuleNotFoundError: No module named 'flask'";
        assert_eq!(reason(python), "ModuleNotFoundError: No module named 'flask'");
        let go = "panic: no database\n\ngoroutine 1 [running]:\nmain.main()\n\t/app/main.go:4 +0x25\nexit status 2";
        assert!(reason(go).starts_with("panic: no database"), "{}", reason(go));
        let rust = "thread 'main' panicked at src/main.rs:2:5:\nno database\nnote: run with `RUST_BACKTRACE=1` environment \
                    variable to display a backtrace";
        assert_eq!(reason(rust), "thread 'main' panicked at src/main.rs:2:5: / no database");
        let java = "Exception in thread \"main\" java.lang.IllegalStateException: no database\n\tat Main.main(Main.java:3)";
        assert_eq!(reason(java), java.split('\n').next().unwrap());
    }

    #[test]
    fn last_lines_replace_a_missing_reason() {
        assert_eq!(reason(""), "");
        assert_eq!(reason("one\n two \n\n\x1b[31mthree\r\n\n"), "two / [31mthree");
        assert_eq!(reason("}"), "}");
        let long = reason(&format!("first\n{}", "x".repeat(CHARS * 2)));
        assert_eq!(long, "x".repeat(CHARS - 1) + "…");
    }
}
