//! `skein node recover`: recovers a stopped node after other nodes, or some of its own data, were lost.

use std::path::PathBuf;

use anyhow::Context as _;
use clap::Args;
use skein_model::NodeName;
use skein_node::{FoundingRecord, NodeConfig, recover as offline};

use crate::out::{self, Confirmed};

/// The arguments of `skein node recover`.
#[derive(Debug, Args)]
pub(crate) struct RecoverArgs {
    /// The node's configuration, for its `data_dir`
    #[arg(long, value_name = "FILE", conflicts_with = "data_dir")]
    config: Option<PathBuf>,
    /// The node's data directory
    #[arg(long, default_value = "skein-data")]
    data_dir: PathBuf,
    /// The nodes that are lost for good; required with five voters [default: all other voters]
    #[arg(long, value_name = "NODE", value_delimiter = ',', conflicts_with = "instead")]
    lost: Vec<NodeName>,
    /// Gives up the node's Machines instead, whose store was lost or damaged; the cluster store stays as it is
    #[arg(long, group = "instead")]
    machines: bool,
    /// Goes on with a restored copy of the cluster store instead, and gives up the later changes that no other node has
    #[arg(long, group = "instead")]
    accept_copy: bool,
    /// Gives up the node's cluster store instead, which differs from the leader's; the node then gets the leader's
    #[arg(long, group = "instead")]
    discard_registry: bool,
    /// Only asks for a new operator's token instead, which the node writes to operator.token at its next start
    #[arg(long, group = "instead")]
    operator_token: bool,
    /// Lets a server that has founded a cluster, and has lost its data directory, found another one instead
    #[arg(long, group = "instead")]
    found_anew: bool,
    #[command(flatten)]
    confirmed: Confirmed,
}

/// Runs `skein node recover`. It changes the node's files directly, so the node must not run.
pub(crate) async fn recover(args: RecoverArgs) -> anyhow::Result<()> {
    let data_dir = match &args.config {
        Some(file) => NodeConfig::load(file)?.data_dir,
        None => args.data_dir,
    };
    if args.operator_token {
        let file = offline::request_operator_token(&data_dir)?;
        out::note(&format!(
            "restart the node now; it then writes a new operator's token to {}. Revoke the lost one with `skein tokens revoke`",
            file.display()
        ));
        return Ok(());
    }
    if args.found_anew {
        return found_anew(&FoundingRecord::new(&data_dir, args.config.as_deref())?, args.confirmed);
    }
    if args.machines {
        let lost = offline::LostMachines::inspect(&data_dir)?;
        if args.confirmed.confirm_irreversible(&lost.to_string())? {
            lost.give_up()?;
            out::note("start the node now; it has no Machines until an app is deployed to it");
        }
        return Ok(());
    }
    if args.accept_copy {
        let copy = offline::RestoredCopy::open(&data_dir).await?;
        if args.confirmed.confirm_irreversible(&copy.to_string())? {
            copy.accept().await?;
            out::note(
                "start the node now, and revoke again the tokens that were revoked after the copy was made",
            );
        }
        return Ok(());
    }
    if args.discard_registry {
        let cluster_store = offline::DivergedClusterStore::open(&data_dir).await?;
        if args.confirmed.confirm_irreversible(&cluster_store.to_string())? {
            cluster_store.discard().await?;
            out::note("start the node now; it is ready once the leader has sent the cluster store");
        }
        return Ok(());
    }
    let survivor = offline::Survivor::open(&data_dir, &args.lost).await?;
    if !args.confirmed.confirm_irreversible(&survivor.to_string())? {
        return Ok(());
    }
    let name = survivor.name().clone();
    let token = survivor.recover().await?;
    out::note(&format!(
        "start {name} now; it leads the cluster store alone until there are three nodes again. The operator's token is in {}",
        token.display()
    ));
    out::note(
        "keep the removed servers off or out of DNS: until they reach this side, they run their Machines and may accept changes",
    );
    Ok(())
}

fn found_anew(record: &FoundingRecord, confirmed: Confirmed) -> anyhow::Result<()> {
    let path = record.path().context("this server has no record of a cluster that it has founded")?;
    let consequence = format!(
        "{} is removed. With an empty data directory, the node then founds a new cluster, without the apps of the \
         earlier one. If only its disk is missing, mount that instead.",
        path.display()
    );
    if confirmed.confirm_irreversible(&consequence)? {
        record.remove()?;
        out::note("a node that is waiting goes on now; otherwise start the node");
    }
    Ok(())
}
