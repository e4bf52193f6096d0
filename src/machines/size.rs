//! The options for the size of one Machine.

use clap::Args;
use fly_toml::Preset;
use skein_model::machine::MachineConfig;

use crate::app_arg::{memory, size};

#[derive(Debug, Args)]
pub(super) struct SizeArgs {
    /// A size such as shared-cpu-2x
    #[arg(long, value_name = "SIZE", value_parser = size)]
    vm_size: Option<Preset>,
    /// Megabytes, or a size such as 1gb
    #[arg(long, value_name = "SIZE", value_parser = memory)]
    vm_memory: Option<u32>,
    /// The number of CPUs
    #[arg(long, value_name = "COUNT")]
    vm_cpus: Option<u32>,
}

impl SizeArgs {
    pub(super) fn apply(&self, config: &mut MachineConfig) {
        if let Some(preset) = &self.vm_size {
            let guest = config.guest.get_or_insert_default();
            guest.cpu_kind = Some(preset.cpu_kind.to_owned());
            guest.cpus = Some(preset.cpus);
            guest.memory_mb = Some(preset.memory_mb);
        }
        if self.vm_memory.is_some() {
            config.guest.get_or_insert_default().memory_mb = self.vm_memory;
        }
        if self.vm_cpus.is_some() {
            config.guest.get_or_insert_default().cpus = self.vm_cpus;
        }
    }
}
