//! The addresses at which other nodes and clients reach a node, which can differ from those that it binds.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use skein_model::NodeNumber;
use skein_model::facts::Entrance;

use super::NodeConfig;

fn is_specific(ip: &IpAddr) -> bool {
    !ip.to_canonical().is_unspecified()
}

impl NodeConfig {
    /// # Errors
    /// When other nodes could not use an address that this node would tell them.
    pub fn check_addresses(&self) -> anyhow::Result<()> {
        if let Some(ip) = self.public_addresses.iter().find(|ip| !is_specific(ip) || ip.is_multicast()) {
            anyhow::bail!("`public_addresses` are those to which clients connect, unlike {ip}");
        }
        anyhow::ensure!(
            self.anycast.is_none() || self.public_bind.is_some_and(|ip| !is_specific(&ip)),
            "`[anycast]` brings clients for all addresses of the cluster, so it needs `public_bind = \"::\"`"
        );
        for (key, bind) in [("backhaul_bind", self.backhaul_bind), ("wireguard_bind", self.wireguard_bind)] {
            let ip = bind.ip().to_canonical();
            let port = bind.port();
            let Some(advertised) = self.advertise.map(|ip| ip.to_canonical()) else {
                anyhow::ensure!(
                    is_specific(&ip),
                    "`{key}`: other nodes connect to exactly this address, so it can't be {}: write the address of this \
                     server, such as \"192.0.2.10:{port}\", or name it in `advertise`",
                    bind.ip()
                );
                continue;
            };
            anyhow::ensure!(
                is_specific(&advertised),
                "`advertise` is the address that others use, unlike {advertised}"
            );
            let any = if advertised.is_ipv4() { "0.0.0.0" } else { "[::]" };
            anyhow::ensure!(
                ip.is_ipv4() == advertised.is_ipv4() && ip.is_loopback() == advertised.is_loopback(),
                "`{key}` is {bind}, where nothing arrives that others send to {advertised} (`advertise`); write \"{any}:PORT\""
            );
        }
        Ok(())
    }

    /// The address at which others reach a socket that is bound to `local`.
    pub fn advertised(&self, local: SocketAddr) -> SocketAddr {
        SocketAddr::new(self.advertise.map_or(local.ip(), |ip| ip.to_canonical()), local.port())
    }

    /// Where clients reach this node. `api` is the address to which the API with TLS is bound.
    pub(crate) fn entrance(
        &self,
        node: NodeNumber,
        api: Option<SocketAddr>,
        wireguard_port: u16,
    ) -> Entrance {
        let reached_at = |bind: IpAddr| match (self.public_addresses.as_slice(), self.advertise) {
            _ if bind.is_loopback() => vec![bind],
            ([], None) => vec![Some(bind).filter(is_specific).unwrap_or(self.backhaul_bind.ip())],
            ([], Some(advertised)) => vec![advertised],
            (public, _) => public.to_vec(),
        };
        let addresses = match self.public_bind {
            Some(_) if !self.public_addresses.is_empty() => self.public_addresses.clone(),
            bind => bind.into_iter().flat_map(reached_at).filter(|ip| !ip.is_loopback()).collect(),
        };
        let name_server = match self.dns.public_bind.map(|bind| bind.ip()) {
            None => Vec::new(),
            Some(bind) if self.public_addresses.contains(&bind) => vec![bind],
            Some(bind) => {
                let is_received =
                    |ip: &IpAddr| ip.is_ipv4() == bind.is_ipv4() || bind == Ipv6Addr::UNSPECIFIED;
                reached_at(bind).into_iter().filter(is_received).collect()
            }
        };
        let api = api.map(|api| SocketAddr::new(reached_at(api.ip())[0], api.port()));
        let bound = self.wireguard_bind.ip();
        let public = self
            .public_addresses
            .iter()
            .find(|ip| ip.is_ipv4() == bound.is_ipv4())
            .filter(|_| !is_specific(&bound));
        let wireguard = public.map(|ip| SocketAddr::new(*ip, wireguard_port));
        Entrance { node, addresses, name_server, api, wireguard }
    }

    /// The address at which clients reach the API with TLS.
    pub fn api_tls_address(&self) -> Option<SocketAddr> {
        self.entrance(NodeNumber(0), self.api_tls_bind, 0).api
    }

    /// The settings that all nodes of a cluster need alike, as TOML.
    ///
    /// # Errors
    /// When a path is not UTF-8.
    pub fn shared_settings(&self) -> anyhow::Result<String> {
        const SHARED: [&str; 8] = [
            "api_tls_name",
            "app_ports",
            "otlp",
            "otlp_logs",
            "access_log",
            "trace_sample",
            "acme",
            "registry_mirrors",
        ];
        let mut table = toml::Table::try_from(self)?;
        table.retain(|key, _| SHARED.contains(&key));
        Ok(table.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(lines: &str) -> NodeConfig {
        toml::from_str(&format!(
            "region = \"iad\"\ndata_dir = \"data\"\n{}",
            lines.replace("; ", "\n").replace('\'', "\"")
        ))
        .unwrap()
    }

    #[test]
    fn advertised_address_must_lead_to_both_sockets() {
        let check = |lines| config(lines).check_addresses().map_err(|error| error.to_string());
        assert_eq!(
            check("advertise = '192.0.2.1'; backhaul_bind = '0.0.0.0:1'; wireguard_bind = '10.0.0.5:2'"),
            Ok(())
        );
        for (lines, key) in [
            ("advertise = '192.0.2.1'; backhaul_bind = '0.0.0.0:1'", "`wireguard_bind` is 127.0.0.1:0"),
            ("advertise = '2001:db8::1'; backhaul_bind = '0.0.0.0:1'", "`backhaul_bind` is 0.0.0.0:1"),
            ("advertise = '0.0.0.0'", "`advertise` is the address"),
        ] {
            assert!(check(lines).unwrap_err().contains(key), "{lines}");
        }
    }

    #[test]
    fn clients_get_the_most_specific_address() {
        for (lines, expected) in [
            ("backhaul_bind = '192.0.2.1:1'", ""),
            ("public_bind = '::'", ""),
            ("public_bind = '::'; backhaul_bind = '192.0.2.1:1'", "192.0.2.1"),
            ("public_bind = '192.0.2.2'; backhaul_bind = '10.0.0.5:1'", "192.0.2.2"),
            ("public_bind = '10.0.0.5'; advertise = '192.0.2.3'", "192.0.2.3"),
            (
                "public_bind = '::'; advertise = '10.0.0.5'; public_addresses = ['192.0.2.4', '2001:db8::4']",
                "192.0.2.4 2001:db8::4",
            ),
        ] {
            let addresses = config(lines).entrance(NodeNumber(1), None, 2).addresses;
            assert_eq!(
                addresses.iter().map(IpAddr::to_string).collect::<Vec<_>>().join(" "),
                expected,
                "{lines}"
            );
        }
    }
}
