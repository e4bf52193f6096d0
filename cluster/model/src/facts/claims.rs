//! The ports of the shared addresses. Apps share those whose clients send a host name, and claim the others.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use super::command::{Outcome, Refusal};
use super::fact::{Fact, FactKey};
use super::tables::Facts;
use super::types::addresses::PortClaim;
use super::types::apps::AppChoice;
use crate::id::AppId;
use crate::service::{HandlerChain, PublicPort};

/// Why a port of the shared addresses does not lead to an app.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClosedPort {
    /// The app has not asked for the shared address.
    NotShared,
    NotClaimed,
    /// Another app has claimed it.
    Taken(PublicPort),
}

impl Facts {
    pub fn claim_of(&self, app: AppId) -> Option<&Arc<PortClaim>> {
        self.claims.get(&app)
    }

    /// The app that has claimed a port.
    pub fn claimant(&self, port: PublicPort) -> Option<AppId> {
        self.claimed_ports.get(&port).copied()
    }

    /// The app that has this port for itself, by its address or by a claim.
    pub fn app_at(&self, ip: IpAddr, port: PublicPort) -> Option<AppId> {
        self.app_of_address(ip).or_else(|| if self.is_shared(ip) { self.claimant(port) } else { None })
    }

    /// Whether the app's host names lead to it at the shared addresses.
    pub fn uses_shared(&self, app: AppId) -> bool {
        self.settings().is_some_and(|settings| self.addresses.contains_key(&(settings.shared_v4.into(), app)))
            || self.claims.contains_key(&app)
    }

    /// Checks that the shared addresses lead to a port of an app, which has these handlers.
    pub fn check_shared_port(
        &self,
        app: AppId,
        port: PublicPort,
        chain: HandlerChain,
    ) -> Result<(), ClosedPort> {
        let shares_postgres =
            || self.claims.contains_key(&app) || self.choices.contains(&(app, AppChoice::SharesPostgres));
        match self.claimant(port) {
            Some(claimant) if claimant == app => Ok(()),
            Some(_) => Err(ClosedPort::Taken(port)),
            None if chain.identified_by().is_none() => Err(ClosedPort::NotClaimed),
            None if self.uses_shared(app) && (chain != HandlerChain::PgTls || shares_postgres()) => Ok(()),
            None => Err(ClosedPort::NotShared),
        }
    }

    pub(super) fn claim_ports(
        &mut self,
        app: AppId,
        ports: &BTreeSet<PublicPort>,
        now_ms: u64,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        self.app(app).ok_or_else(|| Refusal::NotFound("app".into()))?;
        if let Some(port) = ports.iter().find(|port| self.claimant(**port).is_some_and(|other| other != app))
        {
            return Err(Refusal::PortTaken(*port));
        }
        let created_ms = self.claim_of(app).map_or(now_ms, |claim| claim.created_ms);
        Ok(self.put(Fact::PortClaim(PortClaim { app, ports: ports.clone(), created_ms }), changed))
    }

    pub(super) fn release_ports(
        &mut self,
        app: AppId,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        self.remove_claim(app).ok_or_else(|| Refusal::NotFound("address".into()))?;
        changed.insert(FactKey::PortClaim(app));
        Ok(Outcome::Done)
    }

    pub(super) fn insert_claim(&mut self, claim: PortClaim) {
        self.remove_claim(claim.app);
        self.claimed_ports.extend(claim.ports.iter().map(|port| (*port, claim.app)));
        self.claims.insert(claim.app, Arc::new(claim));
    }

    pub(super) fn remove_claim(&mut self, app: AppId) -> Option<Arc<PortClaim>> {
        let claim = self.claims.remove(&app)?;
        for port in &claim.ports {
            self.claimed_ports.remove(port);
        }
        Some(claim)
    }
}
