//! Starts a second process from a copy of a node's data directory, as happens when the disk of a server is cloned.

use std::{fs, io};

use crate::error::TestbedError;
use crate::node::Node;
use crate::starter::{Starter, config_path};
use crate::task::blocking;

/// The words in the log of a copy that has found its original.
const REFUSAL: &str = "runs already";
/// How often a copy is made. A database that the original writes to meanwhile may be unreadable in the copy.
const MAX_ATTEMPTS: u32 = 3;

/// Starts a copy of a running node, and waits until the copy has found the original and has ended. The copy's files are
/// removed.
///
/// # Errors
/// [`TestbedError::CopyRuns`] if the copy was not refused; it is then killed. [`TestbedError::Died`] if each copy ended
/// for another reason. Others if the files can't be copied.
pub(crate) async fn start_until_refused(starter: &Starter, original: &Node) -> Result<(), TestbedError> {
    for _ in 1..MAX_ATTEMPTS {
        match start_once(starter, original).await {
            Err(TestbedError::Died { .. }) => {}
            result => return result,
        }
    }
    start_once(starter, original).await
}

async fn start_once(starter: &Starter, original: &Node) -> Result<(), TestbedError> {
    let name = &original.spec.name;
    let copy = Node::new(original.spec.clone(), original.dir.with_file_name(format!("{name}-copy")));
    let dir = copy.dir.clone();
    let started = match blocking(|| copy_files(original, &copy)) {
        Ok(()) => starter.start_current_program(&copy).await,
        Err(error) => Err(TestbedError::io(format!("copy the files of {name} to {}", dir.display()))(error)),
    };
    // Kills the process if it still runs.
    drop(copy);
    let removed =
        blocking(|| fs::remove_dir_all(&dir)).map_err(TestbedError::io(format!("remove {}", dir.display())));
    match started {
        Err(TestbedError::Died { tail, .. }) if tail.contains(REFUSAL) => removed,
        Err(error) => Err(error),
        Ok(_) => Err(TestbedError::CopyRuns { node: name.clone() }),
    }
}

/// Copies the identity, the databases and the configuration. The directories of Machines and volumes are left out.
fn copy_files(original: &Node, copy: &Node) -> io::Result<()> {
    fs::create_dir(&copy.dir)?;
    for entry in fs::read_dir(&original.dir)? {
        let entry = entry?;
        if entry.file_type()?.is_file() && entry.path() != original.log() {
            fs::copy(entry.path(), copy.dir.join(entry.file_name()))?;
        }
    }
    let mut config: toml::Table = fs::read_to_string(config_path(copy))?.parse().map_err(io::Error::other)?;
    config.insert("data_dir".into(), copy.dir.display().to_string().into());
    fs::write(config_path(copy), config.to_string())
}
