//! How much memory, processor time and disk space, and how many processes a Machine may use.

use std::num::NonZeroU32;

use serde::{Deserialize, Serialize};
use skein_model::machine::MachineConfig;

use crate::error::MachineError;

/// The processes and threads of a Machine with an image, unless the operator has set a number.
const PROCESSES_OF_IMAGES: u32 = 8_192;
const DEFAULT_ROOTFS_GB: u32 = 8;

/// Table `machines` of `node.toml`. Each key applies to all Machines, also to those without an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SizeSettings {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub default_memory_mb: Option<NonZeroU32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_memory_mb: Option<NonZeroU32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub default_cpus: Option<NonZeroU32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_cpus: Option<NonZeroU32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_processes: Option<NonZeroU32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub default_rootfs_gb: Option<NonZeroU32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_rootfs_gb: Option<NonZeroU32>,
}

/// `None` is no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Limits {
    pub(crate) memory_mb: Option<u32>,
    /// In addition to a limited memory.
    pub(crate) swap_mb: u32,
    pub(crate) cpus: Option<u32>,
    pub(crate) processes: Option<u32>,
}

/// The memory and the CPUs of a configuration. Go clients send 0 for a size that is not set.
fn stated(config: &MachineConfig) -> [Option<u32>; 2] {
    let sizes = config.guest.as_ref().map_or([None; 2], |guest| [guest.memory_mb, guest.cpus]);
    sizes.map(|size| size.filter(|size| *size > 0))
}

impl SizeSettings {
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Earlier versions have accepted any size, so that of a Machine without an image counts only where the operator
    /// has set a default.
    pub(crate) fn limits(&self, config: &MachineConfig) -> Limits {
        let has_image = config.pinned_image().is_some();
        let [memory_mb, cpus] = stated(config);
        let limit = |stated: Option<u32>, default: Option<NonZeroU32>, max: Option<NonZeroU32>| {
            let size = stated.filter(|_| has_image || default.is_some()).or(default.map(NonZeroU32::get));
            size.into_iter().chain(max.map(NonZeroU32::get)).min()
        };
        let memory_mb = limit(memory_mb, self.default_memory_mb, self.max_memory_mb);
        // The operator's greatest memory is also the greatest swap.
        let most_swap = self.max_memory_mb.map_or(u32::MAX, NonZeroU32::get);
        Limits {
            memory_mb,
            swap_mb: memory_mb.map_or(0, |_| config.swap_mb().min(most_swap)),
            cpus: limit(cpus, self.default_cpus, self.max_cpus),
            processes: self.max_processes.map(NonZeroU32::get).or(has_image.then_some(PROCESSES_OF_IMAGES)),
        }
    }

    /// The limit of the writable layer.
    pub(crate) fn rootfs_gb(&self, config: &MachineConfig) -> u32 {
        let size =
            config.rootfs_gb().unwrap_or(self.default_rootfs_gb.map_or(DEFAULT_ROOTFS_GB, NonZeroU32::get));
        self.max_rootfs_gb.map_or(size, |max| size.min(max.get()))
    }

    /// Refuses a new configuration that asks for more than a maximum.
    pub(crate) fn check(&self, config: &MachineConfig) -> Result<(), MachineError> {
        let [memory_mb, cpus] = stated(config);
        for (size, max, key) in [
            (memory_mb, self.max_memory_mb, "guest.memory_mb"),
            (cpus, self.max_cpus, "guest.cpus"),
            (config.rootfs_gb(), self.max_rootfs_gb, "rootfs.size_gb"),
        ] {
            if let Some((size, max)) = size.zip(max).filter(|(size, max)| *size > max.get()) {
                return Err(MachineError::Invalid(format!(
                    "{key} is {size}; this node allows at most {max}"
                )));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use skein_model::image::{Digest, PinnedImage};

    use super::*;

    #[test]
    fn stated_size_is_enforced_for_images_and_the_operators_for_all() {
        let config = |memory_mb: u32, has_image: bool| {
            let mut config: MachineConfig =
                serde_json::from_str(&format!(r#"{{"guest":{{"memory_mb":{memory_mb}}}}}"#)).unwrap();
            let image = PinnedImage { digest: Digest([0; 32]), is_directory: false, stop_signal: None };
            config.pin_image(has_image.then_some(&image));
            config
        };
        let settings = |default, max| SizeSettings {
            default_memory_mb: NonZeroU32::new(default),
            max_memory_mb: NonZeroU32::new(max),
            ..SizeSettings::default()
        };
        for (stated, has_image, default, max, expected) in [
            (256, true, 0, 0, Some(256)),
            (0, true, 0, 0, None),
            (256, false, 0, 0, None),
            (256, false, 0, 900, Some(900)),
            (256, false, 500, 0, Some(256)),
            (0, false, 500, 900, Some(500)),
            (999, true, 0, 900, Some(900)),
        ] {
            assert_eq!(
                settings(default, max).limits(&config(stated, has_image)).memory_mb,
                expected,
                "{stated} {default} {max}"
            );
        }
        assert_eq!(settings(0, 0).limits(&config(256, false)), Limits::default());
        assert!(
            settings(0, 900).check(&config(900, true)).is_ok()
                && settings(0, 900).check(&config(901, true)).is_err()
        );
    }
}
