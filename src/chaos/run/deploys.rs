//! The deploys in a scenario's steps, and the place of the sample app's writes.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::Context as _;
use skein_api_types::ClusterJson;
use skein_chaos::{Load, Scenario, WritesPlace, option};

use crate::deploy::Deploy;

/// Completes the command line of a step. `deploy APP` repeats one of the `first` deploys, and `deploy -c FILE` with a
/// file beside the scenario runs in the directory of that file.
pub(super) fn complete(words: &[String], first: &[Deploy]) -> Vec<String> {
    let mut complete = words.to_vec();
    let [verb, app, options @ ..] = words else { return complete };
    if verb != "deploy" {
        return complete;
    }
    let text = |path: &Path| path.display().to_string();
    let Some(deploy) =
        first.iter().find(|deploy| deploy.app.as_ref().is_some_and(|name| name.as_str() == app))
    else {
        let config = option(words, ["-c", "--config"]).map(Path::new);
        // A single file of --config keeps its directory.
        let is_in_current =
            |path: &Path| first.iter().any(|deploy| deploy.config == path && deploy.directory.is_none());
        if let Some(config) = config
            && config.is_absolute()
            && app.starts_with('-')
            && !is_in_current(config)
        {
            complete.splice(1..1, config.ancestors().find(|path| path.is_dir()).map(text));
        }
        return complete;
    };
    complete.truncate(1);
    complete.extend(deploy.directory.as_deref().map(text));
    complete.push(format!("--config={}", text(&deploy.config)));
    complete.extend(option(options, ["-a", "--app"]).is_none().then(|| format!("--app={app}")));
    complete.extend(deploy.external.iter().map(|address| format!("--external={address}")));
    complete.extend(deploy.env.iter().map(|(name, value)| format!("--env={name}={value}")));
    complete
        .extend(deploy.image_cache.iter().map(|cache| format!("--image-cache={}", text(&cache.directory))));
    complete.extend_from_slice(options);
    if options.iter().all(|word| word != "--") {
        complete.push("--".to_owned());
        complete.extend_from_slice(&deploy.command);
    }
    complete
}

/// The place in which the sample app keeps the ids of writes. A directory is removed when this is dropped.
pub(super) struct WritesDirectory {
    pub(super) place: WritesPlace,
}

impl WritesDirectory {
    /// Returns `None` if the load only reads.
    pub(super) fn new(scenario: &Scenario, cluster: &ClusterJson) -> anyhow::Result<Option<Self>> {
        if scenario.loads.iter().all(Load::is_safe) {
            return Ok(None);
        }
        // A `portable` Machine has no file system of its own, so it can't use a volume if another user has started
        // the cluster. It gets a directory instead.
        if cluster.isolation != "portable" {
            return Ok(Some(Self { place: WritesPlace::Volume }));
        }
        let directory = std::env::temp_dir().join(format!("skein-writes-{:x}", fastrand::u64(..)));
        std::fs::create_dir(&directory).with_context(|| format!("make {}", directory.display()))?;
        // All users can add files, and remove only their own.
        let mode = std::fs::Permissions::from_mode(0o1777);
        std::fs::set_permissions(&directory, mode)
            .with_context(|| format!("open {}", directory.display()))?;
        Ok(Some(Self { place: WritesPlace::Directory(directory.display().to_string()) }))
    }
}

impl Drop for WritesDirectory {
    fn drop(&mut self) {
        if let WritesPlace::Directory(directory) = &self.place {
            // An error is ignored: the system removes old temporary files too.
            let _removed = std::fs::remove_dir_all(directory);
        }
    }
}
