//! The configuration file of a node, `node.toml`.

mod anycast;
mod dns;
mod edge;
mod egress;
mod ignored;
mod reach;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

pub use anycast::AnycastSettings;
use anyhow::Context as _;
pub use dns::DnsSettings;
pub use edge::EdgeLimits;
pub use egress::EgressPool;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use serde::{Deserialize, Deserializer, Serialize};
pub use skein_control::AppPorts;
use skein_images::Mirrors;
use skein_machine::limits::SizeSettings;
use skein_model::facts::Pools;
use skein_model::isolation::IsolationChoice;
use skein_model::{HostName, NodeName, OrgSlug, RegionCode};

/// Whether latencies between regions are simulated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Latency {
    /// RTT = 4 ms + km/75 between regions.
    Real,
    /// No latency is added.
    #[default]
    None,
}

/// A node's configuration. Unknown keys are refused, so that a misspelled key is not silently ignored.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeConfig {
    /// The file from which a node that is about to run has read this configuration.
    #[serde(skip)]
    pub file: Option<PathBuf>,
    /// The node's name; derived from the region and a number when absent. Required with `bootstrap`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<NodeName>,
    pub region: RegionCode,
    /// The directory of the node's files; created when missing. Losing it loses the node's identity.
    pub data_dir: PathBuf,
    /// The address that the API listens on. Default `127.0.0.1:0`: any free port.
    #[serde(default = "loopback")]
    pub api_bind: SocketAddr,
    /// The address at which the API is also served with TLS. None by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub api_tls_bind: Option<SocketAddr>,
    /// A host name of the API. Clients that ask for it get the certificate that the cluster has for it, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub api_tls_name: Option<HostName>,
    /// The address at which others reach this server, if it is not that of `backhaul_bind` and `wireguard_bind`, as behind
    /// 1:1 NAT. The ports are the same.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advertise: Option<IpAddr>,
    /// The addresses at which clients reach this server, for DNS records. By default the one that other nodes use.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub public_addresses: Vec<IpAddr>,
    /// The address that the backhaul listens on, and that other nodes connect to. Default `127.0.0.1:0`: any free port,
    /// which is kept across restarts.
    #[serde(default = "loopback")]
    pub backhaul_bind: SocketAddr,
    /// The address that receives packets from other nodes' Machines and from WireGuard peers. Default `127.0.0.1:0`: any
    /// free port, which is kept across restarts.
    #[serde(default = "loopback")]
    pub wireguard_bind: SocketAddr,
    /// The address on which the edge accepts clients' connections to public addresses: an address of this host, or
    /// `0.0.0.0` or `::` for all. Absent by default, as in a testbed, where `skein endpoint` prints the local addresses
    /// instead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public_bind: Option<IpAddr>,
    /// The ports that this node opens for apps at `public_bind`, such as `[80, 443, "1024-65535"]`. By default all, but
    /// for organizations with a token none of the usual ports of a server's own services.
    #[serde(default, skip_serializing_if = "AppPorts::is_default")]
    pub app_ports: AppPorts,
    /// The number of threads that handle requests; one per core by default. With 1 the whole node runs on one thread,
    /// which costs least where many nodes share a host: a testbed of more than 10 nodes sets this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub threads: Option<NonZeroU32>,
    /// Creates a new cluster with this node as its first.
    #[serde(default)]
    pub bootstrap: bool,
    /// A join token; used once, when the node has no identity yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub join: Option<String>,
    /// Apps are served at `<app>.<base domain>`. Only used with `bootstrap`, in [`Self::new_base_domain`]. Default
    /// `localhost`.
    #[serde(default = "base_domain")]
    pub base_domain: String,
    /// The public addresses with which a new cluster begins.
    #[serde(default, skip_serializing_if = "Addresses::is_default")]
    pub addresses: Addresses,
    /// Whether the latency between regions is simulated.
    #[serde(default)]
    pub latency: Latency,
    /// Whether the node exits when its standard input is closed. A launcher that holds the other end then never leaves
    /// a node behind.
    #[serde(default)]
    pub exit_with_stdin: bool,
    /// Whether, at the node's first start, `latency` applies only after `POST /skein/v1/links/distances`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub hold_latency: bool,
    /// The name of the testbed, from which the local ports of public addresses follow. By default the system chooses them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub testbed: Option<String>,
    /// The local port for port 80 of the shared address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub local_http_port: Option<u16>,
    /// The same for port 443.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub local_https_port: Option<u16>,
    /// A directory with the CA for the names of apps, which a new cluster takes instead of creating one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub app_authority: Option<PathBuf>,
    /// The collectors that receive spans, as one string or a list: OTLP over gRPC, for example `http://127.0.0.1:4317`,
    /// or over HTTP when the path is `/v1/traces`. Each collector gets every span. When absent, no spans are exported.
    #[serde(default, skip_serializing_if = "Vec::is_empty", deserialize_with = "one_or_more")]
    pub otlp: Vec<String>,
    /// Whether the collectors also get log records: the output of Machines, and events. Default `true`.
    #[serde(default = "yes", skip_serializing_if = "Clone::clone")]
    pub otlp_logs: bool,
    /// Whether the node's log has a line for each request. Default `false`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub access_log: bool,
    /// The share of requests that are traced, 0 to 1. When absent, up to 50 requests a second are all traced, and 1 %
    /// of the rest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trace_sample: Option<f64>,
    /// How long Machines keep running after their node process died, so that a restarted node can take them over, in
    /// milliseconds. Default 30,000; a testbed sets 0.
    #[serde(default = "adopt_grace_ms")]
    pub adopt_grace_ms: u64,
    /// How long the node waits for requests in flight after SIGTERM, in milliseconds. Default 30,000.
    #[serde(default = "drain_ms")]
    pub drain_ms: u64,
    /// How Machines are isolated: `netns` (namespaces, with a network of their own), `portable` (plain processes), or
    /// `auto`, the default: `netns` where the system supports namespaces.
    #[serde(default)]
    pub isolation: IsolationChoice,
    /// Directories and files of this host that are hidden from Machines in `netns`, besides `data_dir`, this
    /// file and `acme.root`. A testbed names its state directory.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hide_from_machines: Vec<PathBuf>,
    /// Whether organizations' tokens can run commands on this server's own programs. With `false` they run only images.
    /// Default `true`.
    #[serde(default = "yes", skip_serializing_if = "Clone::clone")]
    pub host_processes: bool,
    /// The organizations whose images may mount file systems, change their network and create namespaces. By default
    /// none, and `personal` in a testbed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trusted_orgs: Option<Vec<OrgSlug>>,
    /// The addresses of this server from which apps can have their Machines connect to other hosts, as IPv4 and
    /// IPv6 addresses in pairs. None by default.
    #[serde(default, skip_serializing_if = "EgressPool::is_empty")]
    pub egress_addresses: EgressPool,
    /// The interval between checks for idle Machines, and the minimum run time of a Machine before autostop stops it,
    /// in milliseconds. Default 120,000; a testbed sets 10,000.
    #[serde(default = "autostop_interval_ms")]
    pub autostop_interval_ms: NonZeroU32,
    /// The maximum number of Machines of an app in a region that autostop stops at a time. Default 1.
    #[serde(default = "autostop_batch")]
    pub autostop_batch: NonZeroU32,
    /// How long a voter of the cluster store may be unreachable before another node replaces it as a voter, in
    /// milliseconds. Default 300,000; a testbed sets 30,000. The leader's value applies.
    #[serde(default = "replace_voter_after_ms")]
    pub replace_voter_after_ms: NonZeroU32,
    /// Whether Linux's TCP ends the connections of Machines and peers, in a network namespace of the node. Default `true`.
    #[serde(default = "yes", skip_serializing_if = "Clone::clone")]
    pub kernel_tcp: bool,
    /// Whether the kernel forwards the packets between the Machines of this node. Default `true`.
    #[serde(default = "yes", skip_serializing_if = "Clone::clone")]
    pub kernel_forwarding: bool,
    /// Whether the operator's token can inject faults into this node and its links. Default `true`.
    #[serde(default = "yes", skip_serializing_if = "Clone::clone")]
    pub allow_faults: bool,
    /// The log filter, in the syntax of `RUST_LOG`. Default `info`, but only warnings of chitchat and nothing of
    /// openraft: the cluster store itself logs unreachable peers.
    #[serde(default = "log")]
    pub log: String,
    /// How log lines are written: `text` (default) or `json`.
    #[serde(default)]
    pub log_format: skein_telemetry::LogFormat,
    /// Load balancers in front of this node's edge, as addresses or networks: each connection from them must begin with
    /// a PROXY protocol header, version 1 or 2. None by default.
    #[serde(
        default,
        skip_serializing_if = "Vec::is_empty",
        deserialize_with = "networks::<_, IpNet, IpAddr>"
    )]
    pub proxy_protocol_from: Vec<IpNet>,
    #[serde(default, skip_serializing_if = "DnsSettings::is_default")]
    pub dns: DnsSettings,
    /// With this table, the node announces the cluster's addresses through BIRD.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub anycast: Option<AnycastSettings>,
    /// Certificates for custom host names.
    #[serde(default, skip_serializing_if = "Acme::is_default")]
    pub acme: Acme,
    #[serde(default, skip_serializing_if = "EdgeLimits::is_default")]
    pub edge: EdgeLimits,
    /// The default and the maximum size of Machines.
    #[serde(default, skip_serializing_if = "SizeSettings::is_default")]
    pub machines: SizeSettings,
    /// The URLs from which images are pulled instead of their registries, as in `"docker.io" = "https://mirror.example"`.
    /// Any node can make a pull, so all need the same.
    #[serde(default, skip_serializing_if = "Mirrors::is_empty")]
    pub registry_mirrors: Mirrors,
}

