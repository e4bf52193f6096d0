//! The options for one server, and the `node.toml` that they make.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use anyhow::Context as _;
use clap::Args;
use skein_model::{NodeName, RegionCode};
use skein_node::NodeConfig;
use toml::{Table, Value};

use super::binary::BinaryArg;
use super::protocol::{DATA_DIR, HEADING, LOCAL_API_PORT};

pub(super) const DNS_PORT: u16 = 53;

#[derive(Debug, Args)]
pub(crate) struct ServerArgs {
    /// The server, as ssh names it, such as root@192.0.2.10 or admin@host:2222. Another user than root needs sudo without a password
    #[arg(value_name = "SERVER")]
    pub(super) destination: String,
    /// The server's region; `skein regions` lists them
    #[arg(short, long, value_parser = region)]
    pub(super) region: RegionCode,
    /// The node's name [default: the region and a number]
    #[arg(long)]
    pub(super) name: Option<NodeName>,
    /// The address at which other nodes reach the server [default: that to which ssh connects]
    #[arg(long, value_name = "IP")]
    pub(super) advertise: Option<IpAddr>,
    /// An address at which clients reach the server; may be repeated [default: that of --advertise]
    #[arg(long, value_name = "IP")]
    pub(super) public_address: Vec<IpAddr>,
    /// Makes the server a name server of the base domain, which sends clients to the nearest ready server
    #[arg(long)]
    pub(super) name_server: bool,
    /// The TCP port of the API
    #[arg(long, value_name = "PORT", default_value_t = 4443, value_parser = port())]
    pub(super) api_port: u16,
    /// The UDP port for other nodes
    #[arg(long, value_name = "PORT", default_value_t = 4281, value_parser = port())]
    pub(super) backhaul_port: u16,
    /// The UDP port of the private network
    #[arg(long, value_name = "PORT", default_value_t = 51820, value_parser = port())]
    pub(super) wireguard_port: u16,
    /// A collector outside the cluster for the telemetry of all servers, as with `skein telemetry set`
    #[arg(long, value_name = "URL", value_parser = crate::telemetry::outside_url)]
    pub(super) otlp: Option<String>,
    #[command(flatten)]
    pub(super) binary: BinaryArg,
    /// Prints what the command would do, and changes nothing
    #[arg(long)]
    pub(super) dry_run: bool,
}

fn port() -> impl clap::builder::TypedValueParser<Value = u16> {
    clap::value_parser!(u16).range(1..)
}

fn region(text: &str) -> Result<RegionCode, String> {
    let regions = skein_model::region::Regions::default();
    regions.find(&text.trim().to_lowercase()).map(|region| region.code).map_err(|error| error.to_string())
}

/// The address for all interfaces, of the version of `ip`.
pub(super) fn any_like(ip: IpAddr) -> IpAddr {
    if ip.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() }
}

