//! Recovery of a stopped node: the operator can make it the cluster store's only voter after a quorum was lost for good,
//! give up Machines whose store is lost, or decide about a cluster store that is restored or has diverged.

use std::fmt;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use skein_cluster::identity::Identity;
use skein_model::facts::Command;
use skein_model::{NodeName, NodeNumber};
use skein_storage::cluster_store::Recovery;
use skein_storage::store::{Store, StoreError};

use super::bootstrap::{CLUSTER_STORE, MACHINES};
use super::removed::Removed;
use super::{OPERATOR_TOKEN, files, operator_token};

/// The missing or damaged Machine store of a stopped node. Its `Display` output explains the consequences of giving the
/// Machines up.
#[derive(Debug)]
pub struct LostMachines {
    name: NodeName,
    path: PathBuf,
}

impl fmt::Display for LostMachines {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = &self.name;
        let path = self.path.display();
        write!(
            f,
            "The Machines of {name} are given up for good, and {path} is reset. Apps and everything else stay."
        )
    }
}

impl LostMachines {
    /// Checks the files of a node that does not run.
    ///
    /// # Errors
    /// When there is no node, the node runs, or its Machine store is neither missing nor damaged.
    pub fn inspect(data_dir: &Path) -> anyhow::Result<Self> {
        let name = identity(data_dir)?.name().clone();
        let path = data_dir.join(MACHINES);
        match Store::open_existing(&path) {
            Ok(_) => bail!("{name} has its Machines: {} can be opened; start the node", path.display()),
            Err(StoreError::InUse(_)) => bail!(
                "{name} runs with its Machines in {}; to check the file for damage, stop the node first",
                path.display()
            ),
            Err(error) if error.is_loss() => Ok(Self { name, path }),
            Err(error) => Err(error).with_context(|| {
                format!("{name} may still have its Machines; remove the cause, then start the node")
            }),
        }
    }

    /// Creates an empty store. A damaged old store is kept beside it as `machines.redb.damaged`.
    ///
    /// # Errors
    /// When a file can't be renamed or written.
    pub fn give_up(self) -> anyhow::Result<()> {
        if self.path.exists() {
            let backup = self.path.with_extension("redb.damaged");
            std::fs::rename(&self.path, &backup)
                .with_context(|| format!("rename it to {}", backup.display()))?;
        }
        Store::open(&self.path).map(drop).context("begin a new store")
    }
}

fn identity(data_dir: &Path) -> anyhow::Result<Identity> {
    Identity::load(data_dir)?.with_context(|| format!("there is no node in {}", data_dir.display()))
}

/// Asks a node to create an operator's token at its next start. Returns the path of the file that it will write.
///
/// # Errors
/// When there is no node, or its data directory can't be written.
pub fn request_operator_token(data_dir: &Path) -> anyhow::Result<PathBuf> {
    identity(data_dir)?;
    operator_token::request(data_dir)
}

/// Opens the cluster store of a node that does not run, and returns it with the node's name.
async fn open_cluster_store(data_dir: &Path) -> anyhow::Result<(NodeName, Recovery)> {
    let identity = identity(data_dir)?;
    Ok((identity.name().clone(), Recovery::open(&data_dir.join(CLUSTER_STORE), identity.number()).await?))
}

/// The cluster store of a stopped node that is an older copy. Its `Display` output explains the consequences of
/// accepting it.
#[derive(Debug)]
pub struct RestoredCopy {
    name: NodeName,
    missing: u64,
    cluster_store: Recovery,
}

impl fmt::Display for RestoredCopy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, missing, .. } = self;
        write!(
            f,
            "The cluster store of {name} lacks the last {missing} entries that the node has confirmed. Unless a node that runs \
             has them, they are lost for good: later apps disappear and their Machines are destroyed, and tokens that \
             were revoked later are valid again."
        )
    }
}

impl RestoredCopy {
    /// Opens the files of a node that does not run.
    ///
    /// # Errors
    /// When there is no node, the node runs, or its cluster store lacks nothing.
    pub async fn open(data_dir: &Path) -> anyhow::Result<Self> {
        let (name, cluster_store) = open_cluster_store(data_dir).await?;
        let missing = cluster_store.missing_entries();
        let missing = missing
            .with_context(|| format!("the cluster store of {name} is no older copy; start the node"))?;
        Ok(Self { name, missing, cluster_store })
    }

    /// Lets the node go on with the copy.
    pub async fn accept(self) -> anyhow::Result<()> {
        Ok(self.cluster_store.accept_copy().await?)
    }
}

/// The cluster store of a stopped node that is to be replaced by the leader's. Its `Display` output explains the
/// consequences.
#[derive(Debug)]
pub struct DivergedClusterStore {
    name: NodeName,
    cluster_store: Recovery,
}

impl fmt::Display for DivergedClusterStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "The cluster store of {} is emptied, and the node gets that of the leader. Changes that only this node has are lost \
             for good, and its Machines of apps that the leader does not know are destroyed.",
            self.name
        )
    }
}

impl DivergedClusterStore {
    /// Opens the files of a node that does not run.
    ///
    /// # Errors
    /// When there is no node, the node runs, or no other node can lead.
    pub async fn open(data_dir: &Path) -> anyhow::Result<Self> {
        let (name, cluster_store) = open_cluster_store(data_dir).await?;
        ensure!(
            !cluster_store.other_voters().is_empty(),
            "{name} is the cluster store's only voter, so no leader could send it the cluster store"
        );
        Ok(Self { name, cluster_store })
    }

