//! Positions that the checks across sections need beside the model.

use std::ops::{Range, RangeInclusive};

use crate::platform::Setting;
use crate::report::Report;
use crate::value::Fields;

/// Values of several sections that must agree. Each tuple ends with the position and the key path of the value.
#[derive(Default)]
pub(crate) struct Positions {
    /// Public ports, in the order of the file.
    pub(crate) ports: Vec<PortClaim>,
    /// Each process group that a service, a top-level check, `[[restart]]` or `[[vm]]` names.
    pub(crate) groups: Vec<(String, Range<usize>, String)>,
    /// Each process group that a mount names.
    pub(crate) mount_groups: Vec<(String, Range<usize>, String)>,
    /// Services that name no process group.
    pub(crate) without_groups: Vec<(Range<usize>, String)>,
    /// Top-level checks without a port, by name.
    pub(crate) portless_checks: Vec<(String, Range<usize>, String)>,
}

/// A public port or range of ports that an entry of `ports` or `http_service` claims.
#[derive(Debug, Clone)]
pub(crate) struct PortClaim {
    pub(crate) udp: bool,
    pub(crate) range: RangeInclusive<u16>,
    pub(crate) span: Range<usize>,
    pub(crate) path: String,
}

/// Reads `processes` of a section: the process groups that it applies to.
pub(super) fn groups(
    fields: &mut Fields<'_>,
    positions: &mut Positions,
    report: &mut Report<'_>,
) -> Vec<String> {
    let Some(item) = fields.take("processes") else { return Vec::new() };
    let mut groups = Vec::new();
    for item in item.list("a list of process groups such as [\"app\"]", report).unwrap_or_default() {
        let Some(name) = item.string("a process group", report) else { continue };
        if report.check_setting(Setting::ProcessGroup(&name), item.span(), &item.path) {
            positions.groups.push((name.clone(), item.span(), item.path));
            groups.push(name);
        }
    }
    groups
}
