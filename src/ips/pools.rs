//! `skein ips pool`: the addresses from which apps get dedicated ones.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use clap::Subcommand;
use ipnet::IpNet;
use skein_api_client::Client;
use skein_model::NodeName;
use tokio::net::TcpStream;

use crate::ctx::Ctx;
use crate::out::{self, Table};

const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Subcommand)]
pub(crate) enum PoolCommand {
    /// Adds a floating address or a block that is routed to a server
    Add {
        /// An address, or a network such as 198.51.100.0/28
        #[arg(value_parser = network)]
        network: IpNet,
    },
    /// Lists the pools
    #[command(visible_alias = "ls")]
    List,
    /// Removes a pool of which no app has an address
    Remove {
        /// The pool, as it is listed
        #[arg(value_parser = network)]
        network: IpNet,
    },
}

fn network(text: &str) -> Result<IpNet, ipnet::AddrParseError> {
    let text = text.trim();
    text.parse::<IpAddr>().map(IpNet::from).or_else(|_| text.parse())
}

pub(super) async fn run(command: PoolCommand, client: &Client, ctx: &Ctx) -> anyhow::Result<()> {
    let list = match command {
        PoolCommand::Add { network } => return add(network, client, ctx).await,
        PoolCommand::List => client.pools().await?,
        PoolCommand::Remove { network } => {
            let left = client.remove_pool(network).await?;
            client.barrier().await?;
            out::note(&format!("the pool {network} is removed"));
            left
        }
    };
    if ctx.json {
        return out::json(&list.pools);
    }
    let mut table = Table::new(&["POOL", "USED"]);
    list.pools.iter().for_each(|pool| table.row([pool.network.to_string(), pool.used.to_string()]));
    table.print()
}

async fn add(network: IpNet, client: &Client, ctx: &Ctx) -> anyhow::Result<()> {
    let added = client.add_pool(network).await?;
    client.barrier().await?;
    out::note(&format!("apps now get their addresses from {}", added.network));
    if !added.accepted_by.is_empty() {
        out::note(&format!(
            "it is served by {}",
            Vec::from_iter(added.accepted_by.iter().map(NodeName::as_str)).join(", ")
        ));
    }
    if let Some(address) = added.probe
        && let Err(error) = probe(address).await
    {
        out::note(&format!(
            "warning: this host does not reach {address} ({error}); check that your provider routes the pool to the \
             server before an app gets an address"
        ));
    }
    if ctx.json { out::json(&added) } else { Ok(()) }
}

async fn probe(address: SocketAddr) -> std::io::Result<()> {
    tokio::time::timeout(PROBE_TIMEOUT, TcpStream::connect(address)).await?.map(drop)
}
