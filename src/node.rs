//! `skein node`: manages the nodes of a cluster, and runs a node.

mod actors;
mod bird_config;
mod check;
pub(crate) mod drain;
pub(crate) mod holdings;
pub(crate) mod move_volumes;
pub(crate) mod quorum;
mod recover;
pub(crate) mod remove;
mod token;

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use anyhow::Context as _;
pub(crate) use bird_config::{BirdConfigArgs, bird_config};
use clap::{Args, Subcommand};
pub(crate) use recover::{RecoverArgs, recover};
use skein_api_client::Client;
use skein_api_types::AddNodeJson;
use skein_model::{NodeName, RegionCode};
use skein_node::NodeConfig;
use skein_telemetry::collector_url;
use skein_testbed::RESTART_TIMEOUT;

use super::ctx::Ctx;
use super::out::{self, Confirmed};
use super::status;

/// The subcommands of `skein node`.
#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// Runs a node in the foreground
    Run(Box<RunArgs>),
    /// Lists nodes
    #[command(visible_alias = "ls")]
    List,
    /// Tests every pair of nodes for reachability, path MTU and clock difference, and says what to change
    Check,
    /// Creates a token with which nodes join the cluster, and prints it once; or manages these tokens: list, revoke
    Token(token::TokenArgs),
    /// Stops routing new requests to a node and waits for those in flight; its process keeps running
    Drain {
        /// The node
        name: NodeName,
    },
    /// Ends the drain of a node, which accepts new requests again
    Undrain {
        /// The node
        name: NodeName,
    },
    /// Starts another node in a cluster of `skein up`
    Add {
        /// Its region, such as fra
        #[arg(short, long)]
        region: String,
    },
    /// Removes a node from the cluster for good, with its Machines: its server is lost, or not needed any more
    Remove {
        /// The node
        name: NodeName,
        /// First moves its volumes, with their Machines, to other nodes of its region, and then drains it
        #[arg(long)]
        move_volumes: bool,
        /// Moves them to this node instead
        #[arg(long, value_name = "NODE", requires = "move_volumes")]
        to: Option<NodeName>,
        #[command(flatten)]
        confirmed: Confirmed,
    },
    /// Shows the limits of a node's proxy, as its node.toml has them or by default
    Limits {
        /// The node
        name: NodeName,
    },
    /// Shows the supervisors of a node, and the state and restarts of each of their actors
    Actors {
        /// The node
        name: NodeName,
    },
    /// Drains a node of a testbed and starts it again; starts a dead one
    Restart {
        /// The node
        name: NodeName,
    },
    /// Makes this server's stopped node the cluster store's only voter, after too many others were lost for good, or
    /// gives up lost data
    Recover(RecoverArgs),
    /// Prints a configuration of BIRD 2 that announces the cluster's addresses while this server's node is ready
    BirdConfig(BirdConfigArgs),
}

/// The arguments of `skein node run`.
#[derive(Debug, Args)]
pub(crate) struct RunArgs {
    /// The node's configuration file, which replaces the other options
    #[arg(
        long,
        value_name = "FILE",
        conflicts_with_all = ["join", "region", "name", "data_dir", "api", "backhaul", "public", "bootstrap", "otlp"]
    )]
    config: Option<PathBuf>,
    /// Joins the cluster that created this token
    #[arg(long, value_name = "TOKEN")]
    join: Option<String>,
    /// The region
    #[arg(long, required_unless_present = "config")]
    region: Option<RegionCode>,
    /// The node's name [default: the region and a number]
    #[arg(long)]
    name: Option<NodeName>,
    /// The directory for the node's identity, cluster store and Machines
    #[arg(long, default_value = "skein-data")]
    data_dir: PathBuf,
    /// The address that the node's API listens on
    #[arg(long, default_value = "127.0.0.1:0")]
    api: SocketAddr,
    /// The address that other nodes connect to
    #[arg(long, default_value = "127.0.0.1:0")]
    backhaul: SocketAddr,
    /// The address on which clients reach apps, at the apps' own ports: an address of this host, 0.0.0.0 or ::
    #[arg(long, value_name = "IP")]
    public: Option<IpAddr>,
    /// Creates a new cluster
    #[arg(long, conflicts_with = "join", requires = "name")]
    bootstrap: bool,
    /// The collector of the node's spans, such as http://127.0.0.1:4317 (OTLP over gRPC) or https://collector.example:4318 (over HTTP); may be repeated
    #[arg(long, value_name = "URL", value_parser = collector_url)]
    otlp: Vec<String>,
}

impl RunArgs {
    /// Builds the configuration from the arguments.
    ///
    /// # Errors
    /// When the file can't be used, or the arguments are inconsistent.
    pub(crate) fn node_config(self) -> anyhow::Result<NodeConfig> {
        if let Some(file) = &self.config {
            return Ok(NodeConfig::load(file)?.with_file(file));
        }
        let region = self.region.ok_or_else(|| anyhow::anyhow!("name a region with --region"))?;
        // Built as TOML and parsed like a file, so that the same defaults apply.
        let mut table = toml::Table::new();
        table.insert("region".into(), region.to_string().into());
        table.insert("data_dir".into(), self.data_dir.display().to_string().into());
        table.insert("api_bind".into(), self.api.to_string().into());
        table.insert("backhaul_bind".into(), self.backhaul.to_string().into());
        table.insert("bootstrap".into(), self.bootstrap.into());
        table.insert("otlp".into(), self.otlp.into());
        table.extend(self.name.map(|name| ("name".to_owned(), name.to_string().into())));
        table.extend(self.public.map(|ip| ("public_bind".to_owned(), ip.to_string().into())));
        table.extend(self.join.map(|token| ("join".to_owned(), token.into())));
        let config: NodeConfig =
            toml::from_str(&table.to_string()).map_err(|error| anyhow::anyhow!("{}", error.message()))?;
        config.check_addresses()?;
        Ok(config)
    }
}

