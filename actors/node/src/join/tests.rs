use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use skein_clock as clock;
use skein_cluster::Tasks;
use skein_cluster::barrier::BarrierPeers;
use skein_cluster::identity::{Identity, NodeKey};
use skein_model::facts::{JoinToken, Scope, Settings, Token};
use skein_model::wire::NodeVersions;
use skein_model::{NodeNumber, OrgId, TokenId};
use skein_storage::cluster_store::{ClusterStoreConfig, RaftTransport};
use tokio::sync::watch;
use tokio::time::Instant;
use ulid::Ulid;

use super::*;

/// Carries messages between the cluster stores of one process.
#[derive(Clone)]
struct Wire {
    from: NodeNumber,
    cluster_stores: Arc<Mutex<BTreeMap<NodeNumber, ClusterStore>>>,
    /// Messages to nodes with a higher number wait while this is set.
    held: watch::Sender<bool>,
}

impl Wire {
    fn cluster_store(&self, number: NodeNumber) -> Result<ClusterStore, String> {
        self.cluster_stores
            .lock()
            .unwrap()
            .get(&number)
            .cloned()
            .ok_or_else(|| format!("there is no node {number}"))
    }
}

impl RaftTransport for Wire {
    fn call(&self, to: NodeNumber, message: Bytes, _: Duration) -> BoxFuture<'static, Result<Bytes, String>> {
        let wire = self.clone();
        Box::pin(async move {
            if to > wire.from {
                wire.held.subscribe().wait_for(|held| !held).await.map_err(|error| error.to_string())?;
            }
            wire.cluster_store(to)?.handle(wire.from, message).await
        })
    }
    fn reachable(&self, to: NodeNumber) -> bool {
        self.cluster_store(to).is_ok()
    }
}

impl BarrierPeers for Wire {
    fn version(&self, node: NodeNumber, _: Instant) -> BoxFuture<'static, Result<NodeVersions, String>> {
        let applied = self.cluster_store(node).map(|cluster_store| cluster_store.applied());
        Box::pin(async move { Ok(NodeVersions { node, generation: 1, version: 1, applied: applied? }) })
    }
    fn barrier(
        &self,
        _: NodeNumber,
        _: Vec<NodeVersions>,
        _: Instant,
    ) -> BoxFuture<'static, Result<(), String>> {
        Box::pin(std::future::ready(Err("this test has no gossip".to_owned())))
    }
}

struct Founder {
    admission: Admission,
    identity: Identity,
    wire: Wire,
    dir: tempfile::TempDir,
}

async fn admission(
    number: NodeNumber,
    data_key: &DataKey,
    wire: &Wire,
    dir: &tempfile::TempDir,
) -> Admission {
    let wire = Wire { from: number, ..wire.clone() };
    let config = ClusterStoreConfig::new(number, dir.path().join(format!("registry-{number}")));
    let cluster_store = ClusterStore::open(config, Arc::new(wire.clone()), &Tasks::current()).await.unwrap();
    wire.cluster_stores.lock().unwrap().insert(number, cluster_store.clone());
    let catch_up = CatchUp::new(number, cluster_store.clone(), Arc::new(wire));
    Admission { cluster_store, catch_up, data_key: data_key.clone() }
}

async fn founder() -> Founder {
    let dir = tempfile::tempdir().unwrap();
    let identity = Identity::create_cluster(dir.path(), "iad-1".parse().unwrap()).unwrap();
    let wire = Wire { from: NodeNumber(1), cluster_stores: Arc::default(), held: watch::Sender::new(false) };
    let admission = admission(NodeNumber(1), identity.data_key(), &wire, &dir).await;
    Founder { admission, identity, wire, dir }
}

const SECRET: [u8; 32] = [9; 32];

fn join_token(id: u128, uses_left: u32, expires_ms: u64) -> Command {
    let hash = skein_cluster::identity::sha256(&SECRET);
    Command::CreateJoinToken { token: JoinToken { id: TokenId(Ulid(id)), hash, expires_ms, uses_left } }
}

