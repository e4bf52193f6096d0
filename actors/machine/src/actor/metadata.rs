//! Changes the metadata of a configuration.

use skein_model::machine::{DIRECTORY_KEY, EXTERNAL_KEY, MachineConfig, PATH_KEY, RELEASE_KEY, ROLE_KEY};

use crate::config::privileged::USER_KEY;
use crate::error::MachineError;
use crate::state::message::MetadataChanges;

/// The longest key or value, in bytes.
const MAX_LENGTH: usize = 4_096;
const MAX_KEYS: usize = 256;

/// Applies changes to a configuration. They must not change what the Machine runs, because it is not
/// restarted.
pub(super) fn change(
    config: &MachineConfig,
    changes: MetadataChanges,
) -> Result<MachineConfig, MachineError> {
    let after = with_changes(config, changes)?;
    let differs = |key: &&str| after.metadata.get(*key) != config.metadata.get(*key);
    if [USER_KEY, EXTERNAL_KEY, DIRECTORY_KEY, PATH_KEY, RELEASE_KEY, ROLE_KEY].iter().any(differs) {
        return Err(MachineError::Argument(
            "this key determines what the Machine runs; update the Machine to change it".into(),
        ));
    }
    Ok(after)
}

fn with_changes(config: &MachineConfig, changes: MetadataChanges) -> Result<MachineConfig, MachineError> {
    let mut config = config.clone();
    for (key, value) in changes {
        let is_too_long = value.as_ref().is_some_and(|value| value.len() > MAX_LENGTH);
        if key.is_empty() || key.len() > MAX_LENGTH || is_too_long {
            return Err(MachineError::Argument(format!(
                "a metadata key has 1 to {MAX_LENGTH} bytes, and a value at most {MAX_LENGTH}"
            )));
        }
        match value.filter(|value| !value.is_empty()) {
            Some(value) => config.metadata.insert(key, value),
            None => config.metadata.remove(&key),
        };
    }
    if config.metadata.len() > MAX_KEYS {
        return Err(MachineError::Argument(format!("a Machine has at most {MAX_KEYS} metadata keys")));
    }
    Ok(config)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn null_removes_a_metadata_key_and_a_long_key_is_refused() {
        let metadata = BTreeMap::from([("role".into(), "primary".into()), ("old".into(), "x".into())]);
        let config = MachineConfig { metadata, ..MachineConfig::default() };
        let changes = |pairs: &[(&str, Option<&str>)]| {
            pairs.iter().map(|(key, value)| ((*key).to_owned(), value.map(str::to_owned))).collect()
        };
        let after =
            with_changes(&config, changes(&[("role", Some("replica")), ("old", Some("")), ("no", None)]));
        assert_eq!(after.unwrap().metadata, BTreeMap::from([("role".into(), "replica".into())]));
        for bad in [("", Some("x")), ("x", Some(&*"x".repeat(4_097)))] {
            assert!(
                matches!(with_changes(&config, changes(&[bad])), Err(MachineError::Argument(_))),
                "{bad:?}"
            );
        }
    }
}
