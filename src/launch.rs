//! `skein launch`: writes the files with which Skein runs a repository.

mod compose;
mod directory;

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use data_encoding::HEXLOWER;
use fly_toml::quote_word;
use serde::Serialize;
use skein_launch::{Database, Note, NoteKind, Options};

use self::directory::{Directory, Outcome};
use crate::ctx::Ctx;
use crate::out;

#[derive(Debug, clap::Args)]
pub(crate) struct LaunchArgs {
    /// The directory of the project
    #[arg(default_value = ".")]
    directory: PathBuf,
    /// Adds a database as an app, and gives its URL to yours; may be repeated
    #[arg(long = "db", value_name = "KIND")]
    databases: Vec<DatabaseKind>,
    /// A Compose file, relative to the directory; may be repeated [default: compose.yaml or docker-compose.yml, with its override]
    #[arg(short, long = "file", value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Lets the apps have the address of this database, queue or mail server outside the project; may be repeated
    #[arg(long = "allow-host", value_name = "HOST")]
    allowed_hosts: Vec<String>,
    /// Replaces the files of an earlier launch
    #[arg(long)]
    force: bool,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum DatabaseKind {
    Postgres,
    Redis,
}

#[derive(Debug, Serialize)]
struct Report {
    notes: Vec<Note>,
    files: Vec<FileReport>,
    /// The command that starts the project.
    next: String,
}

#[derive(Debug, Serialize)]
struct FileReport {
    path: PathBuf,
    outcome: Outcome,
}

pub(crate) async fn run(args: LaunchArgs, ctx: &Ctx) -> anyhow::Result<()> {
    let directory = Directory::open(&args.directory)?;
    let compose = compose::read(&directory, args.files).await?;
    let databases = args.databases.iter().map(|kind| match kind {
        DatabaseKind::Postgres => Database::Postgres,
        DatabaseKind::Redis => Database::Redis,
    });
    let options = Options { databases: databases.collect(), allowed_hosts: args.allowed_hosts };
    let new_secret = || HEXLOWER.encode(&skein_entropy::secret::<32>());
    let launch = skein_launch::translate(&directory, compose.as_ref(), &options, &new_secret)?;

    // Nothing is written unless all files have a place.
    let mut files = Vec::new();
    for file in &launch.files {
        files.push(FileReport { path: file.path.clone(), outcome: directory.plan(file, args.force)? });
    }
    for (file, report) in launch.files.iter().zip(&files) {
        if matches!(report.outcome, Outcome::Written | Outcome::Replaced) {
            directory.write(file).with_context(|| format!("write {}", file.path.display()))?;
        }
    }

    let scenario = args.directory.join(&launch.scenario);
    let scenario = scenario.strip_prefix(Path::new(".")).unwrap_or(&scenario).to_string_lossy();
    let report = Report { notes: launch.notes, files, next: format!("skein up {}", quote_word(&scenario)) };
    if ctx.json { out::json(&report) } else { out::data(&describe(&report)) }
}

fn describe(report: &Report) -> String {
    let mut lines = Vec::new();
    for notes in report.notes.chunk_by(|one, other| one.kind == other.kind) {
        let heading = match notes[0].kind {
            NoteKind::Found => "Found:",
            NoteKind::Guessed => "Guessed:",
            NoteKind::LeftOut => "Left out:",
            NoteKind::Withheld => {
                "Withheld, so that no test reaches production (`--force --allow-host HOST` passes an address on):"
            }
            NoteKind::Uncommitted => {
                "Written to .skein, which Git ignores, because they have values from .env or the shell:"
            }
            NoteKind::Edit => "To do before the first start:",
        };
        lines.push(heading.to_owned());
        lines.extend(notes.iter().map(|note| format!("  {}: {}", note.subject, note.text)));
    }
    for (outcome, heading) in [
        (Outcome::Written, "Wrote:"),
        (Outcome::Replaced, "Replaced:"),
        (Outcome::Unchanged, "Unchanged:"),
        (Outcome::Kept, "Kept, so the lines above may not hold for them (--force replaces them):"),
    ] {
        let files = report.files.iter().filter(|file| file.outcome == outcome);
        let paths: Vec<_> = files.map(|file| file.path.to_string_lossy()).collect();
        if !paths.is_empty() {
            lines.push(format!("{heading}\n  {}", paths.join(", ")));
        }
    }
    lines.push(format!("Next:\n  {}", report.next));
    lines.join("\n")
}
