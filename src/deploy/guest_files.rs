//! Adds `[[files]]` and `[[statics]]` of the `fly.toml` to the configurations of Machines.

use std::collections::BTreeMap;
use std::io::Read as _;

use anyhow::Context as _;
use data_encoding::BASE64;
use fly_toml::AppConfig;
use serde_json::{Value, json};
use skein_machine::files::MAX_FILES_BYTES;
use skein_machine::validate::check_config;
use skein_model::machine::{GuestFile, Static};

use super::image_paths::is_executable;
use super::plan::Configs;
use super::sources::Sources;
use crate::out;

const EXECUTABLE_MODE: u32 = 0o755;

fn text(table: &Value, key: &str) -> Option<String> {
    table[key].as_str().filter(|text| !text.is_empty()).map(str::to_owned)
}

/// `places` has the directories that are elsewhere without the image. A mapping that Skein can't serve is left out with a
/// warning, because the app may serve its files too.
pub(super) fn add_statics(configs: &mut Configs, file: &AppConfig, places: &BTreeMap<String, String>) {
    let Some(mut probe) = configs.values().next().cloned() else { return };
    let mut statics = Vec::new();
    for table in file.tables("statics") {
        let [guest_path, url_prefix, tigris_bucket] =
            ["guest_path", "url_prefix", "tigris_bucket"].map(|key| text(table, key).unwrap_or_default());
        let guest_path = places.get(&guest_path).cloned().unwrap_or(guest_path);
        statics.push(Static { guest_path, url_prefix: url_prefix.clone(), tigris_bucket });
        probe.rest.insert("statics".to_owned(), json!(statics));
        if let Err(error) = check_config(&probe) {
            out::note(&format!("warning: the static files for {url_prefix:?} are left to the app: {error}"));
            statics.pop();
        }
    }
    for config in configs.values_mut().filter(|config| !statics.is_empty() && !config.services.is_empty()) {
        config.rest.insert("statics".to_owned(), json!(statics));
    }
}

/// # Errors
/// When a `local_path` can't be read, or the API would refuse the files.
pub(super) fn add_files(configs: &mut Configs, sources: Sources<'_>) -> anyhow::Result<()> {
    let mut all = Vec::new();
    for table in sources.file.tables("files") {
        let local = text(table, "local_path").map(|path| sources.directory.join(path));
        let mode = local.as_deref().is_some_and(is_executable).then_some(EXECUTABLE_MODE);
        let content = local.map(|path| {
            let mut bytes = Vec::new();
            let read = std::fs::File::open(&path)
                .and_then(|file| file.take(MAX_FILES_BYTES as u64 + 1).read_to_end(&mut bytes));
            read.map(|_| BASE64.encode(&bytes))
                .with_context(|| format!("read {} for [[files]]", path.display()))
        });
        let file = GuestFile {
            guest_path: text(table, "guest_path").unwrap_or_default(),
            raw_value: content.transpose()?.or_else(|| table["raw_value"].as_str().map(str::to_owned)),
            secret_name: text(table, "secret_name"),
            mode,
        };
        all.push((file, table["processes"].as_array().filter(|groups| !groups.is_empty())));
    }
    for (group, config) in configs.iter_mut().filter(|(_, config)| config.names_image()) {
        let is_of_group = |groups: &Vec<Value>| groups.iter().any(|name| name == group.as_str());
        let files: Vec<_> =
            all.iter().filter(|(_, groups)| groups.is_none_or(is_of_group)).map(|(file, _)| file).collect();
        if !files.is_empty() {
            config.rest.insert("files".to_owned(), json!(files));
            check_config(config).with_context(|| format!("process group {group}"))?;
        }
    }
    Ok(())
}