/// Table `acme`: the certificate authority, and the resolvers that check host names. All nodes need the same values, or
/// else they order from different CAs.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Acme {
    /// The directory URL of a certificate authority that speaks ACME (RFC 8555), such as
    /// `https://acme-v02.api.letsencrypt.org/directory`. Setting it means agreeing to the CA's terms. Without it
    /// this node orders no certificates.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub directory: Option<String>,
    /// The contacts that the CA may write to, one URL or a list: `mailto:ops@example.com`.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "one_or_more")]
    pub contact: Vec<String>,
    /// The key id of an external account (RFC 8555 section 7.3.4). Some CAs, such as ZeroSSL and Google,
    /// require one. It is used once, when the cluster registers its ACME account.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub eab_kid: Option<String>,
    /// The HMAC key of the external account, in base64url.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub eab_hmac_key: Option<Secret>,
    /// A PEM file with the root certificate of the directory's own server, where no public root certifies it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub root: Option<PathBuf>,
    /// Name servers that resolve host names, as address and port; those of the host by default.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub resolvers: Vec<SocketAddr>,
    /// Whether apps with a public port for TLS get a certificate for `<app>.<base domain>` by themselves.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub app_certificates: bool,
}

/// A secret in the configuration. Its `Debug` output hides the value.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Secret(pub String);

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Secret")
    }
}

