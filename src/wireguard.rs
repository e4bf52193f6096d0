//! `skein wireguard`: connects laptops to a private network as WireGuard peers.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;

use anyhow::{Context as _, bail};
use clap::{Args, Subcommand};
use data_encoding::BASE64;
use skein_api_client::Client;
use skein_api_types::private::{CreatePeer, GatewayJson, PeerJson};
use skein_entropy as entropy;
use skein_model::{NetworkName, OrgSlug, PeerName, sixpn};
use skein_wireguard::MeshSecret;

use super::contexts::is_this_host;
use super::ctx::Ctx;
use super::out::{self, Table};

/// The interval of keepalive packets in seconds, short enough to keep the NAT mappings of home routers open.
const KEEP_ALIVE: u32 = 15;

/// The subcommands of `skein wireguard`.
#[derive(Debug, Subcommand)]
pub(crate) enum WireguardCommand {
    /// Creates a peer, and a configuration for any WireGuard client
    Create(CreateArgs),
    /// Lists peers
    #[command(visible_alias = "ls")]
    List {
        /// The organization
        #[arg(default_value = "personal")]
        org: OrgSlug,
    },
    /// Removes a peer, and ends its connections at once
    Remove {
        /// The organization
        org: OrgSlug,
        /// The peer's name
        name: PeerName,
    },
    /// Gives a peer new keys and a new address, so that its old configuration no longer works
    Reset {
        /// The organization
        org: OrgSlug,
        /// The peer's name
        name: PeerName,
        /// The file that the new configuration is written to; `stdout` prints it
        #[arg(default_value = "stdout")]
        file: String,
    },
}

/// The arguments of `skein wireguard create`.
#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    /// The organization
    #[arg(default_value = "personal")]
    org: OrgSlug,
    /// The region of the peer's gateway; `auto` selects the nearest one
    #[arg(default_value = "auto")]
    region: String,
    /// The peer's name; its DNS name is `<name>._peer.internal`
    name: Option<PeerName>,
    /// The file that the configuration is written to; `stdout` prints it
    #[arg(default_value = "stdout")]
    file: String,
    /// The peer's network
    #[arg(long, default_value = "default")]
    network: NetworkName,
}

pub(crate) async fn run(command: WireguardCommand, ctx: &Ctx) -> anyhow::Result<()> {
    let client = ctx.client()?;
    match command {
        WireguardCommand::Create(CreateArgs { org, region, name, file, network }) => {
            let name = match name {
                Some(name) => name,
                None => format!("peer-{:08x}", fastrand::u32(..)).parse()?,
            };
            let region = Some(region).filter(|region| region != "auto");
            let gateways = client.gateways().await?;
            create(&client, ctx, &org, (name, region, network), &gateways, Target::open(&file)?).await
        }
        WireguardCommand::List { org } => {
            let peers = client.peers(&org).await?;
            if ctx.json {
                return out::json(&peers);
            }
            let mut table = Table::new(&["NAME", "NETWORK", "GATEWAY", "ADDRESS"]);
            for peer in peers {
                let name = peer.name.to_string();
                let network = peer.network.to_string();
                table.row([name, network, peer.node.to_string(), peer.address.to_string()]);
            }
            table.print()
        }
        WireguardCommand::Remove { org, name } => {
            client.remove_peer(&org, &name).await?;
            client.barrier().await?;
            out::note(&format!("{name} is cut off"));
            Ok(())
        }
        WireguardCommand::Reset { org, name, file } => {
            let peers = client.peers(&org).await?;
            let old = peers.into_iter().find(|peer| peer.name == name);
            let old = old.with_context(|| {
                format!("{org} has no WireGuard peer {name}; `skein wireguard list {org}` shows them")
            })?;
            // Everything that can be checked is checked before the old peer is removed, because it can't be restored.
            let region = old.region;
            let gateways = client.gateways().await?;
            if !gateways.iter().any(|gateway| gateway.region == region) {
                bail!("{name} is unchanged: there is no live gateway in {region}; see `skein status`");
            }
            let file = Target::open(&file)?;
            client.remove_peer(&org, &name).await?;
            let new = (name.clone(), Some(region.to_string()), old.network);
            create(&client, ctx, &org, new, &gateways, file).await.with_context(|| {
                format!(
                    "the old peer is removed; `skein wireguard create {org} {region} {name}` makes a new one"
                )
            })
        }
    }
}

/// The destination of a configuration.
enum Target {
    Stdout,
    File(NewFile),
}

