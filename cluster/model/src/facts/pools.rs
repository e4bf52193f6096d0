//! The public addresses of apps, and the pools from which dedicated ones are assigned.
//!
//! A cluster that never changed its pools uses those of its [`Settings`](super::Settings).

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use ulid::Ulid;

use super::command::{Outcome, Refusal};
use super::entrances::is_placeholder;
use super::fact::FactKey;
use super::level::ADDRESSES_LEVEL;
use super::tables::Facts;
use super::types::addresses::{Address, AddressKind, Pools};
use super::types::apps::AppChoice;
use crate::id::AppId;

impl Facts {
    /// The pools; `None` before the cluster is initialized.
    pub fn pools(&self) -> Option<Pools> {
        if let Some(pools) = &self.pools {
            return Some(Pools::clone(pools));
        }
        let settings = self.settings.as_ref()?;
        let [a, b, c] = settings.v4_pool;
        let v4 = Ipv4Net::new(Ipv4Addr::new(a, b, c, 0), 24).ok()?;
        let v6 = Ipv6Net::new(settings.v6_pool, 64).ok()?;
        Some(Pools { v4: vec![v4], v6 })
    }

    /// The pools whose addresses clients can use.
    pub fn reachable_pools(&self) -> Vec<IpNet> {
        self.pools().iter().flat_map(Pools::networks).filter(|pool| self.is_reachable(pool.addr())).collect()
    }

    /// The dedicated addresses that apps have in a network.
    pub fn addresses_in(&self, network: IpNet) -> impl Iterator<Item = &Arc<Address>> {
        self.addresses()
            .filter(move |address| address.kind != AddressKind::SharedV4 && network.contains(&address.ip))
    }

    /// The first dedicated IPv4 address of the pools that no app has.
    fn free_v4(&self, shared: Ipv4Addr) -> Result<Ipv4Addr, Refusal> {
        let pools = self.pools().ok_or(Refusal::NotInitialized)?;
        let is_of_server = |ip: Ipv4Addr| self.level() >= ADDRESSES_LEVEL && self.is_shared(ip.into());
        let free = |ip: &Ipv4Addr| {
            *ip != shared && !is_of_server(*ip) && self.dedicated_address((*ip).into()).is_none()
        };
        let found = pools.v4.iter().flat_map(Ipv4Net::hosts).find(free);
        found.ok_or_else(|| Refusal::PoolEmpty("dedicated IPv4 address".into()))
    }

    /// The next IPv6 address of the pool that no app has. The number in the address only grows, so released addresses
    /// are not assigned again.
    fn next_v6(&mut self) -> Result<IpAddr, Refusal> {
        let Pools { v6, .. } = self.pools().ok_or(Refusal::NotInitialized)?;
        loop {
            self.counters.v6 += 1;
            let host = u128::from(self.counters.v6);
            // A larger host part would change the network part.
            if host > u128::from(v6.hostmask()) {
                return Err(Refusal::PoolEmpty("dedicated IPv6 address".into()));
            }
            let ip = IpAddr::from(Ipv6Addr::from(u128::from(v6.network()) | host));
            // Skip addresses of an earlier pool that overlaps with this one.
            if self.dedicated_address(ip).is_none() {
                return Ok(ip);
            }
        }
    }

    /// All public addresses of apps, by address.
    pub fn addresses(&self) -> impl Iterator<Item = &Arc<Address>> {
        self.addresses.values()
    }

    /// The public addresses of an app, in the order dedicated IPv4, shared IPv4, IPv6.
    pub fn addresses_of(&self, app: AppId) -> Vec<&Arc<Address>> {
        let addresses: Vec<_> = self.addresses.values().filter(|address| address.app == app).collect();
        let of_kind = |kind| addresses.iter().copied().filter(move |address| address.kind == kind);
        [AddressKind::V4, AddressKind::SharedV4, AddressKind::V6].into_iter().flat_map(of_kind).collect()
    }

    /// The entry of a dedicated address, which names the app. `None` for the shared address.
    pub fn dedicated_address(&self, ip: IpAddr) -> Option<&Arc<Address>> {
        let first = AppId(Ulid(0));
        let (_, address) = self.addresses.range((ip, first)..).next()?;
        (address.ip == ip && address.kind != AddressKind::SharedV4).then_some(address)
    }

    pub(super) fn allocate(
        &mut self,
        app: AppId,
        kind: AddressKind,
        now_ms: u64,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        if !self.apps.contains_key(&app) {
            return Err(Refusal::NotFound("app".into()));
        }
        let settings = self.settings.clone().ok_or(Refusal::NotInitialized)?;
        let ip: IpAddr = match kind {
            AddressKind::SharedV4 => {
                self.record_choice(app, AppChoice::SharesPostgres, changed);
                let ip = IpAddr::V4(settings.shared_v4);
                if let Some(address) = self.addresses.get(&(ip, app)) {
                    return Ok(Outcome::Address(Address::clone(address)));
                }
                ip
            }
            AddressKind::V4 => self.free_v4(settings.shared_v4)?.into(),
            AddressKind::V6 => {
                changed.insert(FactKey::Counters);
                self.next_v6()?
            }
        };
        let address = Address { ip, app, kind, created_ms: now_ms };
        self.addresses.insert((ip, app), Arc::new(address.clone()));
        changed.insert(FactKey::Address(ip, app));
        Ok(Outcome::Address(address))
    }

