//! Remembers which host names were answered with which addresses, so that a fault can select a host by its name.
//!
//! An entry outlives its TTL, as the connections to its address do.

use std::net::IpAddr;
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use hickory_proto::rr::{Name, Record};
use lru::LruCache;

/// The address that was not resolved or used for the longest time is forgotten first.
const MAX_ADDRESSES: NonZeroUsize = NonZeroUsize::new(4_096).unwrap();
/// The latest names that are kept for one address.
const MAX_NAMES: usize = 16;

pub(crate) struct ResolvedNames(Mutex<LruCache<IpAddr, Arc<[String]>>>);

impl ResolvedNames {
    pub(crate) fn new() -> Self {
        let mut names = LruCache::unbounded();
        // `LruCache::new` would allocate all entries at once.
        names.resize(MAX_ADDRESSES);
        Self(Mutex::new(names))
    }

    /// Notes an answer, whose records are in the order of its chain of CNAMEs.
    pub(crate) fn add(&self, answers: &[Record]) {
        let mut chain: Vec<String> = answers.iter().map(|record| host_name(&record.name)).collect();
        chain.dedup();

        let mut known = self.lock();
        for address in answers.iter().filter_map(|record| record.data.ip_addr()) {
            let earlier = known.pop(&address).unwrap_or_default();
            let others = earlier.iter().filter(|name| !chain.contains(name));
            known.put(address, chain.iter().chain(others).take(MAX_NAMES).cloned().collect());
        }
    }

    /// The name that was asked for last comes first.
    pub(crate) fn of(&self, address: IpAddr) -> Arc<[String]> {
        self.lock().get(&address).cloned().unwrap_or_default()
    }

    fn lock(&self) -> MutexGuard<'_, LruCache<IpAddr, Arc<[String]>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn host_name(name: &Name) -> String {
    name.to_ascii().trim_end_matches('.').to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use hickory_proto::rr::RData;
    use hickory_proto::rr::rdata::CNAME;

    use super::*;

    fn record(name: &str, data: RData) -> Record {
        Record::from_rdata(Name::from_ascii(name).unwrap(), 60, data)
    }

    fn address(name: &str, number: u32) -> Record {
        record(name, RData::A(Ipv4Addr::from(number).into()))
    }

    fn names_of(names: &ResolvedNames, number: u32) -> String {
        names.of(Ipv4Addr::from(number).into()).join(" ")
    }

    #[test]
    fn address_keeps_the_names_of_its_chains_after_the_answer_has_changed() {
        let names = ResolvedNames::new();
        let alias = record("API.example.com.", RData::CNAME(CNAME(Name::from_ascii("cdn.test.").unwrap())));

        names.add(&[alias.clone(), address("cdn.test.", 1)]);
        names.add(&[alias, address("cdn.test.", 2), address("cdn.test.", 3)]);
        names.add(&[address("other.test.", 3)]);

        assert_eq!(names_of(&names, 1), "api.example.com cdn.test");
        assert_eq!(names_of(&names, 3), "other.test api.example.com cdn.test");
        assert_eq!(names_of(&names, 4), "");
    }

    #[test]
    fn oldest_addresses_and_names_are_forgotten() {
        let names = ResolvedNames::new();
        for number in 1..=5_000 {
            names.add(&[address(&format!("n{number}.test."), number), address("any.test.", 0)]);
        }
        assert_eq!(names_of(&names, 1), "");
        assert_eq!(names_of(&names, 0).split(' ').count(), MAX_NAMES);
    }
}
