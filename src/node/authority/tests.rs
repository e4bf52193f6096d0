use std::sync::Arc;

use bytes::Bytes;
use skein_cluster::registry::{RaftTransport, RegistryConfig};
use skein_cluster::{BoxFuture, Tasks};
use skein_core::facts::{Scope, Settings, Token};
use skein_core::{OrgId, TokenId};
use ulid::Ulid;

use super::*;

/// The transport of a registry with a single node: it has no peers.
struct NoPeers;

impl RaftTransport for NoPeers {
    fn call(&self, to: NodeNumber, _: Bytes, _: Duration) -> BoxFuture<'static, Result<Bytes, String>> {
        Box::pin(async move { Err(format!("there is no node {to}")) })
    }
    fn reachable(&self, _: NodeNumber) -> bool {
        false
    }
}

/// The commands that create a cluster of one node, without the certificate authorities that sign the TLS certificates of apps.
fn bootstrap_commands() -> Vec<Command> {
    let settings = Settings {
        cluster: Ulid(1),
        base_domain: "localhost".into(),
        shared_v4: [203, 0, 113, 1].into(),
        v4_pool: [203, 0, 113],
        v6_pool: "2001:db8::".parse().unwrap(),
        // The authority that signs the certificates of nodes. This test does not use it.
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

/// Older releases created clusters without the certificate authority (CA) that signs the TLS certificates of apps. In
/// such a cluster, the leader creates one.
#[tokio::test]
async fn a_cluster_without_an_app_authority_gets_one_and_keeps_it() {
    let dir = tempfile::tempdir().unwrap();
    let (number, key) = (NodeNumber(1), DataKey::generate());
    let config = RegistryConfig::new(number, dir.path().join("registry"));
    let registry = RaftRegistry::open(config, Arc::new(NoPeers), &Tasks::current()).await.unwrap();
    registry.bootstrap(bootstrap_commands()).await.unwrap();
    assert!(registry.state().app_authority().is_none());
    let cancel = CancellationToken::new();
    let cancel_on_drop = cancel.clone().drop_guard();
    let authority_task = run(registry.clone(), number, key.clone(), cancel);
    let checks = async {
        let mut states = registry.watch();
        let state_with_authority = states.wait_for(|(_, state)| state.app_authority().is_some()).await;
        let authority = state_with_authority.unwrap().1.app_authority().cloned().unwrap();
        // Try to create the app authority again. The `assert_eq!` at the end checks that the first one was kept.
        create_authority(&registry, create_command("localhost", &key)).await;
        // A separate CA, `private_authority`, signs the certificates for the apps' names on the private network
        // (`<app>.flycast`). Older releases cannot read its registry entry, so it is created only after the registry's
        // format level (the data format that all nodes can read) is raised to 2.
        assert!(registry.state().private_authority().is_none());
        registry.propose(Command::RaiseLevel { level: 2 }).await.unwrap();
        let private = states.wait_for(|(_, state)| state.private_authority().is_some()).await;
        assert!(private.is_ok());
        drop(cancel_on_drop);
        authority
    };
    let both = async { tokio::join!(authority_task, checks) };
    let ((), authority) =
        tokio::time::timeout(Duration::from_secs(60), both).await.expect("the authority is created");
    assert_eq!(registry.state().app_authority(), Some(&authority));
    assert!(Root::open(&authority, &key).is_ok());
    registry.shutdown().await;
}
