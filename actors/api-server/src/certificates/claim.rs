//! Ownership of host names: the first app to claim a name gets it, unless another app proves ownership through DNS.

use skein_clock as clock;
use skein_model::domain::{ExpectedRecords, Proof, Records, due};
use skein_model::facts::{Command, Facts, HostnameEntry};
use skein_model::tls::is_local;
use skein_model::{AppId, HostName};

use crate::ApiState;
use crate::auth::Caller;
use crate::error::ApiError;

/// Assigns the host name to the app. If another app has it, DNS is checked: the name moves only when its records point
/// to this app and no longer to the other. With `vouch`, an operator of a cluster whose names are not in public DNS
/// confirms that a free name belongs to the app.
pub(super) async fn claim(
    state: &ApiState,
    caller: &Caller,
    (app, name): (AppId, &HostName),
    acme: bool,
    vouch: bool,
) -> Result<(), ApiError> {
    let facts = state.facts();
    let local = facts.settings().is_some_and(|settings| is_local(&settings.base_domain));
    let other_claim = facts.hostname(name.as_str()).filter(|hostname| hostname.app != app);
    let (proof, from) = match other_claim {
        Some(current) => (Some(prove_ownership(state, &facts, current, app).await?), Some(current.app)),
        None if !caller.is_operator() => (None, None),
        None if local => (vouch.then_some(Proof::Operator), None),
        None => {
            let hostname = HostnameEntry { name: name.clone(), app, acme, created_ms: clock::unix_ms() };
            (prove_as_operator(state, &facts, &hostname).await, None)
        }
    };
    let name = name.clone();
    state.propose(Command::ClaimHostname { app, name, acme, proof, from }).await?;
    Ok(())
}

/// Looks for a proof that counts only for the operator. Later checks of DNS do not know who has added the name.
async fn prove_as_operator(state: &ApiState, facts: &Facts, hostname: &HostnameEntry) -> Option<Proof> {
    let expected = ExpectedRecords::for_operator(facts, hostname)?;
    if expected == ExpectedRecords::of(facts, hostname)? {
        return None;
    }
    expected.proof(&state.node().resolver.records(&hostname.name).await)
}

/// Checks that the DNS records of the name point to `app` and no longer to the app that has the name now.
async fn prove_ownership(
    state: &ApiState,
    facts: &Facts,
    current: &HostnameEntry,
    app: AppId,
) -> Result<Proof, ApiError> {
    let claimed = HostnameEntry { app, ..current.clone() };
    let (Some(claimant), Some(owner)) =
        (ExpectedRecords::of(facts, &claimed), ExpectedRecords::of(facts, current))
    else {
        return Err(ApiError::not_found("app"));
    };
    let records = state.node().resolver.records(&current.name).await;
    let is_contested = owner.needs_no_proof || owner.proof_naming_the_app(&records).is_some();
    let proof = if is_contested { None } else { claimant.proof_naming_the_app(&records) };
    proof.ok_or_else(|| {
        ApiError::conflict(format!(
            "the host name \"{}\" belongs to another app; if it is yours, make the TXT record _fly-ownership.{} \
             \"{}\" and add the name again",
            current.name, claimant.bare, claimant.ownership[0]
        ))
    })
}

/// Looks up the DNS records of a host name and stores the result in the cluster store: proof of ownership, missing
/// records, and a new attempt to order a certificate.
pub(super) async fn look_up_records(
    state: &ApiState,
    app: AppId,
    name: &HostName,
) -> Result<Records, ApiError> {
    let records = state.node().resolver.records(name).await;
    let facts = state.facts();
    let not_found = || ApiError::not_found("certificate");
    let hostname =
        facts.hostname(name.as_str()).filter(|hostname| hostname.app == app).ok_or_else(not_found)?;
    let expected = ExpectedRecords::of(&facts, hostname).ok_or_else(not_found)?;
    let proof = expected.proof(&records);
    if let Some(proof) = proof.filter(|proof| facts.proof(name.as_str()) != Some(*proof)) {
        state.propose(Command::ProveHostname { app, name: name.clone(), proof }).await?;
    }
    let trouble = if hostname.acme {
        expected.trouble(&records)
    } else {
        (proof.is_none() && !expected.needs_no_proof).then(|| expected.ownership_trouble(&records))
    };
    let previous = facts.issuance(name.as_str()).map(|issuance| &**issuance);
    let configured = expected.configured(&records);
    let issuance = due::after_check(previous, name, trouble, configured, clock::unix_ms());
    if previous != Some(&issuance) {
        state.propose(Command::PutIssuance { issuance }).await?;
    }
    Ok(records)
}
