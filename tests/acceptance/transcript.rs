//! Types the README's transcripts into a shell, as an ordinary user and with the pauses of a person.
//!
//! In a transcript, `…` stands for any text within a line, and on a line of its own for any lines.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::support::cluster::{COMMAND_TIMEOUT, TestEnvironment, User};
use crate::support::process::{ChildGuard, run, write_program};
use crate::support::{TIMEOUT, eventually};

const README: &str = include_str!("../../README.md");
/// The time in which a person reads an answer and pastes the next command.
const PAUSE: Duration = Duration::from_secs(10);
/// The time limit of a command. The search of `explore` takes three minutes on an idle host.
const DEADLINE: Duration = Duration::from_secs(15 * 60);

/// A command of a transcript, and the lines that the README shows below it.
pub(crate) struct Entry {
    pub(crate) command: &'static str,
    shown: Vec<&'static str>,
}

/// The lines of the first code block after `heading`.
pub(crate) fn block_after(heading: &str) -> impl Iterator<Item = &'static str> {
    let (_, rest) = README.split_once(heading).unwrap_or_else(|| panic!("the README has no {heading}"));
    rest.split("```").nth(1).unwrap().lines().skip(1)
}

pub(crate) fn transcript(heading: &str) -> Vec<Entry> {
    let mut entries = Vec::new();
    for line in block_after(heading) {
        match line.strip_prefix("$ ") {
            Some(command) => entries.push(Entry { command, shown: Vec::new() }),
            None => entries.last_mut().unwrap().shown.push(line),
        }
    }
    entries
}

/// Compares without regard to the width of columns.
fn line_matches(shown: &str, printed: &str) -> bool {
    let words = |line: &str| Vec::from_iter(line.split_whitespace()).join(" ");
    let shown = words(shown).replace(" …", "…").replace("… ", "…");
    let printed = words(printed);

    let mut parts = shown.split('…');
    let Some(mut rest) = printed.strip_prefix(parts.next().unwrap()) else { return false };
    let Some(last) = parts.next_back() else { return rest.is_empty() };
    for part in parts {
        let Some((_, after)) = rest.split_once(part) else { return false };
        rest = after;
    }
    rest.ends_with(last)
}

pub(crate) fn lines_match(shown: &[&str], printed: &[&str]) -> bool {
    match (shown, printed) {
        ([], _) => printed.is_empty(),
        (["…", rest @ ..], _) => (0..=printed.len()).any(|skipped| lines_match(rest, &printed[skipped..])),
        (_, []) => false,
        ([line, shown @ ..], [first, printed @ ..]) => {
            line_matches(line, first) && lines_match(shown, printed)
        }
    }
}

/// A shell of an ordinary user, in a copy of the repository's examples with the built binary.
pub(crate) struct Terminal {
    shell: ChildGuard,
    environment: TestEnvironment,
    typed: u32,
}

impl Terminal {
    pub(crate) fn open() -> Self {
        let environment = TestEnvironment::new();
        let home = environment.path();
        fs::create_dir_all(home.join("target/debug")).unwrap();
        let mut copy = Command::new("sh");
        copy.args([
            "-ec",
            r#"git ls-files -z examples | xargs -0 cp --parents -t "$0"; chown -R nobody "$0"/*"#,
        ]);
        run(copy.arg(home).current_dir(env!("CARGO_MANIFEST_DIR")), TIMEOUT).expect_success();
        // No test asks the host's name server about host names.
        let wrapper = r#"#!/bin/sh
            [ "$1" != up ] || set -- "$@" --acme-resolver 127.0.0.1:9
            exec "$HOME/skein" "$@""#;
        write_program(&home.join("target/debug/skein"), wrapper);

        let mut shell = environment.program_as("nobody", Path::new("/bin/bash"));
        shell.current_dir(home).env("HOME", home).env("PATH", "/usr/local/bin:/usr/bin:/bin");
        Self { shell: ChildGuard::start(shell.stdin(Stdio::piped())), environment, typed: 0 }
    }

    /// Begins a command, and returns the file that gets its output.
    pub(crate) fn begin(&mut self, command: &str) -> PathBuf {
        self.typed += 1;
        let output = self.environment.path().join(format!("output-{}", self.typed));
        let file = output.display();
        let stdin = self.shell.0.stdin.as_mut().unwrap();
        writeln!(stdin, "{{ {command}\n}} </dev/null >{file} 2>&1; echo $? >{file}.status").unwrap();
        output
    }

    /// Types a command, and checks its output against the README. Returns its exit code.
    #[track_caller]
    pub(crate) fn enter(&mut self, Entry { command, shown }: &Entry) -> i32 {
        let output = self.begin(command);
        let status = exit_code(&output);

        let printed = fs::read_to_string(output).unwrap();
        let lines: Vec<&str> = printed.lines().filter(|line| !line.is_empty()).collect();
        assert!(
            lines_match(shown, &lines),
            "$ {command}\n{printed}\nThe README shows:\n{}",
            shown.join("\n")
        );
        status
    }

    /// Types all commands with pauses between them. Returns the exit code of the last; the others have to succeed.
    #[track_caller]
    pub(crate) fn paste(&mut self, entries: &[Entry]) -> i32 {
        let (last, others) = entries.split_last().unwrap();
        for entry in others {
            assert_eq!(self.enter(entry), 0, "{}", entry.command);
            std::thread::sleep(PAUSE);
        }
        self.enter(last)
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // A failed test may leave the cluster running.
        let mut down = self.environment.command_as_user(User::Nobody);
        run(down.arg("down"), COMMAND_TIMEOUT);
    }
}

pub(crate) fn exit_code(output: &Path) -> i32 {
    let status = output.with_extension("status");
    eventually("the command ends", DEADLINE, || {
        let code = fs::read_to_string(&status).unwrap_or_default().trim().parse();
        code.map_err(|_| fs::read_to_string(output))
    })
}