/// Joins through a node with the given token.
async fn join(
    through: &Admission,
    key: &NodeKey,
    id: u128,
    secret: [u8; 32],
) -> Result<JoinReply, JoinRefusal> {
    let request = JoinRequest {
        token: TokenId(Ulid(id)).to_string(),
        secret: data_encoding::HEXLOWER.encode(&secret),
        name: None,
        region: "iad".parse().unwrap(),
        csr: key.certificate_request().unwrap(),
        backhaul: "127.0.0.1:2".parse().unwrap(),
    };
    through.join(request, "127.0.0.1:3".parse().unwrap()).await
}

impl Founder {
    async fn create_cluster(&self, uses_left: u32) {
        let token = |id| TokenId(Ulid(id));
        let settings = Settings {
            cluster: Ulid(1),
            base_domain: "localhost".into(),
            shared_v4: [203, 0, 113, 1].into(),
            v4_pool: [203, 0, 113],
            v6_pool: "2001:db8::".parse().unwrap(),
            authority: self.identity.authority_certificate().to_vec(),
            authority_key: self.identity.sealed_authority_key().unwrap().to_vec(),
        };
        let operator = Token {
            id: token(1),
            hash: [0; 32],
            scope: Scope::Cluster,
            read_only: false,
            name: String::new(),
            created_ms: 0,
        };
        let commands = vec![
            Command::Init {
                settings,
                org: OrgId(Ulid(1)),
                slug: "personal".parse().unwrap(),
                token: operator,
            },
            Command::AddFirstNode {
                name: "iad-1".parse().unwrap(),
                region: "iad".parse().unwrap(),
                key: self.identity.key_hash(),
                backhaul: "127.0.0.1:1".parse().unwrap(),
            },
            join_token(5, uses_left, clock::unix_ms() + 600_000),
        ];
        self.admission.cluster_store.bootstrap(commands).await.unwrap();
    }

    async fn join(&self, key: &NodeKey, secret: [u8; 32]) -> Result<JoinReply, JoinRefusal> {
        join(&self.admission, key, 5, secret).await
    }

    async fn close(self) {
        self.admission.cluster_store.shutdown().await;
        self.dir.close().unwrap();
    }
}

/// The response to a join may get lost, and the node then repeats the request.
#[tokio::test]
async fn repeated_join_returns_the_same_node_after_the_token_is_used_up() {
    let founder = founder().await;
    founder.create_cluster(1).await;
    let key = NodeKey::generate().unwrap();
    let first = founder.join(&key, SECRET).await.unwrap();
    assert_eq!((first.number, first.name.as_str()), (NodeNumber(2), "iad-2"));
    let again = founder.join(&key, SECRET).await.unwrap();
    assert_eq!((again.number, &again.name), (first.number, &first.name));
    Identity::from_reply(key, &again).unwrap();

    let other = NodeKey::generate().unwrap();
    let used = founder.join(&other, SECRET).await.unwrap_err();
    assert_eq!(used, JoinRefusal::Final(Refusal::JoinTokenUsed.to_string()));
    let wrong = founder.join(&other, [0; 32]).await.unwrap_err();
    assert_eq!(wrong, JoinRefusal::Final(Refusal::JoinTokenInvalid.to_string()));
    founder.close().await;
}

