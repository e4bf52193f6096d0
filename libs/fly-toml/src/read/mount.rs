//! Checks of `[[mounts]]`. The section is kept as JSON.

use super::Positions;
use crate::report::Report;
use crate::tree::Value;
use crate::value::Fields;

/// Reports a mount that creates no volume because a key is missing, and collects the process groups that it
/// names.
pub(super) fn check(mut fields: Fields<'_>, positions: &mut Positions, report: &mut Report<'_>) {
    for name in ["source", "destination"] {
        if fields.take(name).is_none() {
            let message = format!("a mount without `{name}` has no effect");
            report.warn(fields.span.clone(), &fields.path, message);
        }
    }
    // Values of another type have been reported when the section was kept.
    let Some(item) = fields.take("processes") else { return };
    let Value::List(nodes) = &item.node.value else { return };
    for (index, node) in nodes.iter().enumerate() {
        if let Value::String(group) = &node.value {
            let path = format!("{}[{index}]", item.path);
            positions.mount_groups.push((group.clone(), node.span.clone(), path));
        }
    }
}