/// The keys that depend on the address. An address of the server itself is bound, so that packets also leave from it.
fn address_keys(
    advertise: IpAddr,
    bind: IpAddr,
    [backhaul, wireguard]: [u16; 2],
) -> [(&'static str, String); 3] {
    let at = |port| SocketAddr::new(bind, port).to_string();
    [("advertise", advertise.to_string()), ("backhaul_bind", at(backhaul)), ("wireguard_bind", at(wireguard))]
}

/// The addresses of a server.
#[derive(Debug, Clone, Copy)]
pub(super) struct Addresses {
    /// The one at which others reach it.
    pub(super) advertise: IpAddr,
    /// The one that it binds for other nodes.
    pub(super) bind: IpAddr,
    /// That of its interface, which differs from the first behind NAT.
    pub(super) local: IpAddr,
}

impl ServerArgs {
    /// The addresses for clients.
    pub(super) fn public_addresses(&self, advertise: IpAddr) -> Vec<IpAddr> {
        if self.public_address.is_empty() { vec![advertise] } else { self.public_address.clone() }
    }

    /// The text of `node.toml`. `table` has the keys of the cluster.
    pub(super) fn node_toml(
        &self,
        name: &NodeName,
        Addresses { advertise, bind, local }: Addresses,
        mut table: Table,
    ) -> anyhow::Result<String> {
        let texts = [
            ("name", name.to_string()),
            ("region", self.region.to_string()),
            ("data_dir", DATA_DIR.to_owned()),
            ("public_bind", "::".to_owned()),
            ("api_bind", format!("127.0.0.1:{LOCAL_API_PORT}")),
            ("api_tls_bind", format!("[::]:{}", self.api_port)),
            ("isolation", "netns".to_owned()),
        ];
        let addresses = address_keys(advertise, bind, [self.backhaul_port, self.wireguard_port]);
        table.extend(texts.into_iter().chain(addresses).map(|(key, text)| (key.to_owned(), text.into())));
        table.extend(["host_processes", "allow_faults"].map(|key| (key.to_owned(), Value::Boolean(false))));
        table.insert("public_addresses".into(), Value::try_from(self.public_addresses(advertise))?);
        if self.name_server {
            // A local resolver often has port 53 of a loopback address, so not all addresses can be bound.
            let at = SocketAddr::new(local, DNS_PORT).to_string();
            table.insert("dns".into(), Table::from_iter([("public_bind".to_owned(), at.into())]).into());
        }
        let text = format!("{HEADING}\n{table}");
        let config = parse(&text)?;
        config.check_addresses()?;
        config.new_base_domain()?;
        Ok(text)
    }
}

pub(super) fn parse(text: &str) -> anyhow::Result<NodeConfig> {
    toml::from_str(text).map_err(|error| anyhow::anyhow!("{}", error.message())).context("read node.toml")
}

/// The text of `node.toml` for a server whose address has changed; `None` if it has not. All other lines stay.
pub(super) fn with_address(text: &str, addresses: Addresses) -> anyhow::Result<Option<String>> {
    let config = parse(text)?;
    let Addresses { advertise, bind, local } = addresses;
    let Some(old) = config.advertise.filter(|known| *known != advertise) else { return Ok(None) };
    let quoted = |ip: IpAddr, port| format!("\"{}\"", SocketAddr::new(ip, port));
    // `public_addresses`, and the port of a name server.
    let text = text.replace(&format!("\"{old}\""), &format!("\"{advertise}\""));
    let text = text.replace(&quoted(old, DNS_PORT), &quoted(local, DNS_PORT));
    let keys = address_keys(advertise, bind, [config.backhaul_bind.port(), config.wireguard_bind.port()]);
    let replace = |line: &str| {
        let found =
            keys.iter().find(|(key, _)| line.split_once('=').is_some_and(|(name, _)| name.trim() == *key));
        found.map_or_else(|| format!("{line}\n"), |(key, value)| format!("{key} = \"{value}\"\n"))
    };
    Ok(Some(text.lines().map(replace).collect()))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: ServerArgs,
    }

    #[test]
    fn written_settings_are_the_safe_ones_and_a_new_address_keeps_the_users_lines() {
        let args = Line::parse_from(["add", "root@server", "--region", "LHR", "--name-server"]).args;
        let [old, new]: [IpAddr; 2] = ["192.0.2.1", "192.0.2.2"].map(|ip| ip.parse().unwrap());
        let own = |ip| Addresses { advertise: ip, bind: ip, local: ip };
        let unsafe_cluster = "allow_faults = true\n[acme]\napp_certificates = true".parse().unwrap();
        let text = args.node_toml(&"lhr-1".parse().unwrap(), own(old), unsafe_cluster).unwrap() + "# mine\n";
        let config = parse(&text).unwrap();
        assert!(!config.allow_faults && !config.host_processes && config.api_bind.ip().is_loopback());

        assert_eq!(with_address(&text, own(old)).unwrap(), None);
        let moved = with_address(&text, Addresses { bind: any_like(new), ..own(new) }).unwrap().unwrap();
        assert!(moved.ends_with("# mine\n") && !moved.contains("192.0.2.1"), "{moved}");
        assert_eq!(
            parse(&moved).unwrap().advertised(parse(&moved).unwrap().backhaul_bind).to_string(),
            "192.0.2.2:4281"
        );
    }
}
