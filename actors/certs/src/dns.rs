//! Looks up the DNS records of a host name. Nothing is cached, because a user who has just changed a record
//! wants to see the effect.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use hickory_resolver::config::{ConnectionConfig, NameServerConfig, ResolveHosts, ResolverConfig};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::{DnsError, NetError};
use hickory_resolver::proto::rr::{RData, Record, RecordType};
use hickory_resolver::{ResolverBuilder, TokioResolver};
use skein_cluster::BoxFuture;
use skein_model::HostName;
use skein_model::domain::Records;

/// The timeout for one attempt of a query. There are two attempts.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum number of records of one type that are used. The owner of the zone controls how many there
/// are.
const MAX_RECORDS: usize = 32;

/// A DNS resolver for the records of host names.
#[derive(Clone)]
pub struct Resolver(TokioResolver);

impl std::fmt::Debug for Resolver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Resolver")
    }
}

impl Resolver {
    /// Returns a resolver that uses these name servers. If there are none, it uses the host's name
    /// servers.
    ///
    /// # Errors
    /// A description of the problem if the host's configuration cannot be used.
    pub fn new(servers: &[SocketAddr]) -> Result<Self, String> {
        let runtime = TokioRuntimeProvider::default();
        let builder = if servers.is_empty() {
            TokioResolver::builder(runtime).map_err(|error| error.to_string())?
        } else {
            let servers = servers.iter().map(|server| {
                let mut connections = vec![ConnectionConfig::udp(), ConnectionConfig::tcp()];
                for connection in &mut connections {
                    connection.port = server.port();
                }
                NameServerConfig::new(server.ip(), true, connections)
            });
            let config = ResolverConfig::from_parts(None, vec![], servers.collect());
            TokioResolver::builder_with_config(config, runtime)
        };
        Self::build(builder)
    }

    fn build(mut builder: ResolverBuilder<TokioRuntimeProvider>) -> Result<Self, String> {
        let options = builder.options_mut();
        options.cache_size = 0;
        options.timeout = TIMEOUT;
        options.attempts = 1;
        options.preserve_intermediates = true;
        // Clients and certificate authorities see the records of the zone. The hosts file often has another address
        // for the host's own name.
        options.use_hosts_file = ResolveHosts::Never;
        builder.build().map(Self).map_err(|error| error.to_string())
    }

    /// Looks up all records of a host name that are needed to check and certify it.
    pub fn records<'a>(&'a self, host: &'a HostName) -> BoxFuture<'a, Records> {
        Box::pin(async move {
            let bare = host.as_str().trim_start_matches("*.");
            let challenge = format!("_acme-challenge.{bare}");
            let owner = format!("_fly-ownership.{bare}");
            let (a, aaaa, delegation, ownership, soa) = tokio::join!(
                self.look_up(host.as_str(), RecordType::A),
                self.look_up(host.as_str(), RecordType::AAAA),
                self.look_up(&challenge, RecordType::CNAME),
                self.look_up(&owner, RecordType::TXT),
                self.soa(bare),
            );
            let mut records = Records { soa, ..Records::default() };
            let answers = [a, aaaa, delegation, ownership].map(|answer| {
                answer.unwrap_or_else(|error| {
                    records.unanswered.get_or_insert(error);
                    vec![]
                })
            });
            let [a, aaaa, delegation, ownership] = &answers;
            records.addresses = a.iter().chain(aaaa).filter_map(address).collect();
            for alias in a.iter().chain(aaaa).filter_map(alias) {
                if !records.cname.contains(&alias) {
                    records.cname.push(alias);
                }
            }
            records.acme_challenge = delegation.iter().find_map(alias);
            records.ownership = ownership.iter().filter_map(text).collect();
            records
        })
    }

    async fn look_up(&self, name: &str, kind: RecordType) -> Result<Vec<Record>, String> {
        // The final dot prevents the resolver from adding search domains.
        match self.0.lookup(format!("{name}."), kind).await {
            Ok(found) => Ok(found.answers().iter().take(MAX_RECORDS).cloned().collect()),
            Err(error) if error.is_no_records_found() => Ok(vec![]),
            Err(error) => Err(format!("{kind} of {name}: {error}")),
        }
    }

    /// Returns the primary name server of a name's zone. It is only shown to users, as a hint where to
    /// change the records.
    async fn soa(&self, name: &str) -> Option<String> {
        let zone = match self.0.lookup(format!("{name}."), RecordType::SOA).await {
            Ok(found) => found.answers().iter().find_map(|record| {
                if let RData::SOA(soa) = &record.data { Some(soa.mname.clone()) } else { None }
            }),
            Err(NetError::Dns(DnsError::NoRecordsFound(none))) => none.soa.map(|soa| soa.data.mname.clone()),
            Err(_) => None,
        };
        zone.map(|name| without_final_dot(&name.to_utf8()))
    }
}

fn address(record: &Record) -> Option<IpAddr> {
    if let RData::A(address) = &record.data {
        Some(address.0.into())
    } else if let RData::AAAA(address) = &record.data {
        Some(address.0.into())
    } else {
        None
    }
}

fn alias(record: &Record) -> Option<String> {
    if let RData::CNAME(name) = &record.data { Some(without_final_dot(&name.0.to_utf8())) } else { None }
}

/// Returns the text of a TXT record. Its strings are joined without a separator.
fn text(record: &Record) -> Option<String> {
    let RData::TXT(txt) = &record.data else { return None };
    let bytes: Vec<u8> = txt.txt_data.iter().flat_map(|part| part.iter().copied()).collect();
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

fn without_final_dot(name: &str) -> String {
    name.trim_end_matches('.').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_file_of_the_host_is_ignored() {
        let resolver = Resolver::new(&["127.0.0.1:53".parse().unwrap()]).unwrap();
        assert_eq!(resolver.0.options().use_hosts_file, ResolveHosts::Never);
    }
}
