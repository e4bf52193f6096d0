//! How a node gets its identity: it loads an existing one, founds a cluster, or joins one.

use std::io::ErrorKind;
use std::net::{Ipv6Addr, SocketAddr};
use std::path::Path;

use anyhow::Context as _;
use skein_clock as clock;
use skein_cluster::identity::Identity;
use skein_cluster::join::{self, JoinArgs};
use skein_entropy::Entropy;
use skein_model::OrgId;
use skein_model::facts::{Command, NEWEST_LEVEL, Settings};
use skein_storage::cluster_store::ClusterStore;
use skein_storage::database;

use super::config::NodeConfig;
use super::{authority, files};

/// The file with the operator's token, on the node that founded the cluster.
pub const OPERATOR_TOKEN: &str = "operator.token";

/// The IPv4 pool in the settings of a new cluster, used where the cluster store has no pools: the first network of
/// TEST-NET-3 (RFC 5737).
const V4_POOL: [u8; 3] = [203, 0, 113];
/// The IPv6 pool, likewise: a network of the documentation prefix (RFC 3849).
const V6_POOL: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0x5ce1, 0, 0, 0, 0, 0);

/// The result of [`obtain_identity`].
pub(super) struct FoundIdentity {
    pub(super) identity: Identity,
    /// Whether the node founded or joined its cluster in this run, or resumes a start that a crash interrupted. Only
    /// then may its stores be missing.
    pub(super) fresh: bool,
}

/// A marker file that exists from before the node's identity is stored until all its stores are created.
const MARKER_FILE: &str = "unfinished";
/// The cluster store's store, which can't be recreated.
pub(super) const CLUSTER_STORE: &str = "registry.redb";
/// The store of the node's Machines, which can't be recreated.
pub(super) const MACHINES: &str = "machines.redb";

/// Removes the marker file. From now on a missing store is an error.
pub(super) fn remove_marker(data_dir: &Path) -> anyhow::Result<()> {
    let path = data_dir.join(MARKER_FILE);
    match std::fs::remove_file(&path) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(error).with_context(|| format!("remove {}", path.display()))
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

/// The name of one of the stores that can't be recreated, if the directory has one.
pub(super) fn find_store(data_dir: &Path) -> Option<&'static str> {
    [CLUSTER_STORE, MACHINES].into_iter().find(|store| database::exists(&data_dir.join(store)))
}

/// Loads the node's identity, or founds or joins a cluster to get one.
pub(super) async fn obtain_identity(
    config: &NodeConfig,
    backhaul: SocketAddr,
) -> anyhow::Result<FoundIdentity> {
    let data_dir = &config.data_dir;
    let unfinished = data_dir.join(MARKER_FILE);
    if let Some(identity) = Identity::load(data_dir)? {
        return Ok(FoundIdentity { identity, fresh: unfinished.exists() });
    }
    if let Some(store) = find_store(data_dir) {
        anyhow::bail!(
            "{dir} has a node's {store}, but the node's identity is gone; put the files `identity` and `node.key` back, or \
             run `skein node remove NODE` at another node and then give this node an empty `data_dir` and a new token",
            dir = data_dir.display()
        );
    }
    if config.bootstrap {
        let name = config.name.clone().context("a node that creates a cluster needs a `name`")?;
        config.new_base_domain()?;
        files::write_bytes(&unfinished, b"")?;
        return Ok(FoundIdentity { identity: Identity::create_cluster(data_dir, name)?, fresh: true });
    }
    let token = config.join.as_deref().with_context(|| {
        format!(
            "{} holds no identity: give `join` a token from `skein node token`, or `bootstrap = true` for a new cluster",
            data_dir.display()
        )
    })?;
    let args =
        JoinArgs { data_dir: data_dir.clone(), name: config.name.clone(), region: config.region, backhaul };
    let (identity, _) = join::join(token, args).await?;
    files::write_bytes(&unfinished, b"")?;
    identity.save(data_dir)?;
    Ok(FoundIdentity { identity, fresh: true })
}

/// Writes the first entries of the cluster store, or resumes that after a crash. Each step is carried out once.
pub(super) async fn write_first_entries(
    cluster_store: &ClusterStore,
    identity: &Identity,
    config: &NodeConfig,
    backhaul: SocketAddr,
) -> anyhow::Result<()> {
    let mut commands = Vec::new();
    if cluster_store.state().settings().is_none() {
        let base_domain = config.new_base_domain()?;
        let mut rng = Entropy::default();
        let now_ms = clock::unix_ms();
        let (operator, token) = crate::operator_token::generate();
        // The file is written before the cluster store knows the token: without its operator token a cluster could not be
        // used.
        files::write_bytes(&config.data_dir.join(OPERATOR_TOKEN), operator.to_string().as_bytes())?;
        let settings = Settings {
            cluster: OrgId::generate(now_ms, &mut rng).0,
            base_domain: base_domain.clone(),
            shared_v4: config.addresses.shared_v4,
            v4_pool: V4_POOL,
            v6_pool: V6_POOL,
            authority: identity.authority_certificate().to_vec(),
            authority_key: identity
                .sealed_authority_key()
                .context("the founding node has lost the CA's key")?
                .to_vec(),
        };
        let slug = "personal".parse()?;
        commands.push(Command::Init { settings, org: OrgId::generate(now_ms, &mut rng), slug, token });
        let saved = config.app_authority.as_deref();
        commands.push(authority::app_authority_command(&base_domain, saved, identity.data_key())?);
        commands.push(Command::RaiseLevel { level: NEWEST_LEVEL });
        commands.push(authority::create_private_command(identity.data_key())?);
    }
    if cluster_store.state().node(identity.number()).is_none() {
        commands.push(Command::SetPools { pools: config.addresses.pools() });
        commands.push(Command::AddFirstNode {
            name: identity.name().clone(),
            region: config.region,
            key: identity.key_hash(),
            backhaul,
        });
    }
    Ok(cluster_store.bootstrap(commands).await?)
}
