//! Table `dns` of `node.toml`: the node's DNS servers. `docs/concepts/dns.md` lists the keys.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use serde::{Deserialize, Deserializer, Serialize};
use skein_dns::answer::NameServer;

const DNS_PORT: u16 = 53;

/// Table `dns`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DnsSettings {
    /// The address of the private DNS server, for UDP and TCP. It answers like the nameserver of the default network of
    /// the organization `personal`. Default `127.0.0.1:0`: any free port, which is kept across restarts.
    pub bind: SocketAddr,
    /// Upstream resolvers for names outside the private network, as addresses with or without a port. When absent, the
    /// resolvers of this host; with an empty list, such names are refused.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "servers")]
    pub upstreams: Option<Vec<SocketAddr>>,
    /// Zones below `internal` that the upstream resolvers have, such as `ec2.internal`; none by default.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "zones")]
    pub forward_zones: Vec<String>,
    /// The address of the public DNS server for the base domain, for example `203.0.113.5:53`; none by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub public_bind: Option<SocketAddr>,
    /// The base domain's servers as its NS records name them, each with its addresses; the first by name is the
    /// zone's primary. By default the nodes that have `public_bind`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub name_servers: BTreeMap<String, Vec<IpAddr>>,
    /// The domains of the CAs that may issue certificates for the base domain; by default it has no CAA records.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub caa: Vec<String>,
    /// A database in the format of MaxMind with the places of addresses; none by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub geo_database: Option<PathBuf>,
    /// The most public responses over UDP to one network, or 0 for no limit. Default 200.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub responses_per_second: Option<u32>,
}

impl Default for DnsSettings {
    fn default() -> Self {
        Self {
            bind: super::loopback(),
            upstreams: None,
            forward_zones: Vec::new(),
            public_bind: None,
            name_servers: BTreeMap::new(),
            caa: Vec::new(),
            geo_database: None,
            responses_per_second: None,
        }
    }
}

impl DnsSettings {
    /// Whether all keys have their default values.
    pub(super) fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// The name servers of the base domain.
    pub fn servers(&self) -> Vec<NameServer> {
        let server = |(name, addresses): (&String, &Vec<IpAddr>)| NameServer {
            name: name.trim_end_matches('.').to_ascii_lowercase(),
            addresses: addresses.clone(),
        };
        self.name_servers.iter().map(server).collect()
    }

    /// Checks that the keys are consistent.
    ///
    /// # Errors
    /// Names the missing or wrong key.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        anyhow::ensure!(
            self.forward_zones.is_empty()
                || self.upstreams.as_ref().is_none_or(|servers| !servers.is_empty()),
            "`dns.forward_zones` needs upstream servers, but `dns.upstreams` is empty"
        );
        if let Some(bad) = self
            .caa
            .iter()
            .find(|name| name.starts_with('*') || name.parse::<skein_model::HostName>().is_err())
        {
            anyhow::bail!("`dns.caa` lists the domains of CAs, such as \"letsencrypt.org\", unlike {bad:?}");
        }
        let bad = self.name_servers.keys().find(|name| {
            let labels = name.trim_end_matches('.').split('.');
            name.len() > 253
                || !name.is_ascii()
                || labels.clone().any(|label| label.is_empty() || label.len() > 63)
        });
        anyhow::ensure!(
            bad.is_none(),
            "`dns.name_servers`: {:?} is not a valid server name",
            bad.map_or("", |name| name)
        );
        Ok(())
    }
}

fn servers<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<SocketAddr>>, D::Error> {
    let texts = Vec::<String>::deserialize(deserializer)?;
    let server = |text: &String| {
        let address = text.parse().or_else(|_| text.parse().map(|ip: IpAddr| SocketAddr::new(ip, DNS_PORT)));
        address.map_err(|_| {
            serde::de::Error::custom(format!(
                "{text:?} is not the address of a DNS server, such as \"9.9.9.9\""
            ))
        })
    };
    texts.iter().map(server).collect::<Result<_, _>>().map(Some)
}

fn zones<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    };
    let zone = |text: &String| {
        let zone = text.trim().trim_matches('.').to_ascii_lowercase();
        if zone.ends_with(".internal") && zone.split('.').all(is_label) {
            return Ok(zone);
        }
        Err(serde::de::Error::custom(format!(
            "{text:?} is not a zone below `internal`, such as \"ec2.internal\"; public names are forwarded anyway"
        )))
    };
    Vec::<String>::deserialize(deserializer)?.iter().map(zone).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(table: &str) -> Result<DnsSettings, String> {
        let keys: DnsSettings = toml::from_str(table).map_err(|error| error.to_string())?;
        keys.check().map_err(|error| error.to_string())?;
        Ok(keys)
    }

    #[test]
    fn upstreams_are_addresses_with_or_without_a_port() {
        assert_eq!(read("").unwrap(), DnsSettings::default());
        assert_eq!(read("upstreams = []").unwrap().upstreams, Some(Vec::new()));
        let upstreams = read("upstreams = [\"9.9.9.9\", \"[2001:db8::1]:5353\"]").unwrap().upstreams.unwrap();
        assert_eq!(upstreams, ["9.9.9.9:53".parse().unwrap(), "[2001:db8::1]:5353".parse().unwrap()]);
        assert!(read("upstreams = [\"dns.example\"]").unwrap_err().contains("dns.example"));
        assert!(read("upstream = []").unwrap_err().contains("upstream"));
    }

    #[test]
    fn names_of_servers_and_authorities_are_checked() {
        assert!(read("caa = [\"0 issue x\"]").unwrap_err().contains("letsencrypt.org"));
        let keys = "public_bind = \"0.0.0.0:53\"\nname_servers = { \"NS1.example.net.\" = [\"192.0.2.1\"] }";
        assert_eq!(read(keys).unwrap().servers()[0].name, "ns1.example.net");
        assert!(read("name_servers = { \"a..b\" = [] }").unwrap_err().contains("a..b"));
    }

    #[test]
    fn only_zones_below_internal_can_be_forwarded() {
        assert_eq!(read("forward_zones = ['EC2.Internal.']").unwrap().forward_zones, ["ec2.internal"]);
        for zone in ["", "internal", "_api.internal", "db.flycast", "a..internal", "*.ec2.internal"] {
            assert!(
                read(&format!("forward_zones = ['{zone}']")).unwrap_err().contains("not a zone"),
                "{zone}"
            );
        }
        assert!(read("forward_zones = ['ec2.internal']\nupstreams = []").unwrap_err().contains("upstreams"));
    }
}
