//! Forwards queries for public names to upstream servers.
//!
//! The upstream servers are resolvers, so a response usually contains the target's records too. If a
//! response ends with a CNAME, this module asks for its target. A chain ends at a name that this cluster is
//! responsible for: private names never leave the node, and records for them are never accepted from outside.

mod resolv_conf;
mod servers;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use hickory_resolver::net::{DnsError, NetError};
use hickory_resolver::proto::op::ResponseCode;
use hickory_resolver::proto::rr::{Name, RData, Record, RecordType};
pub(crate) use resolv_conf::ResolvConf;
use servers::{Servers, TIMEOUT};
pub use servers::{Upstream, UpstreamError};
use skein_model::node_faults::DnsFaults;
use tokio::time::timeout;

/// The maximum number of further lookups for the targets of CNAMEs. A response can contain several CNAMEs, so
/// a chain may be longer.
const MAX_TARGET_LOOKUPS: usize = 8;

/// What the upstream servers have answered.
#[derive(Debug, Default)]
pub(crate) struct Reply {
    pub(crate) code: ResponseCode,
    pub(crate) answers: Vec<Record>,
    pub(crate) authority: Vec<Record>,
}

impl Reply {
    /// A reply without records.
    pub(crate) fn code(code: ResponseCode) -> Self {
        Self { code, ..Self::default() }
    }
}

/// Sends queries to the upstream servers, and caches their answers. The DNS actor owns and changes it, and queries
/// only use it.
pub(crate) struct Forwarder {
    servers: ArcSwap<Servers>,
    /// The delay that `skein chaos` adds to the servers' answers, in milliseconds.
    delay_ms: AtomicU64,
}

impl Forwarder {
    pub(crate) fn new(upstream: &Upstream) -> Self {
        Self { servers: ArcSwap::from_pointee(Servers::new(upstream)), delay_ms: AtomicU64::new(0) }
    }

    /// Replaces the servers, and empties the cache.
    pub(crate) fn set_upstream(&self, upstream: &Upstream) {
        self.servers.store(Arc::new(Servers::new(upstream)));
    }

    /// Replaces the injected faults of the servers.
    pub(crate) fn set_faults(&self, faults: DnsFaults) {
        // Longer than any timeout.
        let delay_ms = if faults.dead { u64::MAX } else { faults.delay_ms };
        self.delay_ms.store(delay_ms, Ordering::Relaxed);
    }

    /// Resolves a name within [`TIMEOUT`]. `is_own` returns whether this cluster is responsible for a name.
    pub(crate) async fn ask(
        &self,
        name: Name,
        kind: RecordType,
        is_own: impl Fn(&Name) -> bool + Send,
    ) -> Reply {
        timeout(TIMEOUT, self.follow_aliases(name, kind, is_own)).await.unwrap_or_else(|_| {
            tracing::debug!("the upstream DNS servers did not answer in time");
            Reply::code(ResponseCode::ServFail)
        })
    }

    async fn follow_aliases(
        &self,
        mut name: Name,
        kind: RecordType,
        is_own: impl Fn(&Name) -> bool + Send,
    ) -> Reply {
        let delay = Duration::from_millis(self.delay_ms.load(Ordering::Relaxed));
        let servers = self.servers.load_full();
        let mut answers = Vec::new();
        for _ in 0..=MAX_TARGET_LOOKUPS {
            match servers.lookup(name, kind, delay).await {
                Ok((queried_name, records)) => {
                    match append_chain(&mut answers, records, queried_name, kind, &is_own) {
                        Some(target) => name = target,
                        None => return Reply { answers, ..Reply::default() },
                    }
                }
                Err(NetError::Dns(DnsError::NoRecordsFound(no_records))) => {
                    let soa = no_records.soa.filter(|soa| !is_own(&soa.name)).map(|soa| {
                        let ttl = no_records.negative_ttl.unwrap_or(soa.ttl);
                        Record::from_rdata(soa.name, ttl, RData::SOA(soa.data))
                    });
                    let authority = soa.into_iter().collect();
                    return Reply { code: no_records.response_code, answers, authority };
                }
                Err(error) => {
                    tracing::debug!(%error, "no upstream DNS server answers");
                    return Reply::code(ResponseCode::ServFail);
                }
            }
        }
        Reply::code(ResponseCode::ServFail)
    }
}

/// Appends the records of `name` to `answers`: the chain of CNAMEs in order, then the records of the last
/// target (RFC 1034, section 4.3.2). `found` may be in any order. Returns the last target if `found` has no
/// records for it and this cluster is not responsible for it.
fn append_chain(
    answers: &mut Vec<Record>,
    mut found: Vec<Record>,
    mut name: Name,
    kind: RecordType,
    is_own: &impl Fn(&Name) -> bool,
) -> Option<Name> {
    let mut is_alias = false;
    loop {
        let is_final = |record: &Record| record.record_type() == kind || kind == RecordType::ANY;
        let (records, others): (Vec<_>, Vec<_>) =
            found.into_iter().partition(|record| record.name == name && is_final(record));
        if !records.is_empty() {
            answers.extend(records);
            return None;
        }
        found = others;
        let alias =
            found.iter().position(|record| record.name == name && matches!(record.data, RData::CNAME(_)));
        let Some(record) = alias.map(|at| found.swap_remove(at)) else {
            return is_alias.then_some(name);
        };
        if let RData::CNAME(target) = &record.data {
            name = target.0.clone();
        }
        answers.push(record);
        if is_own(&name) {
            return None;
        }
        is_alias = true;
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use hickory_resolver::proto::rr::rdata::{A, CNAME};

    use super::*;

    fn name(text: &str) -> Name {
        Name::from_ascii(text).unwrap()
    }

    fn alias(from: &str, to: &str) -> Record {
        Record::from_rdata(name(from), 60, RData::CNAME(CNAME(name(to))))
    }

    #[test]
    fn cname_chain_precedes_the_records_of_its_target() {
        let address = Record::from_rdata(name("c."), 60, RData::A(A(Ipv4Addr::LOCALHOST)));
        let first = alias("a.", "b.");
        let second = alias("B.", "c.");
        let is_own = |_: &Name| false;
        let mut answers = Vec::new();
        let found = vec![address.clone(), second.clone(), first.clone()];
        assert_eq!(append_chain(&mut answers, found, name("A."), RecordType::A, &is_own), None);
        assert_eq!(answers, [first.clone(), second, address]);

        let mut answers = Vec::new();
        assert_eq!(
            append_chain(&mut answers, vec![first.clone()], name("a."), RecordType::A, &is_own),
            Some(name("b."))
        );
        let mut answers = Vec::new();
        assert_eq!(
            append_chain(&mut answers, vec![first.clone()], name("a."), RecordType::CNAME, &is_own),
            None
        );
        assert_eq!(answers, [first]);
        let mut answers = Vec::new();
        let cycle = vec![alias("a.", "b."), alias("b.", "a.")];
        assert_eq!(append_chain(&mut answers, cycle, name("a."), RecordType::A, &is_own), Some(name("a.")));
    }

    #[test]
    fn chain_ends_at_a_name_of_this_cluster() {
        let first = alias("a.", "b.internal.");
        let second = alias("b.internal.", "c.");
        let address = Record::from_rdata(name("c."), 60, RData::A(A(Ipv4Addr::LOCALHOST)));
        let is_own = |target: &Name| *target == name("b.internal.");
        let mut answers = Vec::new();
        let found = vec![first.clone(), second, address];
        assert_eq!(append_chain(&mut answers, found, name("a."), RecordType::A, &is_own), None);
        assert_eq!(answers, [first]);
    }
}
