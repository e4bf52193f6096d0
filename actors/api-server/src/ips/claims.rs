//! Gives an app ports of the servers, in place of a dedicated address.

use std::collections::BTreeSet;

use axum::http::HeaderMap;
use skein_api_types::releases::Target;
use skein_model::AppId;
use skein_model::cluster_view::ClusterView;
use skein_model::facts::{ADDRESSES_LEVEL, Allocation, App, Command, Facts, MAX_PUBLIC_PORTS, Refusal};
use skein_model::service::{PublicPort, ServicePorts};

use super::servers::{self, Trial};
use crate::ApiState;
use crate::auth::Caller;
use crate::error::ApiError;
use crate::release_target::read_target;
use crate::shares::Share;

const WAYS_OUT: &str = "choose another port, or give the app an address of its own (`skein ips pool add`)";

pub(super) fn allows_claims(facts: &Facts) -> bool {
    facts.is_on_servers() && facts.level() >= ADDRESSES_LEVEL
}

/// The ports of an app's Machines, and those of a release that is under way.
pub(crate) fn ports_of(state: &ApiState, app: AppId) -> Result<BTreeSet<ServicePorts>, ApiError> {
    let mut ports = state.node().reader.load().apps.get(&app).map(|view| view.ports()).unwrap_or_default();
    if let Some(release) = state.facts().latest_release(app).filter(|release| !release.status.has_ended()) {
        let Target { groups, .. } = read_target(release)?;
        ports.extend(ServicePorts::of(groups.values().map(|group| &group.config)));
    }
    Ok(ports)
}

/// Refuses ports that another app has claimed.
pub(super) fn check_unclaimed<'a>(
    facts: &Facts,
    app: AppId,
    ranges: impl IntoIterator<Item = &'a ServicePorts>,
) -> Result<(), Refusal> {
    let mut ports = ranges.into_iter().flat_map(|range| range.ports());
    let taken = ports.find(|port| facts.claimant(*port).is_some_and(|other| other != app));
    taken.map_or(Ok(()), |port| Err(Refusal::PortTaken(port)))
}

/// One of `wanted` at which another app is served by host name.
fn shared_by_others(
    cluster_view: &ClusterView,
    facts: &Facts,
    app: AppId,
    wanted: &BTreeSet<PublicPort>,
) -> Option<PublicPort> {
    cluster_view.apps.values().filter(|other| other.app.id != app).find_map(|other| {
        other.ports().into_iter().filter(|range| range.is_by_name()).find_map(|range| {
            let mut common =
                wanted.range(PublicPort::Tcp(range.first)..=PublicPort::Tcp(range.last)).copied();
            common.find(|port| facts.check_shared_port(other.app.id, *port, range.chain).is_ok())
        })
    })
}

/// Claims those of `ranges` whose clients send no host name, if every server that answers can open them.
pub(super) async fn claim(
    state: &ApiState,
    caller: &Caller,
    headers: &HeaderMap,
    app: &App,
    ranges: &BTreeSet<ServicePorts>,
) -> Result<Allocation, ApiError> {
    let _lock = state.share_locks.lock(app.org).await;
    let facts = state.facts();
    if !facts.is_on_servers() {
        return Err(ApiError::unprocessable("only servers have ports to claim; allocate an address instead"));
    }
    let own = ranges.iter().filter(|range| !range.is_by_name());
    let mut ports: BTreeSet<_> = own.flat_map(|range| range.ports().take(MAX_PUBLIC_PORTS + 1)).collect();
    if ports.len() > MAX_PUBLIC_PORTS {
        return Err(ApiError::unprocessable(format!("an app can claim at most {MAX_PUBLIC_PORTS} ports")));
    }
    // An app without Machines keeps its ports for the next ones.
    if ranges.is_empty()
        && let Some(claim) = facts.claim_of(app.id)
    {
        ports.clone_from(&claim.ports);
    }
    let share = Share::of_ports(app.org);
    let others = facts.apps().filter(|other| other.id != app.id && share.includes(&facts, other.id));
    let taken: usize =
        others.filter_map(|other| facts.claim_of(other.id)).map(|claim| claim.ports.len()).sum();
    share.check(caller, taken + ports.len())?;
    check_unclaimed(&facts, app.id, ranges)?;
    if let Some(port) = shared_by_others(&state.node().reader.load(), &facts, app.id, &ports) {
        return Err(ApiError::conflict(format!(
            "apps share the port {port} by host name; give it the handler `http`, `tls` or `pg_tls`, {WAYS_OUT}"
        )));
    }
    let trial = Trial { ports: ports.iter().copied().collect(), is_claimed: true };
    // A server that is unreachable must not block this. The reach of the app names it.
    let findings = servers::try_everywhere(state, headers, app, &[trial]).await?;
    if let Some(obstacle) = findings.obstacles.concat().first() {
        return Err(ApiError::conflict(format!("{obstacle}; {WAYS_OUT}")));
    }
    state.propose(Command::ClaimPorts { app: app.id, ports }).await?;
    let claimed = state.facts().allocations(app.id).into_iter().find(|allocation| allocation.is_claim);
    claimed
        .ok_or_else(|| ApiError::unavailable("this node does not have the claim yet; see `skein ips list`"))
}
