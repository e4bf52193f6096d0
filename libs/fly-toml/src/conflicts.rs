//! Checks that compare several sections of a file.

use std::collections::BTreeSet;

use crate::model::AppConfig;
use crate::read::{PortClaim, Positions};
use crate::report::Report;
use crate::spelling::did_you_mean;

/// Reports every contradiction between sections.
pub(crate) fn check(config: &AppConfig, positions: &Positions, report: &mut Report<'_>) {
    check_ports(&positions.ports, report);
    check_groups(config, positions, report);
    check_portless_checks(config, positions, report);
}

/// No port of a protocol may be claimed twice, by one service or by several.
fn check_ports(claims: &[PortClaim], report: &mut Report<'_>) {
    for udp in [false, true] {
        let mut sorted: Vec<&PortClaim> = claims.iter().filter(|claim| claim.udp == udp).collect();
        sorted.sort_by_key(|claim| (*claim.range.start(), claim.span.start));
        // The claim with the highest last port so far. If any earlier claim overlaps the next one, this claim does.
        let mut widest: Option<&PortClaim> = None;
        for claim in sorted {
            if let Some(other) = widest.filter(|other| other.range.end() >= claim.range.start()) {
                let (first, second) =
                    if other.span.start <= claim.span.start { (other, claim) } else { (claim, other) };
                let message = format!(
                    "{} port {} is taken by {} already",
                    if udp { "UDP" } else { "TCP" },
                    claim.range.start(),
                    first.path
                );
                report.error(second.span.clone(), &second.path, message);
            }
            if widest.is_none_or(|other| other.range.end() < claim.range.end()) {
                widest = Some(claim);
            }
        }
    }
}

/// Sections must name process groups that exist. With `[processes]` every service must name one.
fn check_groups(config: &AppConfig, positions: &Positions, report: &mut Report<'_>) {
    let known: BTreeSet<&str> = config.groups().into_iter().collect();
    let unknown = |group: &str, report: &Report<'_>| {
        if known.contains(group) {
            return None;
        }
        let hint = if report.is_full() { String::new() } else { did_you_mean(group, known.iter().copied()) };
        Some(format!("there is no process group {group:?}{hint}"))
    };
    for (group, span, path) in &positions.groups {
        if let Some(message) = unknown(group, report) {
            report.error(span.clone(), path, message);
        }
    }
    // A mount of an unknown group has no effect, but the file stays valid.
    for (group, span, path) in &positions.mount_groups {
        if let Some(message) = unknown(group, report) {
            report.warn(span.clone(), path, message);
        }
    }
    if !config.processes.is_empty() {
        for (span, path) in &positions.without_groups {
            let message = "with [processes] a service needs `processes`, the groups it belongs to";
            report.error(span.clone(), path, message.into());
        }
    }
}

/// A top-level check without a port takes that of `http_service`, which must apply to the same process
/// groups.
fn check_portless_checks(config: &AppConfig, positions: &Positions, report: &mut Report<'_>) {
    let serves_http = |group: &str| {
        let http = config.http_service.as_ref();
        http.is_some_and(|http| config.applies_to(&http.settings.processes, group))
    };
    for (name, span, path) in &positions.portless_checks {
        let Some(check) = config.checks.get(name) else { continue };
        let mut groups: Vec<&str> = check.processes.iter().map(String::as_str).collect();
        if groups.is_empty() {
            groups.push(config.default_group());
        }
        if let Some(group) = groups.into_iter().find(|group| !serves_http(group)) {
            let message = format!(
                "this check needs a `port`: the group {group:?} has no http_service to take one from"
            );
            report.error(span.clone(), path, message);
        }
    }
}