impl Acme {
    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// Table `addresses`: the cluster's public addresses. The defaults are documentation addresses, which suit a testbed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Addresses {
    /// The IPv4 address that apps share; 203.0.113.1 by default. It may be part of a pool.
    pub shared_v4: Ipv4Addr,
    /// Networks or single addresses from which apps get dedicated IPv4 addresses, in this order; 203.0.113.0/24 by
    /// default. With an empty list there are no dedicated IPv4 addresses.
    #[serde(deserialize_with = "networks::<_, Ipv4Net, Ipv4Addr>")]
    pub v4: Vec<Ipv4Net>,
    /// The network from which apps get IPv6 addresses; 2001:db8:5ce1::/64 by default.
    pub v6: Ipv6Net,
}

impl Default for Addresses {
    fn default() -> Self {
        Self {
            shared_v4: Ipv4Addr::new(203, 0, 113, 1),
            v4: vec![Pools::PLACEHOLDER_V4],
            v6: Pools::PLACEHOLDER_V6,
        }
    }
}

impl Addresses {
    fn is_default(&self) -> bool {
        *self == Self::default()
    }

    pub fn pools(&self) -> Pools {
        Pools { v4: self.v4.iter().map(Ipv4Net::trunc).collect(), v6: self.v6.trunc() }
    }
}

fn one_or_more<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "expected a URL, or a list of them")]
    enum OneOrMore {
        One(String),
        More(Vec<String>),
    }
    Ok(match OneOrMore::deserialize(deserializer)? {
        OneOrMore::One(url) => vec![url],
        OneOrMore::More(urls) => urls,
    })
}

