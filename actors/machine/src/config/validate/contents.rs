//! Validates the fields `files`, `statics`, `schedule` and `standbys`.

use std::collections::BTreeSet;
use std::path::{Component, Path};

use crate::config::files::{self, MAX_FILES_BYTES};
use skein_model::machine::MachineConfig;

use super::error::{InvalidConfig, invalid};

/// Directories in which no volume can be mounted either. machine-init checks where a path really leads.
pub(super) const RESERVED_TREES: [&str; 3] = ["/.fly", "/proc", "/sys"];
const MAX_FILES: usize = 256;
/// As on the platform.
const MAX_STATICS: usize = 10;
const MAX_PATH: usize = 1_024;

pub(super) fn check(config: &MachineConfig) -> Result<(), InvalidConfig> {
    check_files(config)?;
    let is_set = |member| {
        config.rest.get(member).is_some_and(|value| {
            !value.is_null() && value != "" && value.as_array().is_none_or(|list| !list.is_empty())
        })
    };
    if is_set("schedule") && config.schedule().is_none() {
        return Err(invalid("schedule", "write hourly, daily, weekly or monthly"));
    } else if is_set("standbys") && config.standbys().is_empty() {
        return Err(invalid("standbys", "write a list of ids of Machines"));
    }
    let statics = config.statics().map_err(|error| invalid("statics", error.to_string()))?;
    if statics.len() > MAX_STATICS {
        return Err(invalid("statics", format!("at most {MAX_STATICS} are allowed")));
    }
    let mut prefixes = BTreeSet::new();
    for (index, mapping) in statics.iter().enumerate() {
        let at = |member| format!("statics[{index}].{member}");
        if !mapping.tigris_bucket.is_empty() {
            return Err(InvalidConfig::Unsupported {
                at: at("tigris_bucket"),
                feature: "static files in object storage are",
            });
        }
        check_path(&mapping.guest_path, at("guest_path"))?;
        if !prefixes.insert(mapping.url_prefix.trim_matches('/')) {
            return Err(invalid(at("url_prefix"), "another mapping has the same prefix"));
        }
    }
    Ok(())
}

fn check_files(config: &MachineConfig) -> Result<(), InvalidConfig> {
    let files = config.files().map_err(|error| invalid("files", error.to_string()))?;
    let mut bytes = 0;
    for (index, file) in files.iter().enumerate() {
        let at = format!("files[{index}]");
        check_path(&file.guest_path, format!("{at}.guest_path"))?;
        let secret = file.secret_name.as_ref().filter(|name| !name.is_empty());
        bytes += match (secret, file.raw_value.as_deref()) {
            (Some(_), None | Some("")) => 0,
            (None, Some(text)) => files::decode(text)
                .ok_or_else(|| invalid(format!("{at}.raw_value"), "it is no base64"))?
                .len(),
            (Some(_), Some(_)) | (None, None) => {
                return Err(invalid(at, "give either raw_value or secret_name"));
            }
        };
    }
    if files.len() > MAX_FILES || bytes > MAX_FILES_BYTES {
        return Err(invalid(
            "files",
            format!("at most {MAX_FILES} files of together {} MiB are allowed", MAX_FILES_BYTES >> 20),
        ));
    }
    Ok(())
}

fn check_path(text: &str, at: String) -> Result<(), InvalidConfig> {
    let path = Path::new(text);
    let is_reserved = RESERVED_TREES.iter().chain(&["/dev"]).any(|tree| path.starts_with(tree));
    let is_plain = text.len() <= MAX_PATH
        && !text.contains('\0')
        && path.components().all(|part| part != Component::ParentDir);
    match path.is_absolute() && is_plain && !is_reserved {
        true => Ok(()),
        false => {
            Err(invalid(at, "use an absolute path without `..`, outside of /.fly, /dev, /proc and /sys"))
        }
    }
}
