//! The reasons for which a project is not translated.

use std::io;
use std::path::PathBuf;

/// Why a project is not translated. No message contains a secret.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(
        "found no app here: there is no Compose file with a service, and no fly.toml, Dockerfile, Procfile, \
         bin/rails, manage.py or package.json. Name the app's directory, or a Compose file with --file"
    )]
    NoApp,
    #[error("read {}", path.display())]
    Read { path: PathBuf, source: io::Error },
    /// The diagnostics of a file, with their lines.
    #[error("{0}")]
    Syntax(String),
    #[error("{}: {problem}", path.display())]
    File { path: PathBuf, problem: String },
    #[error("the output of `compose config` has an unknown form; update Compose")]
    ComposeOutput(#[from] serde_json::Error),
    #[error("service {service:?}: {problem}")]
    Service { service: String, problem: String },
    #[error("the project already has such a database, as the app {app}; leave out `--db {database}`")]
    HasDatabase { app: String, database: &'static str },
}
