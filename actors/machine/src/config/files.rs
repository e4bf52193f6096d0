//! The contents of the `files` of a configuration.

use std::collections::BTreeMap;

use data_encoding::BASE64_NOPAD;
use skein_model::machine::{GuestFile, MachineConfig};

use crate::protocol::WrittenFile;

/// All files of a Machine together, in bytes. They are part of the first message to machine-init.
pub const MAX_FILES_BYTES: usize = 1 << 20;
const DEFAULT_MODE: u32 = 0o644;

/// Decodes base64 as `base64` and PowerShell write it: with or without line breaks and padding.
pub fn decode(text: &str) -> Option<Vec<u8>> {
    let symbols: Vec<u8> = text.bytes().filter(|byte| !byte.is_ascii_whitespace() && *byte != b'=').collect();
    BASE64_NOPAD.decode(&symbols).ok()
}

/// # Errors
/// A message for the Machine's events. It contains no value of a secret.
pub(crate) fn contents(
    config: &MachineConfig,
    secrets: &BTreeMap<String, String>,
) -> Result<Vec<WrittenFile>, String> {
    let mut files = Vec::new();
    let mut bytes = 0;
    for GuestFile { guest_path, raw_value, secret_name, mode } in
        config.files().map_err(|error| format!("files: {error}"))?
    {
        let content = match secret_name.filter(|name| !name.is_empty()) {
            Some(name) => {
                let missing = || {
                    format!("{guest_path} needs the secret {name}; set it with `skein secrets set {name}=-`")
                };
                let value = secrets.get(&name).ok_or_else(missing)?;
                decode(value).ok_or_else(|| format!("the secret {name} for {guest_path} has to be base64"))?
            }
            None => decode(&raw_value.unwrap_or_default())
                .ok_or_else(|| format!("raw_value of {guest_path} is no base64"))?,
        };
        bytes += content.len();
        if bytes > MAX_FILES_BYTES {
            return Err(format!("the files of a Machine may have {} MiB together", MAX_FILES_BYTES >> 20));
        }
        let mode = mode.filter(|mode| *mode != 0).map_or(DEFAULT_MODE, |mode| mode & 0o777);
        files.push(WrittenFile { path: guest_path.into(), content, mode });
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_comes_from_the_configuration_or_from_a_secret() {
        let json = r#"{"files":[{"guest_path":"/a","raw_value":"aGk="},{"guest_path":"/b","secret_name":"KEY","mode":384}]}"#;
        let config: MachineConfig = serde_json::from_str(json).unwrap();
        let with = |value: &str| contents(&config, &[("KEY".to_owned(), value.to_owned())].into());
        let file = |path: &str, mode| WrittenFile { path: path.into(), content: b"hi".into(), mode };
        assert_eq!(with("aG\r\nk").unwrap(), [file("/a", 0o644), file("/b", 0o600)]);
        assert_eq!(with("hunter2!").unwrap_err(), "the secret KEY for /b has to be base64");
        assert!(contents(&config, &BTreeMap::new()).unwrap_err().contains("needs the secret KEY"));
    }
}
