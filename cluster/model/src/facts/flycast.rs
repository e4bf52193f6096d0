//! Flycast addresses: private addresses at which the proxy serves an app for the Machines and WireGuard peers of
//! one network. The network need not be the app's own one.
//!
//! Source: `networking/flycast` of `superfly/docs`.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use super::Facts;
use super::command::{Outcome, Refusal};
use super::fact::FactKey;
use super::types::addresses::{FlycastAddress, MAX_FLYCAST};
use crate::id::{AppId, NetworkId};
use crate::region::RegionCode;
use crate::sixpn;

impl Facts {
    /// The Flycast addresses of an app, the oldest first.
    pub fn flycast_of(&self, app: AppId) -> Vec<&Arc<FlycastAddress>> {
        let mut addresses: Vec<_> = self.flycast.values().filter(|address| address.app == app).collect();
        addresses.sort_by_key(|address| address.number);
        addresses
    }

    pub fn flycast_at(&self, ip: IpAddr) -> Option<&Arc<FlycastAddress>> {
        let IpAddr::V6(ip) = ip else { return None };
        let private_address = sixpn::PrivateAddress::of(ip).filter(|address| address.is_flycast())?;
        let found = self.flycast.get(&(private_address.network, private_address.number));
        // `PrivateAddress::of` ignores the last 16 bits of `ip`.
        found.filter(|address| address.ip() == ip)
    }

    /// The app with this dedicated or Flycast address. `None` for the shared address, because it leads to
    /// several apps.
    pub fn app_of_address(&self, ip: IpAddr) -> Option<AppId> {
        let dedicated = self.dedicated_address(ip).map(|address| address.app);
        dedicated.or_else(|| self.flycast_at(ip).map(|address| address.app))
    }

    /// Whether the proxy serves this address: a dedicated or Flycast address of an app, or the shared one.
    pub fn is_proxied(&self, ip: IpAddr) -> bool {
        let is_shared = self.settings().is_some_and(|settings| ip == settings.shared_v4);
        is_shared || self.app_of_address(ip).is_some()
    }

    pub(super) fn allocate_flycast(
        &mut self,
        app: AppId,
        network: NetworkId,
        region: Option<RegionCode>,
        created_ms: u64,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        if !self.apps.contains_key(&app) {
            return Err(Refusal::NotFound("app".into()));
        }
        if !self.networks.contains_key(&network) {
            return Err(Refusal::NotFound("network".into()));
        }
        if self.flycast_of(app).len() >= MAX_FLYCAST {
            return Err(Refusal::TooManyFlycast);
        }
        let number = self.last_flycast + 1;
        // The numbers from `FIRST_PEER` are those of WireGuard peers.
        if number >= sixpn::FIRST_PEER {
            return Err(Refusal::PoolEmpty("Flycast address".into()));
        }
        self.last_flycast = number;
        let address = FlycastAddress { network, number, app, region, created_ms };
        self.flycast.insert((network, number), Arc::new(address.clone()));
        changed.extend([FactKey::LastFlycast, FactKey::Flycast(network, number)]);
        Ok(Outcome::Flycast(address))
    }

    pub(super) fn release_flycast(
        &mut self,
        app: AppId,
        ip: Ipv6Addr,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        let address = self.flycast_at(ip.into()).filter(|address| address.app == app);
        let key = address.map(|address| (address.network, address.number));
        let key = key.ok_or_else(|| Refusal::NotFound("address".into()))?;
        self.flycast.remove(&key);
        changed.insert(FactKey::Flycast(key.0, key.1));
        Ok(Outcome::Done)
    }

    /// Releases all Flycast addresses of a destroyed app.
    pub(super) fn release_flycast_of(&mut self, app: AppId, changed: &mut BTreeSet<FactKey>) {
        let keys: Vec<_> =
            self.flycast_of(app).iter().map(|address| (address.network, address.number)).collect();
        for key in keys {
            self.flycast.remove(&key);
            changed.insert(FactKey::Flycast(key.0, key.1));
        }
    }
}

#[cfg(test)]
mod tests {
    use ulid::Ulid;

    use super::*;
    use crate::facts::{Command, Proposal};
    use crate::testing;

    const APP: AppId = AppId(Ulid(5));

    fn apply(state: &mut Facts, request: u128, command: Command) -> Result<Outcome, Refusal> {
        state.apply(&Proposal { request: Ulid(request), now_ms: 5, command }).0
    }

    #[test]
    fn flycast_address_leads_to_its_app_and_is_never_reused() {
        let mut state = testing::state([testing::create_app(APP, "shop")]);
        let network = state.app(APP).unwrap().network;
        let allocate = Command::AllocateFlycast { app: APP, network, region: None };
        let Ok(Outcome::Flycast(first)) = apply(&mut state, 100, allocate.clone()) else { panic!() };
        assert_eq!(state.app_of_address(first.ip().into()), Some(APP));
        let neighbour = Ipv6Addr::from(u128::from(first.ip()) + 1);
        assert_eq!(state.app_of_address(neighbour.into()), None);
        let release = |app| Command::ReleaseFlycast { app, ip: first.ip() };
        assert!(apply(&mut state, 101, release(AppId(Ulid(6)))).is_err(), "another app has the address");
        apply(&mut state, 102, release(APP)).unwrap();
        // The number is not reused after a restart either.
        let mut state = Facts::from_facts(state.facts());
        let Ok(Outcome::Flycast(second)) = apply(&mut state, 103, allocate) else { panic!() };
        assert_ne!(second.ip(), first.ip());
        assert_eq!(Facts::from_facts(state.facts()), state);
        apply(&mut state, 104, Command::DestroyApp { id: APP }).unwrap();
        assert_eq!(state.flycast_at(second.ip().into()), None);
    }

    #[test]
    fn flycast_address_needs_an_existing_network_and_apps_have_a_limit() {
        let mut state = testing::state([testing::create_app(APP, "shop")]);
        let missing = Command::AllocateFlycast { app: APP, network: NetworkId(99), region: None };
        assert_eq!(apply(&mut state, 100, missing), Err(Refusal::NotFound("network".into())));
        let network = state.app(APP).unwrap().network;
        let mut outcomes = (101..).map(|request| {
            apply(&mut state, request, Command::AllocateFlycast { app: APP, network, region: None })
        });
        assert!(outcomes.by_ref().take(MAX_FLYCAST).all(|outcome| outcome.is_ok()));
        assert_eq!(outcomes.next(), Some(Err(Refusal::TooManyFlycast)));
    }
}
