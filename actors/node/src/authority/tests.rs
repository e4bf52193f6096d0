//! Tests that the cluster store's leader creates the two certificate authorities that clusters of older versions lack:
//! - the app CA signs the TLS certificates for the public names of apps;
//! - the private CA signs those for their names on the private network (`<app>.flycast`).

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use skein_cluster::{BoxFuture, Tasks};
use skein_model::facts::{Facts, Scope, Settings, Token};
use skein_model::{OrgId, TokenId};
use skein_storage::cluster_store::{ClusterStoreConfig, RaftTransport};
use ulid::Ulid;

use super::*;

/// The only node of the cluster.
const NODE: NodeNumber = NodeNumber(1);
/// The domain below which the apps have their public names.
const BASE_DOMAIN: &str = "localhost";
const TIMEOUT: Duration = Duration::from_secs(60);

/// The transport of a cluster store with a single node: it has no peers.
struct NoPeers;

impl RaftTransport for NoPeers {
    fn call(&self, to: NodeNumber, _: Bytes, _: Duration) -> BoxFuture<'static, Result<Bytes, String>> {
        Box::pin(async move { Err(format!("there is no node {to}")) })
    }
    fn reachable(&self, _: NodeNumber) -> bool {
        false
    }
}

/// The commands that create a cluster of one node, as an older version did.
fn bootstrap_commands() -> Vec<Command> {
    let settings = Settings {
        cluster: Ulid(1),
        base_domain: BASE_DOMAIN.into(),
        shared_v4: [203, 0, 113, 1].into(),
        v4_pool: [203, 0, 113],
        v6_pool: "2001:db8::".parse().unwrap(),
        // A third CA, which signs the certificates of nodes. These tests do not use it.
        authority: Vec::new(),
        authority_key: Vec::new(),
    };
    let token = Token {
        id: TokenId(Ulid(1)),
        hash: [0; 32],
        scope: Scope::Cluster,
        read_only: false,
        name: String::new(),
        created_ms: 0,
    };
    let first = Command::AddFirstNode {
        name: "iad-1".parse().unwrap(),
        region: "iad".parse().unwrap(),
        key: [1; 32],
        backhaul: "127.0.0.1:1".parse().unwrap(),
    };
    let slug = "personal".parse().unwrap();
    vec![Command::Init { settings, org: OrgId(Ulid(1)), slug, token }, first]
}

/// Opens the cluster store of a single node in `dir`, and creates the cluster in it.
async fn old_cluster(dir: &Path) -> ClusterStore {
    let config = ClusterStoreConfig::new(NODE, dir.join("registry"));
    let cluster_store = ClusterStore::open(config, Arc::new(NoPeers), &Tasks::current()).await.unwrap();
    cluster_store.bootstrap(bootstrap_commands()).await.unwrap();
    cluster_store
}

/// Runs the task that creates missing CAs, until the cluster store's state satisfies `condition`.
async fn run_until(cluster_store: &ClusterStore, data_key: &DataKey, condition: impl Fn(&Facts) -> bool) {
    let mut states = cluster_store.watch();
    let satisfied = tokio::time::timeout(TIMEOUT, states.wait_for(|(_, state)| condition(state)));
    tokio::select! {
        () = run(cluster_store.clone(), NODE, (None, data_key.clone()), CancellationToken::new()) => panic!("the task has ended"),
        result = satisfied => drop(result.expect("the CA is created in time").unwrap()),
    }
}

#[tokio::test]
async fn missing_app_authority_is_created_and_never_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let data_key = DataKey::generate();
    let cluster_store = old_cluster(dir.path()).await;
    assert!(cluster_store.state().app_authority().is_none());

    run_until(&cluster_store, &data_key, |state| state.app_authority().is_some()).await;

    let first = cluster_store.state().app_authority().cloned().unwrap();
    assert!(RootCa::decrypt(&first, &data_key).is_ok(), "the data key decrypts the CA's private key");
    create_authority(&cluster_store, app_authority_command(BASE_DOMAIN, None, &data_key)).await;
    assert_eq!(
        cluster_store.state().app_authority(),
        Some(&first),
        "a second attempt to create it changes nothing"
    );
    cluster_store.shutdown().await;
}

/// The format level is the version of the cluster store's data format that all nodes can read. Versions that know only
/// level 1 cannot read the private CA.
#[tokio::test]
async fn private_authority_is_not_created_until_format_level_2() {
    let dir = tempfile::tempdir().unwrap();
    let data_key = DataKey::generate();
    let cluster_store = old_cluster(dir.path()).await;
    run_until(&cluster_store, &data_key, |state| state.app_authority().is_some()).await;
    assert!(cluster_store.state().private_authority().is_none());

    cluster_store.propose(Command::RaiseLevel { level: 2 }).await.unwrap();

    run_until(&cluster_store, &data_key, |state| state.private_authority().is_some()).await;
    cluster_store.shutdown().await;
}
