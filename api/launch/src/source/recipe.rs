//! How an app of some framework runs.

use crate::project::Project;

/// What a recipe depends on.
pub(super) struct Facts<'a> {
    pub(super) project: &'a dyn Project,
    pub(super) app: &'a str,
    pub(super) has_postgres: bool,
    pub(super) has_dockerfile: bool,
}

#[derive(Debug, Default)]
pub(super) struct Recipe {
    /// The framework, and the file that shows it.
    pub(super) found: &'static str,
    pub(super) port: u16,
    /// Applies if no Dockerfile or Procfile has a command. It is empty if a deploy finds it in `package.json`.
    pub(super) command: Vec<String>,
    pub(super) release_command: Vec<String>,
    pub(super) env: &'static [(&'static str, &'static str)],
    /// The name of a secret that gets a random value.
    pub(super) secret: Option<&'static str>,
    pub(super) load_path: Option<&'static str>,
    /// What the user has to change in the app.
    pub(super) edits: Vec<String>,
}

/// Splits a command without quotes.
pub(super) fn words(line: &str) -> Vec<String> {
    line.split(' ').map(str::to_owned).collect()
}

/// The lines of Ruby or Python that are no comments, without their indentation.
pub(super) fn code_lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().map(str::trim).filter(|line| !line.starts_with('#'))
}