/// Deserializes a list of networks. A network of a single address may be written as that address.
fn networks<'de, D, N, A>(deserializer: D) -> Result<Vec<N>, D::Error>
where
    D: Deserializer<'de>,
    N: FromStr + From<A>,
    A: FromStr,
{
    let texts = Vec::<String>::deserialize(deserializer)?;
    let network = |text: &String| {
        let network = text.parse::<N>().ok().or_else(|| text.parse::<A>().ok().map(N::from));
        network.ok_or_else(|| {
            let message =
                format!("{text:?} is not an address or network of this kind, such as \"192.0.2.0/24\"");
            serde::de::Error::custom(message)
        })
    };
    texts.iter().map(network).collect()
}

fn loopback() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 0))
}
fn base_domain() -> String {
    "localhost".into()
}
fn yes() -> bool {
    true
}

fn adopt_grace_ms() -> u64 {
    30_000
}
fn drain_ms() -> u64 {
    30_000
}
fn autostop_interval_ms() -> NonZeroU32 {
    const { NonZeroU32::new(120_000).unwrap() }
}
fn autostop_batch() -> NonZeroU32 {
    NonZeroU32::MIN
}
fn replace_voter_after_ms() -> NonZeroU32 {
    const { NonZeroU32::new(300_000).unwrap() }
}
fn log() -> String {
    "info,openraft=off,chitchat=warn,rustic_core=warn".into()
}

impl NodeConfig {
    /// Whether `trusted_orgs` includes an organization.
    pub(crate) fn trust(&self) -> impl Fn(&OrgSlug) -> bool + use<> {
        let listed = self.trusted_orgs.clone();
        let is_testbed = self.testbed.is_some();
        move |org| listed.as_ref().map_or(is_testbed && org.as_str() == "personal", |orgs| orgs.contains(org))
    }

    /// Reads a configuration file.
    ///
    /// # Errors
    /// When it can't be read, is not TOML, or holds an unknown key or a wrong value; the message names
    /// file, line and key.
    pub fn load(path: &Path) -> anyhow::Result<Self> {
        let text = std::fs::read_to_string(path).with_context(|| format!("read {}", path.display()))?;
        let config: Self = toml::from_str(&text).with_context(|| format!("parse {}", path.display()))?;
        anyhow::ensure!(
            !config.bootstrap || config.join.is_none(),
            "{}: `bootstrap` and `join` exclude each other: a node makes a cluster or joins one",
            path.display()
        );
        anyhow::ensure!(
            config.trace_sample.is_none_or(|share| (0.0..=1.0).contains(&share)),
            "{}: `trace_sample` is a share from 0 to 1",
            path.display()
        );
        anyhow::ensure!(
            config.edge.max_head_bytes.is_none_or(|bytes| bytes.get() >= 8192),
            "{}: `edge.max_head_bytes` is at least 8192",
            path.display()
        );
        config.check_addresses().with_context(|| path.display().to_string())?;
        config.dns.check().with_context(|| path.display().to_string())?;
        let directory = config.acme.directory.as_deref().unwrap_or("https://");
        anyhow::ensure!(
            directory.starts_with("https://"),
            "{}: `acme.directory` is a URL that begins with https://, unlike {directory:?}",
            path.display()
        );
        let pools = config.addresses.pools();
        pools.check().with_context(|| format!("{}: `addresses`", path.display()))?;
        Ok(config)
    }

    /// Notes `file`, from which this configuration was read, and adds it and the files that it names to
    /// [`Self::hide_from_machines`]. The configuration contains the join token and the key of the ACME account.
    pub fn with_file(mut self, file: &Path) -> Self {
        self.file = Some(file.to_owned());
        // A link may be in a directory that Machines do not have, and `/dev/stdin` is no file at all.
        let files = [file].into_iter().chain(self.acme.root.as_deref());
        let files = files.filter_map(|file| file.canonicalize().ok()).filter(|file| file.is_file());
        self.hide_from_machines.extend(files);
        self
    }

