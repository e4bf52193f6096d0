//! `app_ports`: the ports of this server that apps may have.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};
use skein_model::machine::MachineConfig;

/// The usual ports of a server's own services: SSH, SMTP, DNS, DHCP, the port mapper, NTP, SNMP, BGP, chrony,
/// DHCPv6, Docker, multicast DNS, LLMNR and the node exporter of Prometheus.
const SERVER_PORTS: [u16; 17] =
    [22, 25, 53, 67, 68, 111, 123, 161, 179, 323, 546, 547, 2375, 2376, 5353, 5355, 9100];

/// The public ports that apps may have, for TCP and UDP alike. Without a list, tenants may have all but
/// `SERVER_PORTS`, and other organizations all.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct AppPorts(Option<Vec<PortRange>>);

impl AppPorts {
    pub fn is_default(&self) -> bool {
        self.0.is_none()
    }

    /// Whether an app may have a port. `is_tenant` is [`skein_model::facts::Facts::is_tenant`] of its organization.
    pub fn allows(&self, port: u16, is_tenant: bool) -> bool {
        match &self.0 {
            Some(ranges) => ranges.iter().any(|range| range.0.contains(&port)),
            None => !is_tenant || !SERVER_PORTS.contains(&port),
        }
    }

    /// The first public port of a configuration that its app may not have.
    pub fn first_refused(&self, config: &MachineConfig, is_tenant: bool) -> Option<u16> {
        let ports = config.services.iter().flat_map(|service| &service.ports);
        ports.flat_map(|port| port.range()).find(|port| !self.allows(*port, is_tenant))
    }
}

/// A port, written as `443`, or a range, written as `"1024-65535"`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "toml::Value", into = "String")]
struct PortRange(RangeInclusive<u16>);

impl TryFrom<toml::Value> for PortRange {
    type Error = String;

    fn try_from(value: toml::Value) -> Result<Self, String> {
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let (first, last) = text.split_once('-').unwrap_or((&text, &text));
        match (first.parse(), last.parse()) {
            (Ok(first), Ok(last)) if 0 < first && first <= last => Ok(Self(first..=last)),
            _ => Err(format!("{value} is neither a port such as 443 nor a range such as \"1024-65535\"")),
        }
    }
}

impl From<PortRange> for String {
    fn from(PortRange(range): PortRange) -> Self {
        format!("{}-{}", range.start(), range.end())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ports(line: &str) -> Result<AppPorts, toml::de::Error> {
        #[derive(Deserialize)]
        struct File {
            #[serde(default)]
            app_ports: AppPorts,
        }
        toml::from_str(line).map(|file: File| file.app_ports)
    }

    #[test]
    fn by_default_only_tenants_are_refused_the_ports_of_the_server() {
        let default = ports("").unwrap();
        assert!(!default.allows(22, true) && !default.allows(53, true));
        assert!(default.allows(22, false) && default.allows(443, true) && default.allows(5432, true));
    }

    #[test]
    fn list_of_ports_applies_to_all_apps() {
        let listed = ports("app_ports = [22, \"8000-8010\"]").unwrap();
        for is_tenant in [false, true] {
            let allowed = [21, 22, 443, 8000, 8010, 8011].map(|port| listed.allows(port, is_tenant));
            assert_eq!(allowed, [false, true, false, true, true, false]);
        }
        assert!(!ports("app_ports = []").unwrap().allows(80, false));
    }

    #[test]
    fn wrong_port_is_refused_with_an_example() {
        for wrong in ["0", "65536", "-1", "\"9-8\"", "\"ssh\"", "\"1-\"", "true"] {
            let error = ports(&format!("app_ports = [{wrong}]")).unwrap_err();
            assert!(error.to_string().contains("is neither a port"), "{wrong}: {error}");
        }
    }
}
