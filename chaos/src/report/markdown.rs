//! A summary in GitHub's Markdown, for a pull request or the page of a job.
//!
//! App output appears only in fenced code blocks, so that it cannot mention a user or create a link.

use super::text::without_forbidden_characters;
use crate::explore::{Status, Summary};
use crate::record::{Answer, NotRun, RunRecord};

/// GitHub refuses a comment of more than 65,536 characters.
const MAX_BYTES: usize = 60_000;
/// The lines of a fenced block, and the characters of each.
const MAX_LINES: usize = 40;
const MAX_LINE_LENGTH: usize = 300;

pub fn markdown(runs: &[RunRecord], not_run: &[NotRun]) -> String {
    let mut blocks = Vec::new();
    if runs.len() + not_run.len() > 1 {
        let of_runs = runs.iter().map(|run| [escaped(&run.scenario), run.verdicts.outcome().to_string()]);
        let others = not_run.iter().map(|not| [escaped(&not.scenario), "could not be run".to_owned()]);
        blocks.extend(table(["Scenario", "Result"], of_runs.chain(others)));
    }
    for run in runs {
        blocks.push(format!("\n## {}: {}\n", escaped(&run.title), run.verdicts.outcome()));
        blocks.extend(findings(run));
    }
    for NotRun { scenario, error } in not_run {
        blocks.push(format!("\n## {}: could not be run\n", escaped(scenario)));
        blocks.push(fenced(error.lines()));
    }
    document(blocks)
}

pub fn search_markdown(summary: &Summary) -> String {
    let mut blocks = vec![format!("## {}: {}\n", escaped(&summary.title), summary.headline())];
    blocks.extend(summary.error.iter().map(|error| fenced(error.lines())));
    blocks.push("\n".to_owned());
    blocks.extend(
        summary.conclusion().iter().chain(&summary.scope()).map(|line| format!("- {}\n", escaped(line))),
    );
    blocks.push(fenced([summary.repeat.as_str()]));

    for run in summary.notable_records() {
        blocks.push(format!("\n### {}: {}\n", escaped(&run.scenario), run.verdicts.outcome()));
        blocks.extend(findings(run));
    }
    if !summary.results.plan.is_empty() {
        let rows = summary.results.plan.iter().map(|row| {
            let emphasis = if row.status == Status::Failed { "**" } else { "" };
            [escaped(&row.aim), escaped(&row.fault), format!("{emphasis}{}{emphasis}", row.status)]
        });
        blocks.push("\n### The plan\n".to_owned());
        blocks.extend(table(["Aim", "Fault", "Result"], rows));
    }
    document(blocks)
}

/// A block for each finding that has not held, one for the others, and the command that repeats the run.
fn findings(run: &RunRecord) -> Vec<String> {
    let mut blocks = Vec::new();
    let mut rest = Vec::new();
    for finding in run.verdicts.survived.iter().chain(&run.verdicts.happened) {
        let line = |sign: &str| format!("{sign} {}: {}", finding.expected, finding.observed);
        let head = match finding.answer() {
            Answer::Yes => {
                rest.push(line("✓"));
                continue;
            }
            Answer::Undecided => line("?"),
            Answer::No => line("✗"),
        };
        let details = finding.details().into_iter().map(|line| format!("    {line}"));
        blocks.push(fenced([head].into_iter().chain(details)));
    }

    rest.extend(run.verdicts.not_checked.iter().map(|gap| format!("- {gap}")));
    blocks.push(fenced([format!("repeat it: {}", run.repeat)].into_iter().chain(rest)));
    blocks
}

/// The head and each row as a block of its own.
fn table<const N: usize>(head: [&str; N], rows: impl Iterator<Item = [String; N]>) -> Vec<String> {
    let head = format!("\n| {} |\n|{}\n", head.join(" | "), "---|".repeat(N));
    [head].into_iter().chain(rows.map(|cells| format!("| {} |\n", cells.join(" | ")))).collect()
}

/// Only whole blocks are left out, so that no fence stays open.
fn document(blocks: Vec<String>) -> String {
    let mut text = String::new();
    for block in blocks {
        if text.len() + block.len() > MAX_BYTES {
            text += "\nThe rest is left out, since a comment can be no longer. The HTML report has it.\n";
            break;
        }
        text += &block;
    }
    text.trim_start().to_owned()
}

/// One line of text that has no markup. A comment after `@` keeps a place such as `db@lhr` from mentioning a user.
fn escaped(text: &str) -> String {
    let mut line = String::new();
    for char in without_forbidden_characters(text).chars() {
        match char {
            '\n' | '\t' => line.push(' '),
            '@' => line += "@<!-- -->",
            '\\' | '`' | '*' | '_' | '[' | ']' | '<' | '>' | '|' | '#' | '&' | '~' | '$' => {
                line.extend(['\\', char])
            }
            other => line.push(other),
        }
    }
    line
}

/// The fence is longer than any run of backticks in the text (CommonMark, section 4.5).
fn fenced(lines: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let all = lines.into_iter().map(|line| without_forbidden_characters(line.as_ref()));
    let all = Vec::from_iter(all).join("\n");
    let mut shown: Vec<String> = all.lines().take(MAX_LINES).map(shortened).collect();
    if all.lines().nth(MAX_LINES).is_some() {
        shown.push("…".to_owned());
    }

    let text = shown.join("\n");
    let longest = text.split(|char| char != '`').map(str::len).max().unwrap_or(0);
    let fence = "`".repeat(longest.max(2) + 1);
    format!("\n{fence}text\n{text}\n{fence}\n")
}

fn shortened(line: &str) -> String {
    match line.char_indices().nth(MAX_LINE_LENGTH) {
        Some((end, _)) => format!("{}…", &line[..end]),
        None => line.to_owned(),
    }
}
