//! What a scenario can refer to outside its text: files, and apps that it does not describe.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use skein_model::AppName;

/// The default is that of a built-in scenario, which callers of the API can run. It has no access to this host.
#[derive(Default)]
pub struct Surroundings<'a> {
    pub files: Option<&'a dyn ProjectFiles>,
    /// The apps of the command line, or of the running cluster. If `None`, each app is assumed that a load names.
    pub apps: Option<Vec<AppName>>,
    /// Whether one of these takes the place of the sample app.
    pub replaces_sample_app: bool,
}

/// Reads the files that a scenario names, relative to its own.
pub trait ProjectFiles {
    /// Finds a directory. The empty path is the one at which paths begin.
    fn directory(&self, path: &str) -> Result<PathBuf, FileError>;
    /// Checks a `fly.toml`.
    fn app(&self, path: &str) -> Result<AppFile, FileError>;
    /// Checks a file with secrets.
    fn secrets(&self, path: &str) -> Result<PathBuf, FileError>;
    /// Finds a file or directory that a command of `skein` reads.
    fn argument(&self, path: &str) -> Result<PathBuf, FileError>;
}

/// A valid `fly.toml`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppFile {
    pub path: PathBuf,
    pub name: AppName,
    /// Whether a load can go to it.
    pub serves_http: bool,
    /// The names of its process groups.
    pub groups: Vec<String>,
    /// Whether it can't work with the isolation `portable`.
    pub needs_namespaces: bool,
}

#[derive(Debug, thiserror::Error)]
pub enum FileError {
    #[error("a built-in scenario names no file and no command on this host")]
    BuiltIn,
    #[error("there is no file {}; paths begin at the directory of the scenario", .0.display())]
    Missing(PathBuf),
    #[error("{0}")]
    Invalid(Box<dyn std::error::Error + Send + Sync>),
}

impl Surroundings<'_> {
    pub(super) fn files(&self) -> Result<&dyn ProjectFiles, FileError> {
        self.files.ok_or(FileError::BuiltIn)
    }
}