    pub(super) fn release(
        &mut self,
        app: AppId,
        ip: IpAddr,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        self.addresses.remove(&(ip, app)).ok_or_else(|| Refusal::NotFound("address".into()))?;
        changed.insert(FactKey::Address(ip, app));
        Ok(Outcome::Done)
    }

    pub(super) fn add_pool(
        &mut self,
        network: IpNet,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        let mut pools = self.pools().ok_or(Refusal::NotInitialized)?;
        if pools.networks().any(|pool| pool == network) {
            return Ok(Outcome::Done);
        }
        if let Some(other) = pools.networks().find(|pool| pool.contains(&network) || network.contains(pool)) {
            return Err(Refusal::PoolOverlaps(network, other));
        }
        let of_nodes =
            self.nodes().map(|node| node.backhaul.ip()).chain(self.server_addresses.iter().copied());
        let of_egress = self.egress().flat_map(|pair| [pair.addresses.v4.into(), pair.addresses.v6.into()]);
        if let Some(ip) = of_nodes.chain(of_egress).find(|ip| network.contains(ip)) {
            return Err(Refusal::PoolHasServer(ip));
        }
        match network {
            IpNet::V4(network) => {
                pools.v4.retain(|pool| !is_placeholder(pool.addr().into()));
                pools.v4.push(network);
            }
            IpNet::V6(network) if is_placeholder(pools.v6.addr().into()) => pools.v6 = network,
            IpNet::V6(_) => return Err(Refusal::SecondIpv6Pool(pools.v6.into())),
        }
        self.set_pools(&pools, changed)
    }

    pub(super) fn remove_pool(
        &mut self,
        network: IpNet,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        let mut pools = self.pools().ok_or(Refusal::NotInitialized)?;
        if pools.networks().all(|pool| pool != network) {
            return Err(Refusal::NotFound(format!("pool {network}")));
        }
        if let Some((ip, app)) =
            self.addresses_in(network).find_map(|address| Some((address.ip, self.app(address.app)?)))
        {
            return Err(Refusal::PoolInUse(ip, app.name.clone()));
        }
        match network {
            IpNet::V4(network) if pools.v4 == [network] => pools.v4 = vec![Pools::PLACEHOLDER_V4],
            IpNet::V4(network) => pools.v4.retain(|pool| *pool != network),
            IpNet::V6(_) => pools.v6 = Pools::PLACEHOLDER_V6,
        }
        self.set_pools(&pools, changed)
    }

    pub(super) fn set_pools(
        &mut self,
        pools: &Pools,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        self.pools = Some(Arc::new(pools.clone()));
        changed.insert(FactKey::Pools);
        Ok(Outcome::Done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pools(v4: &[&str], v6: &str) -> Pools {
        Pools { v4: v4.iter().map(|net| net.parse().unwrap()).collect(), v6: v6.parse().unwrap() }
    }

    #[test]
    fn pools_with_addresses_that_cannot_be_public_are_refused() {
        assert_eq!(pools(&["203.0.113.0/24", "198.51.100.7/32"], "2001:db8::/64").check(), Ok(()));
        assert_eq!(pools(&[], "2001:db8::/112").check(), Ok(()));
        for (v4, v6, named) in [
            ("127.0.0.0/8", "2001:db8::/64", "127.0.0.0/8"),
            ("126.0.0.0/7", "2001:db8::/64", "126.0.0.0/7"),
            ("224.0.0.0/24", "2001:db8::/64", "224.0.0.0/24"),
            ("192.0.0.0/2", "2001:db8::/64", "192.0.0.0/2"),
            ("0.0.0.0/32", "2001:db8::/64", "0.0.0.0/32"),
            ("255.255.255.255/32", "2001:db8::/64", "255.255.255.255/32"),
            ("192.0.2.0/24", "fdaa:1::/64", "fdaa:1::/64"),
            ("192.0.2.0/24", "fc00::/7", "fc00::/7"),
            ("192.0.2.0/24", "2001:db8::/120", "2001:db8::/120"),
            ("192.0.2.0/24", "ff02::/64", "ff02::/64"),
            ("192.0.2.0/24", "fe00::/7", "fe00::/7"),
            ("192.0.2.0/24", "::/64", "::/64"),
        ] {
            let message = pools(&[v4], v6).check().unwrap_err().to_string();
            assert!(message.contains(named), "{message}");
        }
    }
}