/// Runs all subcommands that need a cluster.
pub(crate) async fn run(command: NodeCommand, ctx: &Ctx) -> anyhow::Result<()> {
    let client = ctx.client()?;
    match command {
        NodeCommand::Run(_) | NodeCommand::Recover(_) | NodeCommand::BirdConfig(_) => {
            anyhow::bail!("invariant: this verb needs no client and is run elsewhere")
        }
        NodeCommand::List => {
            let nodes = client.nodes().await?;
            if ctx.json { out::json(&nodes) } else { status::nodes_table(&nodes).print() }
        }
        NodeCommand::Token(args) => token::run(args, &client, ctx).await,
        NodeCommand::Drain { name } => {
            client.drain(&name).await?;
            client.gossip_barrier().await?;
            out::note(&format!("{name} is drained; `skein node undrain {name}` takes it back"));
            Ok(())
        }
        NodeCommand::Undrain { name } => {
            client.undrain(&name).await?;
            client.gossip_barrier().await?;
            out::note(&format!("{name} takes requests again"));
            Ok(())
        }
        NodeCommand::Add { region } => add(&client, region, ctx).await,
        NodeCommand::Check => check::run(&client, ctx).await,
        NodeCommand::Remove { name, move_volumes, to, confirmed } => {
            let departure = remove::Departure {
                moves_volumes: move_volumes,
                to: to.as_ref(),
                drains: false,
                guard: None,
            };
            remove::run(&client, &name, departure, confirmed, ctx).await
        }
        NodeCommand::Limits { name } => {
            let limits = client.node_limits(&name).await?;
            let limits: toml::Table = serde_json::from_value(limits).context("read the limits")?;
            if ctx.json {
                return out::json(&limits);
            }
            let table = toml::Table::from_iter([("edge".to_owned(), limits.into())]);
            out::data(table.to_string().trim_end())
        }
        NodeCommand::Actors { name } => {
            let tree = client.node_actors(&name).await?;
            if ctx.json { out::json(&tree) } else { actors::table(&tree).print() }
        }
        NodeCommand::Restart { name } => restart(&client, &name).await,
    }
}

async fn add(client: &Client, region: String, ctx: &Ctx) -> anyhow::Result<()> {
    let added = client.with_extra_time(RESTART_TIMEOUT).add_node(&AddNodeJson { region }).optional().await?;
    let node = added.context(
        "only a cluster of this version's `skein up` starts nodes; `skein server add` adds a server",
    )?;
    if ctx.json {
        return out::json(&node);
    }
    out::note(&format!(
        "{} runs; `skein scale count 1 --region {}` gives an app a Machine there",
        node.name, node.region
    ));
    Ok(())
}

/// Restarts a node through the testbed's launcher, which knows whether the process is alive. The view of the other
/// nodes lags behind.
async fn restart(client: &Client, name: &NodeName) -> anyhow::Result<()> {
    client.with_extra_time(RESTART_TIMEOUT).restart_node(name).await?;
    out::note(&format!("{name} is back"));
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        args: RunArgs,
    }

    fn parse(line: &str) -> Result<NodeConfig, String> {
        let parsed = Line::try_parse_from(line.split(' ')).map_err(|error| error.to_string())?;
        parsed.args.node_config().map_err(|error| format!("{error:#}"))
    }

    #[test]
    fn joining_node_needs_a_region() {
        let config = parse("run --join skein1.00 --region lhr").unwrap();
        assert_eq!((config.region.as_str(), config.join.as_deref()), ("lhr", Some("skein1.00")));
        for line in ["run --join skein1.00", "run", "run --bootstrap --name a"] {
            let error = parse(line).unwrap_err();
            assert!(error.contains("--region"), "{line}: {error}");
            let missing = error.split("Usage").next().unwrap_or_default();
            assert!(!missing.contains("--config"), "{line}: {error}");
        }
        assert!(parse("run --region lhr --bootstrap").unwrap_err().contains("--name"));
    }

    #[test]
    fn backhaul_address_must_be_specific() {
        let error = parse("run --region lhr --backhaul 0.0.0.0:14291").unwrap_err();
        assert!(error.contains("write the address of this server"), "{error}");
    }

    #[test]
    fn config_file_cannot_be_combined_with_other_options() {
        let missing = parse("run --config /no/such/node.toml").unwrap_err();
        assert!(missing.contains("/no/such/node.toml"), "{missing}");
        for option in ["--region lhr", "--join t", "--api 127.0.0.1:1", "--otlp http://a:1"] {
            let error = parse(&format!("run --config node.toml {option}")).unwrap_err();
            assert!(error.contains("cannot be used with"), "{option}: {error}");
        }
    }

    #[test]
    fn otlp_option_can_be_repeated() {
        let config = parse("run --region lhr --otlp http://a:4317 --otlp http://b:4318/v1/traces").unwrap();
        assert_eq!(config.otlp, ["http://a:4317", "http://b:4318/v1/traces"]);
        assert!(parse("run --region lhr --otlp a:4317").unwrap_err().contains("http://"));
        assert_eq!(parse("run --region lhr").unwrap().otlp, [] as [&str; 0]);
    }
}