    /// Empties the cluster store.
    pub async fn discard(self) -> anyhow::Result<()> {
        Ok(self.cluster_store.discard().await?)
    }
}

/// A stopped node that can become the cluster store's only voter. Its `Display` output explains the consequences.
#[derive(Debug)]
pub struct Survivor {
    data_dir: PathBuf,
    lost: Vec<NodeNumber>,
    name: NodeName,
    cluster_store: Recovery,
}

impl fmt::Display for Survivor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, cluster_store, .. } = self;
        let (term, index) = self.cluster_store.last_entry();
        let name_of = |number| cluster_store.state().node_label(number).to_string();
        let lost: Vec<String> = self.lost.iter().copied().map(name_of).collect();
        write!(
            f,
            "{name} becomes the cluster store's only voter. These nodes are removed for good with their Machines and volumes, even if \
             they still run: {}. What they agreed on and {name} has not received is lost. {name} knows all up to entry \
             {index} of term {term}: if several nodes are left, recover the one with the highest term, and of these the \
             one with the highest entry.\nA removed node ends once it reaches a node of this side. Until then it runs its \
             Machines and serves its clients, and several of them accept changes, which are lost afterwards. So turn these \
             servers off, or take them out of DNS. Never recover one of them too: both sides would stay separate clusters.",
            lost.join(", ")
        )
    }
}

/// The nodes to remove. Of three voters without a quorum only one is left, but of five there can be two.
fn lost_nodes(
    cluster_store: &Recovery,
    own: &NodeName,
    named: &[NodeName],
) -> anyhow::Result<Vec<NodeNumber>> {
    let facts = cluster_store.state();
    let others = cluster_store.other_voters();
    let list = Vec::from_iter(others.iter().map(|voter| facts.node_label(*voter).to_string())).join(", ");
    if named.is_empty() {
        ensure!(
            others.len() <= 3,
            "the other voters are {list}; name those that are lost, with --lost NODE,NODE"
        );
        return Ok(others);
    }
    ensure!(!named.contains(own), "{own} is the node that is recovered, and can't be lost");
    let mut lost = Vec::new();
    for name in named {
        let node = facts.node_named(name);
        lost.push(
            node.with_context(|| format!("there is no node {name}; the other voters are {list}"))?.number,
        );
    }
    ensure!(
        others.iter().filter(|voter| lost.contains(voter)).count() * 2 >= cluster_store.voter_count(),
        "the remaining voters are a quorum; start them, and remove the lost nodes with `skein node remove NODE`"
    );
    Ok(lost)
}

impl Survivor {
    /// Opens the files of a node that does not run.
    ///
    /// # Errors
    /// When there is no node, the node runs or was removed, it is the cluster store's only voter already, or the loss of
    /// the `lost` nodes leaves a quorum.
    pub async fn open(data_dir: &Path, lost: &[NodeName]) -> anyhow::Result<Self> {
        Removed::check(data_dir, &identity(data_dir)?)?;
        let (name, cluster_store) = open_cluster_store(data_dir).await?;
        ensure!(
            !cluster_store.other_voters().is_empty(),
            "{name} is the cluster store's only voter already; start it"
        );
        let lost = lost_nodes(&cluster_store, &name, lost)?;
        Ok(Self { data_dir: data_dir.to_owned(), lost, name, cluster_store })
    }

    pub fn name(&self) -> &NodeName {
        &self.name
    }

    /// Makes the node the only voter and creates a new operator token, because the file with the old one may be lost
    /// with its server. Returns the path of the new token's file.
    pub async fn recover(self) -> anyhow::Result<PathBuf> {
        let (text, token) = operator_token::generate();
        let path = self.data_dir.join(OPERATOR_TOKEN);
        files::write_bytes(&path, text.to_string().as_bytes())?;
        let lost = self.lost.into_iter().map(|number| Command::RemoveNode { number });
        let commands = lost.chain([Command::CreateToken { token }]).collect();
        self.cluster_store.become_only_voter(commands).await?;
        Ok(path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machines_are_given_up_only_if_their_store_is_missing_or_damaged() {
        let dir = tempfile::tempdir().unwrap();
        Identity::create_cluster(dir.path(), "iad-1".parse().unwrap()).unwrap();
        let path = dir.path().join(MACHINES);
        let refusal = || format!("{:#}", LostMachines::inspect(dir.path()).unwrap_err());

        let running = Store::open(&path).unwrap();
        assert!(
            refusal().contains("iad-1 runs") && refusal().contains("stop the node first"),
            "{}",
            refusal()
        );
        drop(running);
        assert!(refusal().contains("iad-1 has its Machines"), "{}", refusal());

        std::fs::write(&path, [7; 10_000]).unwrap();
        LostMachines::inspect(dir.path()).unwrap();
        std::fs::remove_file(&path).unwrap();
        LostMachines::inspect(dir.path()).unwrap();

        // The operating system refuses to open a link to itself, even for root.
        std::os::unix::fs::symlink(&path, &path).unwrap();
        assert!(refusal().contains("may still have its Machines"), "{}", refusal());
    }
}