    /// The base domain for a new cluster, in lower case and without a final dot. It is not checked when the file is
    /// loaded, because an existing cluster keeps the one that it has.
    ///
    /// # Errors
    /// When apps can't have DNS names below it.
    pub fn new_base_domain(&self) -> anyhow::Result<String> {
        let domain = self.base_domain.trim_end_matches('.').to_ascii_lowercase();
        anyhow::ensure!(
            format!("app.{domain}").parse::<HostName>().is_ok(),
            "`base_domain` is a DNS name such as \"apps.example.net\", of letters, digits, dashes and dots, unlike {:?}",
            self.base_domain
        );
        Ok(domain)
    }

    /// [`NodeConfig::adopt_grace_ms`] as a duration.
    pub fn adopt_grace(&self) -> Duration {
        Duration::from_millis(self.adopt_grace_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn load(text: &str) -> anyhow::Result<NodeConfig> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("node.toml");
        std::fs::write(&path, text)?;
        NodeConfig::load(&path)
    }

    #[test]
    fn a_short_file_gets_the_documented_defaults() {
        let config = load("region = \"iad\"\ndata_dir = \"/x\"\n").unwrap();
        assert_eq!(config.base_domain, "localhost");
        assert_eq!(config.adopt_grace(), Duration::from_secs(30));
        assert_eq!(config.latency, Latency::None);
        assert_eq!((config.autostop_interval_ms.get(), config.autostop_batch.get()), (120_000, 1));
    }

    #[test]
    fn base_domain_of_a_new_cluster_is_normalized_and_must_be_a_dns_name() {
        let base_domain = |domain: &str| {
            let config =
                load(&format!("region = \"iad\"\ndata_dir = \"/x\"\nbase_domain = {domain:?}\n")).unwrap();
            config.new_base_domain().map_err(|error| error.to_string())
        };
        assert_eq!(base_domain("Apps.Example.NET.").unwrap(), "apps.example.net");
        assert_eq!(base_domain("localhost").unwrap(), "localhost");
        for wrong in ["", ".", "my apps.net", "https://example.net", "*.example.net", "a..net", "192.0.2.1"] {
            let error = base_domain(wrong).unwrap_err();
            assert!(error.contains("`base_domain` is a DNS name") && error.contains(wrong), "{error}");
        }
    }

    #[test]
    fn addresses_for_other_nodes_must_be_specific() {
        let load_with = |key: &str, address: &str| {
            load(&format!("region = \"iad\"\ndata_dir = \"/x\"\n{key} = \"{address}\"\n"))
        };
        for key in ["backhaul_bind", "wireguard_bind"] {
            for unspecified in ["0.0.0.0:14291", "[::]:14291", "[::ffff:0.0.0.0]:14291"] {
                let error = format!("{:#}", load_with(key, unspecified).unwrap_err());
                assert!(error.contains(key) && error.contains("such as \"192.0.2.10:14291\""), "{error}");
            }
            load_with(key, "192.0.2.10:14291").unwrap();
        }
        load_with("api_bind", "0.0.0.0:4280").unwrap();
    }

    #[test]
    fn autostop_interval_and_batch_are_configurable_and_not_zero() {
        let keys = |keys: &str| load(&format!("region = \"iad\"\ndata_dir = \"/x\"\n{keys}"));
        let quick = keys("autostop_interval_ms = 5000\nautostop_batch = 50\n").unwrap();
        assert_eq!((quick.autostop_interval_ms.get(), quick.autostop_batch.get()), (5_000, 50));
        assert!(keys("autostop_interval_ms = 0\n").is_err() && keys("autostop_batch = 0\n").is_err());
    }

    #[test]
    fn public_address_pools_accept_networks_and_single_addresses() {
        let addresses = |table: &str| {
            let config = load(&format!("region = \"iad\"\ndata_dir = \"/x\"\n[addresses]\n{table}"));
            config.map(|config| config.addresses).map_err(|error| format!("{error:#}"))
        };
        assert_eq!(addresses("").unwrap(), Addresses::default());
        let own =
            "shared_v4 = \"192.0.2.1\"\nv4 = [\"192.0.2.8/29\", \"198.51.100.7\"]\nv6 = \"2001:db8:7::/56\"";
        let own = addresses(own).unwrap();
        assert_eq!(own.shared_v4.to_string(), "192.0.2.1");
        let pools = own.pools();
        assert_eq!(pools.v4, ["192.0.2.8/29".parse().unwrap(), "198.51.100.7/32".parse().unwrap()]);
        assert_eq!(pools.v6, "2001:db8:7::/56".parse().unwrap());
        assert!(addresses("v4 = []").unwrap().pools().v4.is_empty(), "an empty list is valid");
        for (table, expected) in [
            ("v4 = [\"2001:db8::/64\"]", "\"2001:db8::/64\" is not an address or network of this kind"),
            ("v4 = [\"127.0.0.1\"]", "127.0.0.1/32 is not a range of public addresses"),
            ("v6 = \"fdaa::/64\"", "fdaa::/64 is not a range of public addresses"),
            ("v6 = \"2001:db8::/120\"", "at most 112"),
            ("v5 = 1", "v5"),
        ] {
            let error = addresses(table).unwrap_err();
            assert!(error.contains(expected), "{table}: {error}");
        }
    }

    #[test]
    fn acme_directory_must_be_an_https_url() {
        let acme = |table: &str| {
            let config = load(&format!("region = \"iad\"\ndata_dir = \"/x\"\n[acme]\n{table}"));
            config.map(|config| config.acme).map_err(|error| format!("{error:#}"))
        };
        assert_eq!(acme("").unwrap(), Acme::default());
        let all = "directory = \"https://ca.example/dir\"\ncontact = \"mailto:a@example.com\"\nroot = \"/ca.pem\"\n\
                   resolvers = [\"127.0.0.1:53\"]";
        let keys = acme(all).unwrap();
        assert_eq!((keys.contact.len(), keys.resolvers.len()), (1, 1));
        assert!(acme("directory = \"http://ca.example/dir\"").unwrap_err().contains("begins with https://"));
        assert!(acme("directroy = \"https://ca.example\"").unwrap_err().contains("directroy"));
        assert!(acme("resolvers = [\"1.1.1.1\"]").is_err(), "a port is needed");
    }

    #[test]
    fn load_balancers_are_given_as_addresses_or_networks() {
        let from = |list: &str| {
            let config = load(&format!("region = \"iad\"\ndata_dir = \"/x\"\nproxy_protocol_from = {list}"));
            config.map(|config| config.proxy_protocol_from).map_err(|error| format!("{error:#}"))
        };
        let both = from("[\"192.0.2.0/24\", \"2001:db8::7\"]").unwrap();
        assert_eq!(both, ["192.0.2.0/24".parse().unwrap(), "2001:db8::7/128".parse().unwrap()]);
        assert!(
            from("[\"not-a-network\"]")
                .unwrap_err()
                .contains("\"not-a-network\" is not an address or network of this kind")
        );
        assert!(load("region = \"iad\"\ndata_dir = \"/x\"").unwrap().proxy_protocol_from.is_empty());
    }

    #[test]
    fn collectors_are_one_string_or_a_list() {
        let otlp = |line: &str| {
            let config = load(&format!("region = \"iad\"\ndata_dir = \"/x\"\n{line}"));
            config.map(|config| config.otlp).map_err(|error| format!("{error:#}"))
        };
        assert_eq!(otlp("").unwrap(), [] as [&str; 0]);
        assert_eq!(otlp("otlp = \"http://a:1\"").unwrap(), ["http://a:1"]);
        assert_eq!(otlp("otlp = [\"http://a:1\", \"http://b:2\"]").unwrap(), ["http://a:1", "http://b:2"]);
        assert!(otlp("otlp = 4317").unwrap_err().contains("a URL, or a list"));
    }

    #[test]
    fn configuration_errors_name_the_invalid_setting() {
        let error = |text: &str| format!("{:#}", load(text).unwrap_err());
        assert!(error("region = \"iad\"\ndata_dir = \"/x\"\nregoin = 1").contains("regoin"));
        assert!(error("region = \"Iad!\"\ndata_dir = \"/x\"").contains("2 to 8 lower-case letters"));
        let both = "region = \"iad\"\ndata_dir = \"/x\"\nbootstrap = true\njoin = \"t\"";
        assert!(error(both).contains("exclude each other"));
        assert!(error("region = \"iad\"\ndata_dir = \"/x\"\ntrace_sample = 2.0").contains("0 to 1"));
    }
}