#[tokio::test]
async fn a_refused_join_writes_nothing_to_the_log() {
    let founder = founder().await;
    founder.create_cluster(1).await;
    let cluster_store = &founder.admission.cluster_store;
    cluster_store.propose(join_token(6, 1, clock::unix_ms() - 1)).await.unwrap();
    cluster_store.propose(join_token(7, 0, clock::unix_ms() + 600_000)).await.unwrap();
    let key = NodeKey::generate().unwrap();
    let before = cluster_store.applied();

    let unknown_id = join(&founder.admission, &key, 99, SECRET).await.unwrap_err();
    let wrong_secret = join(&founder.admission, &key, 5, [0; 32]).await.unwrap_err();
    let expired = join(&founder.admission, &key, 6, SECRET).await.unwrap_err();
    let used_up = join(&founder.admission, &key, 7, SECRET).await.unwrap_err();

    let refusal = |refusal: Refusal| JoinRefusal::Final(refusal.to_string());
    assert_eq!(unknown_id, refusal(Refusal::JoinTokenInvalid));
    assert_eq!(wrong_secret, unknown_id, "the error does not reveal which ids exist");
    assert_eq!(expired, refusal(Refusal::JoinTokenExpired));
    assert_eq!(used_up, refusal(Refusal::JoinTokenUsed));
    assert_eq!(cluster_store.applied(), before);
    founder.join(&key, SECRET).await.unwrap();
    let written = cluster_store.applied() - before;
    assert!(matches!(written, 1 | 2), "one entry for the join, and soon one for the new learner: {written}");
    founder.close().await;
}

#[tokio::test]
async fn token_made_through_another_node_is_accepted_at_once() {
    let founder = founder().await;
    founder.create_cluster(1).await;
    founder.join(&NodeKey::generate().unwrap(), SECRET).await.unwrap();
    let data_key = founder.identity.data_key();
    let second = admission(NodeNumber(2), data_key, &founder.wire, &founder.dir).await;
    let mut facts = second.cluster_store.watch();
    facts.wait_for(|(_, facts)| facts.node(NodeNumber(2)).is_some()).await.unwrap();

    founder.wire.held.send_replace(true);
    founder.admission.cluster_store.propose(join_token(8, 1, clock::unix_ms() + 600_000)).await.unwrap();
    let key = NodeKey::generate().unwrap();
    let joining = join(&second, &key, 8, SECRET);
    let release = async {
        // By now the second node has asked the leader for its progress.
        tokio::task::yield_now().await;
        founder.wire.held.send_replace(false);
    };
    let (joined, ()) = tokio::join!(joining, release);
    assert_eq!(joined.unwrap().number, NodeNumber(3));

    // Without the leader, no node can tell whether a token exists.
    founder.wire.cluster_stores.lock().unwrap().remove(&NodeNumber(1));
    let undecided = join(&second, &key, 99, SECRET).await.unwrap_err();
    assert!(matches!(undecided, JoinRefusal::NotNow(_)), "{undecided:?}");
    second.cluster_store.shutdown().await;
    founder.close().await;
}

#[tokio::test]
async fn join_can_be_retried_when_the_cluster_store_has_stopped() {
    let founder = founder().await;
    let key = NodeKey::generate().unwrap();
    let unknown = founder.join(&key, SECRET).await.unwrap_err();
    assert!(matches!(unknown, JoinRefusal::NotNow(_)), "{unknown:?}");
    founder.create_cluster(1).await;
    founder.join(&key, SECRET).await.unwrap();
    // The cluster store of this member has stopped, but another member may still accept the join.
    founder.admission.cluster_store.shutdown().await;
    let stopped = founder.join(&key, SECRET).await.unwrap_err();
    assert!(matches!(stopped, JoinRefusal::NotNow(_)), "{stopped:?}");
    founder.close().await;
}

#[test]
fn only_refusals_by_cluster_store_rules_are_final() {
    let minority = ProposeError::NoQuorum { reached: 1, voters: 3 };
    assert_eq!(join_refusal(minority.clone()), JoinRefusal::NotNow(minority.to_string()));
    assert_eq!(join_refusal(ProposeError::Timeout), JoinRefusal::NotNow(ProposeError::Timeout.to_string()));
    let taken = Refusal::NameTaken("iad-1".into());
    assert_eq!(join_refusal(taken.clone().into()), JoinRefusal::Final(taken.to_string()));
}
