//! The second phase of a start: connects the node to its cluster through the backhaul, the cluster store and gossip.

use std::net::UdpSocket;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use ractor::ActorRef;
use skein_clock as clock;
use skein_cluster::backhaul::{Backhaul, BackhaulConfig};
use skein_cluster::gossip::{Gossip, GossipConfig};
use skein_cluster::identity::Identity;
use skein_cluster::link::LinkTable;
use skein_storage::cluster_store::{ClusterStore, ClusterStoreConfig, Outdated};
use skein_supervise::SupervisorMessage;

use super::prepare::Prepared;
use crate::bootstrap::FoundIdentity;
use crate::cores::Cores;
use crate::links::LinkRules;
use crate::transport::BackhaulTransport;
use crate::{bootstrap, files, own_address, supervised_task};

/// A node that starts in a cluster of more nodes gossips half as often, because changes spread fast enough there.
const SMALL_CLUSTER: usize = 10;

/// The parts that connect the node with the other nodes.
pub(super) struct Cluster {
    pub(super) identity: Arc<Identity>,
    /// Supervises the parts of the node.
    pub(super) root: ActorRef<SupervisorMessage>,
    pub(super) table: LinkTable,
    pub(super) links: Arc<LinkRules>,
    pub(super) cores: Cores,
    pub(super) backhaul: Backhaul,
    pub(super) cluster_store: ClusterStore,
    pub(super) gossip: Gossip,
    /// Whether this node writes the first entries of the cluster store.
    pub(super) is_founder: bool,
}

impl Cluster {
    /// Opens the backhaul, the cluster store and gossip. Requests of other nodes are not served yet.
    pub(super) async fn join(
        prepared: &Prepared,
        found: FoundIdentity,
        socket: UdpSocket,
    ) -> anyhow::Result<Self> {
        let Prepared { config, data_dir, regions, region, .. } = prepared;
        let FoundIdentity { identity, fresh } = found;
        let identity = Arc::new(identity);
        let number = identity.number();
        let table = LinkTable::default();
        let links = Arc::new(LinkRules::new(table.clone(), Arc::clone(regions), *region, config.latency));
        let cores = Cores::start(config.threads)?;
        let backhaul_config = BackhaulConfig {
            cores: cores.handles(),
            simulates_distances: config.latency == crate::config::Latency::Real,
            ..BackhaulConfig::new(socket.local_addr()?, *region)
        };
        let root = supervised_task::root().await?;
        let supervisor = Arc::new(supervised_task::NodeTaskSupervisor::under(&root));
        let backhaul = Backhaul::with_socket(
            socket,
            backhaul_config,
            Arc::clone(&identity),
            table.clone(),
            Arc::clone(regions),
            Arc::clone(&supervisor) as Arc<_>,
        )
        .context("start the backhaul")?;
        if fresh && config.hold_latency && config.latency == crate::config::Latency::Real {
            links.hold_distances(true);
            backhaul.proximity().assume_distances();
        }
        let transport = Arc::new(BackhaulTransport(backhaul.clone()));
        let cluster_store = ClusterStore::open(
            ClusterStoreConfig {
                create: fresh,
                replace_after: Duration::from_millis(config.replace_voter_after_ms.get().into()),
                ..ClusterStoreConfig::new(number, data_dir.join(bootstrap::CLUSTER_STORE))
            },
            Arc::clone(&transport) as Arc<_>,
            &*supervisor,
        )
        .await
        .context("open the cluster store")?;
        // A start of an older version, which wrote no marker file, may have been interrupted as well.
        let is_restored = cluster_store.outdated() == Some(Outdated::Restored);
        let is_founder =
            config.bootstrap && !is_restored && (fresh || cluster_store.state().settings().is_none());
        let address = config.advertised(backhaul.local_addr());
        own_address::check_no_duplicate(&cluster_store, &backhaul, (number, address), identity.name())
            .await?;
        // The generation changes only after the checks above, so a second process on this directory is refused before
        // it changes anything.
        let generation = next_generation(&data_dir.join("generation.json"))?;
        let mut gossip_config = GossipConfig::new(number, generation, identity.cluster_id());
        // A node that has just joined does not know the others yet.
        let nodes = if fresh { number.0 as usize } else { cluster_store.state().nodes().count() };
        if nodes > SMALL_CLUSTER {
            gossip_config.tick *= 2;
        }
        let gossip = Gossip::start(gossip_config, Arc::clone(&transport) as Arc<_>, &*supervisor);
        Ok(Self { identity, root, table, links, cores, backhaul, cluster_store, gossip, is_founder })
    }
}

/// Returns a number that increases with each start, even if the clock was set back.
fn next_generation(path: &std::path::Path) -> anyhow::Result<u64> {
    // If the file is missing or damaged, the current time is used. If the clock was set back too, gossip itself changes
    // to a greater generation.
    let last: u64 = files::read_or_default(path, "the current time is used", &mut Vec::new())?;
    let next = clock::unix_us().max(last + 1);
    files::write(path, &next)?;
    Ok(next)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generation_increases_even_if_the_clock_goes_back() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("generation.json");
        let first = next_generation(&path).unwrap();
        let ahead = first + 1_000_000_000_000;
        files::write(&path, &ahead).unwrap();
        assert_eq!(next_generation(&path).unwrap(), ahead + 1);
    }
}