/// A new file that only its owner can read. It is removed when it is dropped before it is complete.
struct NewFile {
    file: File,
    path: PathBuf,
    is_complete: bool,
}

impl Drop for NewFile {
    fn drop(&mut self) {
        if !self.is_complete {
            // Without a configuration, a file that can't be removed does no harm.
            fs::remove_file(&self.path).unwrap_or_default();
        }
    }
}

impl Target {
    /// Opens the destination. Existing files are never overwritten.
    fn open(name: &str) -> anyhow::Result<Self> {
        if name == "stdout" {
            return Ok(Self::Stdout);
        }
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(name);
        let file = file.with_context(|| format!("make the file {name}; name a new one, or `stdout`"))?;
        Ok(Self::File(NewFile { file, path: name.into(), is_complete: false }))
    }

    fn write(&mut self, peer: &PeerJson, configuration: &str, json: bool) -> anyhow::Result<()> {
        match self {
            Self::Stdout if json => {
                out::json(&serde_json::json!({ "peer": peer, "configuration": configuration }))
            }
            Self::Stdout => out::data(configuration.trim_end()),
            Self::File(new) => {
                let written = new.file.write_all(configuration.as_bytes());
                written.with_context(|| format!("write {}", new.path.display()))?;
                new.is_complete = true;
                Ok(())
            }
        }
    }
}

/// Creates a peer. The private key is generated here and never leaves this host. If its configuration can't be
/// written, the peer is removed again, because its private key is lost.
async fn create(
    client: &Client,
    ctx: &Ctx,
    org: &OrgSlug,
    (name, region, network): (PeerName, Option<String>, NetworkName),
    gateways: &[GatewayJson],
    mut target: Target,
) -> anyhow::Result<()> {
    let secret: [u8; 32] = entropy::secret();
    let public_key = BASE64.encode(&MeshSecret::new(secret).public());
    let body = CreatePeer { name, region, network: Some(network), public_key };
    let peer = client.create_peer(org, &body).await?;
    let name = &peer.name;
    let writing = async {
        let is_remote =
            client.url().parse::<http::Uri>().is_ok_and(|url| !url.host().is_some_and(is_this_host));
        if let Some(endpoint) = peer.endpoint.filter(|endpoint| is_remote && endpoint.ip().is_loopback()) {
            let node = &peer.node;
            anyhow::bail!(
                "{node} takes WireGuard clients only at {endpoint}; set `wireguard_bind` in its node.toml"
            );
        }
        client.barrier().await?;
        target.write(&peer, &configuration(&peer, &secret, gateways)?, ctx.json)
    };
    let result: anyhow::Result<()> = writing.await;
    if let Err(error) = result {
        if let Err(error) = client.remove_peer(org, name).await {
            out::note(&format!(
                "warning: the peer {name} is left without a configuration; `skein wireguard remove {org} {name}` removes \
                 it: {error}"
            ));
        }
        return Err(error);
    }
    match target {
        Target::Stdout => Ok(()),
        Target::File(_) if ctx.json => out::json(&peer),
        Target::File(new) => {
            out::note(&format!(
                "{} has the only copy of the peer's private key; import it into a WireGuard client, then try \
                 `dig {name}._peer.internal`",
                new.path.display()
            ));
            Ok(())
        }
    }
}

/// The maximum number of other gateways that a configuration lists.
const MAX_OTHER_GATEWAYS: usize = 10;

