//! `[[vm]]`: the size of Machines.

use std::collections::BTreeMap;

use super::positions::{Positions, groups};
use crate::kept;
use crate::model::VmSection;
use crate::platform::Setting;
use crate::report::Report;
use crate::sizes::{amount, preset, presets};
use crate::spelling::did_you_mean;
use crate::tree::{Value, short};
use crate::value::{Fields, Item};

/// The maximum memory that is accepted, in mebibytes; more than any Machine has.
const MAX_MEMORY_MB: u32 = 1 << 24;

pub(super) fn vm(mut fields: Fields<'_>, positions: &mut Positions, report: &mut Report<'_>) -> VmSection {
    let mut vm = VmSection {
        size: fields.take_filled("size").and_then(|item| size(&item, report)),
        cpu_kind: fields
            .take_filled("cpu_kind")
            .and_then(|item| item.one_of(&["shared", "performance"], report)),
        cpus: fields.take("cpus").and_then(|item| item.positive_integer(1024, report)),
        memory_mb: fields.take("memory_mb").and_then(|item| item.positive_integer(MAX_MEMORY_MB, report)),
        processes: groups(&mut fields, positions, report),
        kept: BTreeMap::new(),
    };
    if let Some(item) = fields.take_filled("memory") {
        // As in flyctl, `memory_mb` wins.
        let memory = memory(&item, report);
        vm.memory_mb = vm.memory_mb.or(memory);
    }
    let sizes = [
        ("size", vm.size.is_some()),
        ("cpus", vm.cpus.is_some()),
        ("memory", vm.memory_mb.is_some()),
        ("memory_mb", vm.memory_mb.is_some()),
    ];
    for (name, is_set) in sizes {
        if let Some(span) = fields.span_of(name).filter(|_| is_set) {
            report.check_setting(Setting::MachineSize, span, &format!("{}.{name}", fields.path));
        }
    }
    fields.keep_all(kept::VM, &mut vm.kept, report);
    fields.finish(report);
    vm
}

/// The name of a preset.
fn size(item: &Item<'_>, report: &mut Report<'_>) -> Option<String> {
    let text = item.string("a size such as \"shared-cpu-1x\"", report)?;
    if preset(&text).is_none() {
        let names: Vec<&str> = presets().map(|preset| preset.name).collect();
        let list = names.join(", ");
        let hint = did_you_mean(&text, names.iter().copied());
        let message = format!("there is no size {:?}{hint}; the sizes are {list}", short(&text));
        report.error(item.span(), &item.path, message);
        return None;
    }
    Some(text)
}

/// An amount of memory in mebibytes: a number, or a string such as `512mb` or `1.5gb`.
fn memory(item: &Item<'_>, report: &mut Report<'_>) -> Option<u32> {
    let Value::String(text) = &item.node.value else { return item.integer(1..=MAX_MEMORY_MB, report) };
    let value = amount(text, 1024, 2).map(|mebibytes| mebibytes as u32);
    let value = value.filter(|value| (1..=MAX_MEMORY_MB).contains(value));
    if value.is_none() {
        item.report_mismatch("a size such as \"512mb\" or \"1gb\"", report);
    }
    value
}
