//! Translates a repository into a `fly.toml` for each of its apps, and a scenario that names them all.
//!
//! [`translate`] reads the repository through [`Project`] and returns the files to write, with notes for the user. It
//! starts no program and writes nothing. Compose reads its own files: the caller checks them with [`check_yaml`], runs
//! `docker compose config`, and passes the output as [`Compose`].

mod addresses;
mod app;
mod clients;
mod compose;
mod databases;
mod dockerfile;
mod error;
mod hosts;
mod known;
mod names;
mod notes;
mod options;
mod output;
mod procfile;
mod project;
mod source;
mod yaml;

#[cfg(test)]
mod tests;

pub use compose::Compose;
pub use databases::Database;
pub use error::Error;
pub use notes::{Note, NoteKind};
pub use options::Options;
pub use output::File;
pub use procfile::{ProcessType, Procfile};
pub use project::{Entry, Project};
pub use yaml::check_yaml;

use std::path::PathBuf;

use hosts::Hosts;
use names::Names;
use notes::Notes;

/// The result of a translation. It has no `Debug` output, because it contains secrets.
pub struct Launch {
    pub files: Vec<File>,
    pub notes: Vec<Note>,
    /// The path of the scenario among the files.
    pub scenario: PathBuf,
}

/// Translates a project. `new_secret` returns a random string of letters and digits.
///
/// # Errors
/// When the project has no app, or something in it has no faithful translation.
pub fn translate(
    project: &dyn Project,
    compose: Option<&Compose>,
    options: &Options,
    new_secret: &dyn Fn() -> String,
) -> Result<Launch, Error> {
    let mut notes = Notes::default();
    let mut names = Names::default();
    let mut hosts = Hosts::new(&options.allowed_hosts);

    let mut apps = match compose {
        Some(compose) => compose::apps(project, compose, &mut names, &mut hosts, &mut notes)?,
        None => Vec::new(),
    };
    if source::is_started_by(project, &apps) {
        source::note_unused(project, &apps, &mut notes);
    } else {
        let context = source::Context { project, hosts: &hosts, services: &apps, options, new_secret };
        apps.extend(source::app(&context, &mut names, &mut notes)?);
    }
    if apps.is_empty() {
        return Err(Error::NoApp);
    }
    for database in Database::ALL.into_iter().filter(|database| options.databases.contains(database)) {
        databases::add(database, &mut apps, project, &mut names, new_secret, &mut notes)?;
    }

    let files = output::files(project, &apps, &mut notes)?;
    Ok(Launch { files, notes: notes.finish(), scenario: output::scenario_path(&apps) })
}
