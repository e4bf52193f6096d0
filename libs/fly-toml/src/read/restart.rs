//! `[[restart]]`: whether a process that exited is started again.

use super::positions::{Positions, groups};
use crate::model::RestartSection;
use crate::report::Report;
use crate::value::Fields;

pub(super) fn restart(
    mut fields: Fields<'_>,
    positions: &mut Positions,
    report: &mut Report<'_>,
) -> Option<RestartSection> {
    let policy = fields.take("policy").map(|item| item.one_of(&["always", "on-failure", "never"], report));
    if policy.is_none() {
        let message = "a `policy` is needed: \"always\", \"on-failure\" or \"never\"".into();
        report.error(fields.span.clone(), &fields.path, message);
    }
    let retries = fields.take("retries").and_then(|item| item.positive_integer(1_000_000, report));
    let processes = groups(&mut fields, positions, report);
    fields.finish(report);
    Some(RestartSection { policy: policy.flatten()?, retries, processes })
}
