//! Writes the secrets of an app, in the form that `skein secrets import` reads.

use std::path::{Path, PathBuf};

use skein_model::SecretName;

use crate::app::App;
use crate::error::Error;
use crate::notes::{NoteKind, Notes};
use crate::project::Project;

/// The directory of all files with secrets or values of variables. Its own `.gitignore` keeps it out of commits.
pub(super) const DIRECTORY: &str = ".skein";

pub(super) fn path(app: &str) -> PathBuf {
    Path::new(DIRECTORY).join(format!("{app}.env"))
}

/// A random secret. That of an earlier launch is used again, because a database keeps its first password.
pub(crate) fn generated(
    project: &dyn Project,
    app: &str,
    name: &str,
    new_secret: &dyn Fn() -> String,
) -> Result<String, Error> {
    let text = project.read(path(app))?.unwrap_or_default();
    let earlier = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
    Ok(earlier.map_or_else(new_secret, |value| value.trim().trim_matches(['\'', '"']).to_owned()))
}

pub(super) fn text(app: &App, notes: &mut Notes) -> String {
    let mut text = String::new();
    for (name, value) in &app.secrets {
        match quote(value) {
            Some(value) if name.parse::<SecretName>().is_ok() => text += &format!("{name}={value}\n"),
            Some(_) => {
                notes.add(NoteKind::LeftOut, &app.name, format!("{name:?} can't be the name of a secret"))
            }
            None => notes.add(
                NoteKind::Edit,
                &app.name,
                format!(
                    "a file can't hold the value of {name}; set it with `skein secrets set -a {}`",
                    app.name
                ),
            ),
        }
    }
    text
}

/// The format has no escape for quotes or backslashes, so some values can't be written.
fn quote(value: &str) -> Option<String> {
    if !value.contains(['\'', '\n', '\r']) {
        Some(format!("'{value}'"))
    } else if !value.contains(['"', '\\']) {
        Some(format!("\"{}\"", value.replace('\n', "\\n").replace('\r', "\\r")))
    } else if !value.contains(['\'', '\r']) {
        Some(format!("'{value}'"))
    } else {
        let is_plain =
            !value.contains(['\n', '\r', '#']) && value.trim() == value && !value.starts_with(['\'', '"']);
        is_plain.then(|| value.to_owned())
    }
}