/// Builds a configuration file for standard WireGuard clients (`man 5 wg-quick`). Other gateways are listed as
/// comments, one for each region.
fn configuration(peer: &PeerJson, secret: &[u8; 32], gateways: &[GatewayJson]) -> anyhow::Result<String> {
    let gateway = peer.endpoint.zip(peer.gateway_key.as_ref());
    let (endpoint, key) = gateway.with_context(|| {
        format!("the gateway {} does not report the address that it listens on; is it alive?", peer.node)
    })?;
    let (network, ..) =
        sixpn::parts(peer.address).context("the API gave an address of no private network")?;
    let private = BASE64.encode(secret);
    let bits = sixpn::PEER_BITS;
    let dns = sixpn::server(network);
    let allowed = sixpn::prefix(network);
    let mut regions = BTreeSet::new();
    let others = gateways
        .iter()
        .filter(|other| other.node != peer.node && regions.insert(other.region))
        .take(MAX_OTHER_GATEWAYS);
    let mut comments: Vec<String> = others
        .map(|other| {
            format!("# {}: PublicKey = {}, Endpoint = {}\n", other.region, other.key, other.endpoint)
        })
        .collect();
    if !comments.is_empty() {
        comments.insert(0, "# Other gateways, should this one be gone:\n".to_owned());
    }
    Ok(format!(
        "[Interface]\nPrivateKey = {private}\nAddress = {}/{bits}\nDNS = {dns}\nMTU = {}\n\n\
         [Peer]\nPublicKey = {key}\nAllowedIPs = {allowed}\nEndpoint = {endpoint}\nPersistentKeepalive = {KEEP_ALIVE}\n{}",
        peer.address,
        sixpn::MTU,
        comments.concat()
    ))
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use skein_api_client::Target;
    use tokio::task::JoinSet;

    use super::*;

    fn peer() -> PeerJson {
        PeerJson {
            name: "laptop".parse().unwrap(),
            network: NetworkName::default_network(),
            node: "iad-1".parse().unwrap(),
            region: "iad".parse().unwrap(),
            address: "fdaa:0:7:0:1:8000:1:2".parse().unwrap(),
            public_key: String::new(),
            endpoint: Some("192.0.2.1:51820".parse().unwrap()),
            gateway_key: Some("GATEWAY".to_owned()),
            created_at: String::new(),
        }
    }

    /// Starts an API that answers each call with `answer`. Returns a client for it, and the calls so far.
    async fn api(answer: serde_json::Value, tasks: &mut JoinSet<()>) -> (Client, Arc<Mutex<Vec<String>>>) {
        let calls = Arc::new(Mutex::new(Vec::new()));
        let log = calls.clone();
        let handler = move |method: http::Method, uri: http::Uri, _: axum::body::Bytes| {
            log.lock().unwrap().push(format!("{method} {uri}"));
            std::future::ready(axum::Json(answer.clone()))
        };
        let router = axum::Router::new().fallback(handler);
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        tasks.spawn(async move { axum::serve(listener, router).await.unwrap() });
        (Client::new(Target::new(&url, "t")).unwrap(), calls)
    }

    #[tokio::test]
    async fn peer_is_removed_when_its_configuration_cannot_be_written() {
        let dir = tempfile::tempdir().unwrap();
        let mut tasks = JoinSet::new();
        let unusable = PeerJson { endpoint: None, ..peer() };
        let (client, calls) = api(serde_json::to_value(&unusable).unwrap(), &mut tasks).await;
        let file = dir.path().join("laptop.conf");
        let target = super::Target::open(file.to_str().unwrap()).unwrap();
        let new = (unusable.name, None, unusable.network);
        let created = create(&client, &Ctx::default(), &"personal".parse().unwrap(), new, &[], target).await;
        assert!(created.unwrap_err().to_string().contains("the gateway iad-1"));
        let peers = "/skein/v1/orgs/personal/wireguard_peers";
        let expected =
            [format!("POST {peers}"), "POST /skein/v1/barrier".to_owned(), format!("DELETE {peers}/laptop")];
        let calls = calls.lock().unwrap().clone();
        assert_eq!(calls, expected);
        assert!(!file.exists());
    }

    #[test]
    fn configuration_is_complete_for_a_standard_client() {
        let mut peer = peer();
        let gateway = |region: &str| GatewayJson {
            node: format!("{region}-1").parse().unwrap(),
            region: region.parse().unwrap(),
            endpoint: "192.0.2.2:51820".parse().unwrap(),
            key: "OTHER".to_owned(),
        };
        let text = configuration(&peer, &[1; 32], &[gateway("iad"), gateway("lhr"), gateway("lhr")]).unwrap();
        assert_eq!(text.matches("OTHER").count(), 1, "another one of each region: {text}");
        for line in [
            "PrivateKey = AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE=",
            "Address = fdaa:0:7:0:1:8000:1:2/120",
            "DNS = fdaa:0:7::3",
            "MTU = 1420",
            "PublicKey = GATEWAY",
            "AllowedIPs = fdaa:0:7::/48",
            "Endpoint = 192.0.2.1:51820",
            "# lhr: PublicKey = OTHER, Endpoint = 192.0.2.2:51820",
        ] {
            assert!(text.lines().any(|found| found == line), "{line}: {text}");
        }
        peer.endpoint = None;
        assert!(configuration(&peer, &[1; 32], &[]).unwrap_err().to_string().contains("iad-1"));
    }
}
