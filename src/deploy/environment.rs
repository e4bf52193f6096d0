//! The current directory and `PATH` of the user who deploys an app, for its processes.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use skein_api_client::Client;
use skein_api_types::StatusJson;
use skein_model::machine::{DIRECTORY_KEY, PATH_KEY};

use crate::out;

/// Metadata that gives a process the current directory and `PATH` of the user who deploys it. Empty without the
/// operator's token, because only operators may set these.
pub(crate) async fn local_environment(client: &Client) -> anyhow::Result<BTreeMap<String, String>> {
    environment_in(client, &std::env::current_dir().context("find the current directory")?).await
}

/// The same for a process that runs in `directory`.
pub(super) async fn environment_in(
    client: &Client,
    directory: &Path,
) -> anyhow::Result<BTreeMap<String, String>> {
    let StatusJson { operator, .. } = client.status().await?;
    if !operator {
        return Ok(BTreeMap::new());
    }
    let mut paths = vec![directory.join("node_modules/.bin")];
    paths.retain(|path| path.is_dir());
    let inherited = std::env::var_os("PATH").unwrap_or_default();
    // Relative entries would point to other directories on the node.
    paths.extend(std::env::split_paths(&inherited).map(|path| std::path::absolute(&path).unwrap_or(path)));
    let path = std::env::join_paths(paths).context("read PATH")?;
    let (metadata, warnings) = metadata(directory.to_owned(), path);
    warnings.iter().for_each(|warning| out::note(warning));
    Ok(metadata)
}

/// Builds the metadata. A value that is not UTF-8 can't be sent in JSON, so it is left out, with a warning.
fn metadata(directory: PathBuf, path: OsString) -> (BTreeMap<String, String>, Vec<String>) {
    let mut metadata = BTreeMap::new();
    let mut warnings = Vec::new();
    match directory.into_os_string().into_string() {
        Ok(directory) => drop(metadata.insert(DIRECTORY_KEY.to_owned(), directory)),
        Err(directory) => warnings.push(format!(
            "warning: the app does not start in the current directory, because its path is not UTF-8: {}",
            directory.display()
        )),
    }
    match path.into_string() {
        Ok(path) => drop(metadata.insert(PATH_KEY.to_owned(), path)),
        Err(path) => warnings.push(format!(
            "warning: the app does not get the PATH of this shell, because it is not UTF-8: {}",
            path.display()
        )),
    }
    (metadata, warnings)
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStringExt as _;

    use super::*;

    #[test]
    fn directory_or_path_that_is_not_utf_8_causes_a_warning() {
        let (complete, warnings) = metadata("/shop".into(), "/bin".into());
        assert_eq!(complete.len(), 2);
        assert!(warnings.is_empty(), "{warnings:?}");
        let latin1 = || OsString::from_vec(b"/caf\xe9".to_vec());
        let (directory_only, warnings) = metadata("/shop".into(), latin1());
        assert_eq!(directory_only.into_keys().collect::<Vec<_>>(), [DIRECTORY_KEY]);
        assert!(warnings.len() == 1 && warnings[0].contains("PATH"), "{warnings:?}");
        let (path_only, warnings) = metadata(latin1().into(), "/bin".into());
        assert_eq!(path_only.into_keys().collect::<Vec<_>>(), [PATH_KEY]);
        assert!(warnings.len() == 1 && warnings[0].contains("current directory"), "{warnings:?}");
    }
}
