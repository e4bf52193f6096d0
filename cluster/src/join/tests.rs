use std::collections::BTreeSet;
use std::sync::Mutex;

use skein_model::{NodeNumber, TokenId};

use super::*;
use crate::BoxFuture;
use crate::backhaul::{Backhaul, BackhaulConfig, FrameStream, Inbound};
use crate::identity::Authority;
use crate::link::LinkTable;
use crate::token::read_credentials;
use skein_clock as clock;

struct NoInbound;

impl Inbound for NoInbound {
    fn request(
        &self,
        _: NodeNumber,
        _: skein_model::wire::Preamble,
        _: FrameStream,
    ) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }
    fn answer(
        &self,
        _: NodeNumber,
        _: skein_model::wire::Query,
    ) -> BoxFuture<'static, Result<bytes::Bytes, String>> {
        Box::pin(std::future::ready(Err("queries are not answered in this test".into())))
    }
    fn gossip(&self, _: NodeNumber, _: bytes::Bytes) {}
}

/// Admits nodes by the cluster store's rules, without a cluster store.
struct TestPolicy {
    founder: Arc<Identity>,
    token: JoinTokenText,
    /// How many more nodes can join with the token.
    uses: Mutex<u32>,
    expires_ms: u64,
    /// The number of requests that are answered with `NotNow`, after the silent ones.
    undecided: Mutex<u32>,
    /// The number of first requests that are never answered.
    silent: Mutex<u32>,
}

impl JoinPolicy for TestPolicy {
    fn level(&self) -> u32 {
        2
    }

    fn join(
        &self,
        request: JoinRequest,
        _: SocketAddr,
    ) -> BoxFuture<'static, Result<JoinReply, JoinRefusal>> {
        let mut silent = self.silent.lock().unwrap();
        if let Some(remaining) = silent.checked_sub(1) {
            *silent = remaining;
            return Box::pin(std::future::pending());
        }
        let mut undecided = self.undecided.lock().unwrap();
        if let Some(remaining) = undecided.checked_sub(1) {
            *undecided = remaining;
            let reason = format!("no quorum, {remaining} more times");
            return Box::pin(std::future::ready(Err(JoinRefusal::NotNow(reason))));
        }
        let admit = || {
            if read_credentials(&request) != Some((self.token.id, self.token.hash())) {
                return Err("the join token is not valid".to_owned());
            }
            if clock::unix_ms() >= self.expires_ms {
                return Err("the join token has expired".to_owned());
            }
            let mut uses = self.uses.lock().unwrap();
            *uses = uses.checked_sub(1).ok_or("the join token has been used up")?;
            let founder = &self.founder;
            let sealed = founder.sealed_authority_key().unwrap();
            let authority =
                Authority::open(&founder.authority_certificate(), sealed, founder.data_key()).unwrap();
            Ok(JoinReply {
                number: NodeNumber(2),
                name: request.name.clone().unwrap_or_else(|| "iad-2".parse().unwrap()),
                certificate: authority.sign(&request.csr, NodeNumber(2)).map_err(|e| e.to_string())?,
                authority: founder.authority_certificate().to_vec(),
                data_key: founder.data_key().expose().to_vec(),
                peers: vec![(NodeNumber(1), "127.0.0.1:1".parse().unwrap())],
            })
        };
        Box::pin(std::future::ready(admit().map_err(JoinRefusal::Final)))
    }
}

struct Member {
    backhaul: Backhaul,
    token: JoinTokenText,
    founder: Arc<Identity>,
    _dir: tempfile::TempDir,
}

fn member(uses: u32, expires_ms: u64) -> Member {
    undecided_member(uses, expires_ms, 0)
}

fn undecided_member(uses: u32, expires_ms: u64, undecided: u32) -> Member {
    member_with(uses, expires_ms, undecided, 0)
}

fn member_with(uses: u32, expires_ms: u64, undecided: u32, silent: u32) -> Member {
    let dir = tempfile::tempdir().unwrap();
    let founder = Arc::new(Identity::create_cluster(dir.path(), "iad-1".parse().unwrap()).unwrap());
    let config = BackhaulConfig::new("127.0.0.1:0".parse().unwrap(), "iad".parse().unwrap());
    let backhaul =
        Backhaul::bind(config, Arc::clone(&founder), LinkTable::default(), Arc::default()).unwrap();
    let token = JoinTokenText {
        seeds: vec![backhaul.local_addr()],
        authority_sha256: founder.authority_sha256(),
        id: TokenId(ulid::Ulid(5)),
        secret: skein_entropy::secret(),
    };
    let policy = TestPolicy {
        founder: Arc::clone(&founder),
        token: token.clone(),
        uses: Mutex::new(uses),
        expires_ms,
        undecided: Mutex::new(undecided),
        silent: Mutex::new(silent),
    };
    backhaul.serve(Arc::new(NoInbound), Arc::new(policy));
    Member { backhaul, token, founder, _dir: dir }
}

fn args(dir: &tempfile::TempDir) -> JoinArgs {
    JoinArgs {
        data_dir: dir.path().to_owned(),
        name: None,
        region: "iad".parse().unwrap(),
        backhaul: "127.0.0.1:4000".parse().unwrap(),
    }
}

async fn refusal(token: &JoinTokenText) -> JoinError {
    let dir = tempfile::tempdir().unwrap();
    let error = join(&token.to_string(), args(&dir)).await.unwrap_err();
    assert!(Identity::load(dir.path()).unwrap().is_none(), "a refused join stores no identity");
    error
}

#[tokio::test]
async fn node_joins_with_a_token_and_a_used_token_is_refused() {
    let member = member(1, u64::MAX);
    let dir = tempfile::tempdir().unwrap();
    let (identity, reply) = join(&member.token.to_string(), args(&dir)).await.unwrap();
    assert_eq!((identity.number(), identity.name().as_str()), (NodeNumber(2), "iad-2"));
    assert_eq!(identity.data_key(), member.founder.data_key());
    assert_eq!(reply.peers.len(), 1);
    let loaded = Identity::load(dir.path()).unwrap().unwrap();
    assert_eq!(loaded.key_hash(), identity.key_hash());
    assert_eq!(refusal(&member.token).await, JoinError::Refused("the join token has been used up".into()));
    let counts = member.backhaul.counts();
    assert_eq!((counts.joined, counts.joins_refused, counts.refused_connections), (1, 1, 0));
}

#[tokio::test]
async fn wrong_secret_and_expired_token_are_refused_with_the_reason() {
    let member = member(9, 1_000);
    assert_eq!(refusal(&member.token).await, JoinError::Refused("the join token has expired".into()));
    let wrong_secret = JoinTokenText { secret: [0; 32], ..member.token.clone() };
    let error = refusal(&wrong_secret).await;
    assert_eq!(error, JoinError::Refused("the join token is not valid".into()));
    assert_eq!(error.to_string(), "the cluster refused the join: the join token is not valid");
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(join("skein1", args(&dir)).await.unwrap_err(), JoinError::Token(InvalidToken::Prefix));
    assert_eq!(member.backhaul.counts().joined, 0);
}

#[tokio::test]
async fn secret_is_sent_only_to_members_of_the_pinned_authority() {
    let impostor = member(9, u64::MAX);
    let member = member(9, u64::MAX);
    let misdirected = JoinTokenText { seeds: vec![impostor.backhaul.local_addr()], ..member.token.clone() };
    let error = refusal(&misdirected).await;
    assert!(matches!(&error, JoinError::Unreachable(failures) if failures.len() == 1), "{error}");
    assert!(error.to_string().contains("UnknownIssuer"), "{error}");
    let counts = impostor.backhaul.counts();
    assert_eq!((counts.joined, counts.joins_refused), (0, 0));

    let seeds = vec![impostor.backhaul.local_addr(), member.backhaul.local_addr()];
    let dir = tempfile::tempdir().unwrap();
    let token = JoinTokenText { seeds, ..member.token.clone() };
    join(&token.to_string(), args(&dir)).await.unwrap();
}

#[tokio::test]
async fn malformed_join_request_is_refused_with_the_reason() {
    let member = member(9, u64::MAX);
    let (_endpoint, connection) = connect(&member).await;
    let (mut send, mut receive) = connection.open_bi().await.unwrap();
    send.write_all(b"garbage").await.unwrap();
    send.finish().unwrap();
    let bytes = receive.read_to_end(REPLY_LIMIT).await.unwrap();
    let answer: Answer = codec::decode(&bytes).unwrap();
    let error = answer.unwrap_err();
    assert!(matches!(&error, JoinRefusal::Final(reason) if reason.contains("cannot be read")), "{error}");
    assert_eq!(member.backhaul.counts().joins_refused, 1);
}

/// Connects as a joining node, without sending a request.
async fn connect(member: &Member) -> (Endpoint, Connection) {
    connect_with(member, client_config(member.token.authority_sha256).unwrap()).await
}

async fn connect_with(member: &Member, config: quinn::ClientConfig) -> (Endpoint, Connection) {
    let endpoint = Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    let connecting = endpoint.connect_with(config, member.backhaul.local_addr(), "join.skein").unwrap();
    let connection = connecting.await.unwrap();
    (endpoint, connection)
}

/// Whether the future is ready without waiting.
async fn is_ready(future: impl Future) -> bool {
    tokio::select! {
        biased;
        _ = future => true,
        () = std::future::ready(()) => false,
    }
}

/// Such a node would stop at the first cluster store entry that it cannot read.
#[tokio::test]
async fn too_old_program_cannot_join() {
    let member = member(9, u64::MAX);
    let (id, secret) = member.token.credentials();
    let request = JoinRequest {
        token: id,
        secret,
        name: None,
        region: "iad".parse().unwrap(),
        csr: NodeKey::generate().unwrap().certificate_request().unwrap(),
        backhaul: "127.0.0.1:2".parse().unwrap(),
    };
    let mut answers = Vec::new();
    for protocol in [&b"skein-join/1"[..], b"skein-join/2"] {
        let config = client_config_with_protocols(member.token.authority_sha256, &[protocol]).unwrap();
        let (_endpoint, connection) = connect_with(&member, config).await;
        let answer: Answer = codec::decode(&exchange(&connection, &request).await.unwrap()).unwrap();
        answers.push(answer);
    }
    assert!(
        matches!(&answers[0], Err(JoinRefusal::Final(reason)) if reason.contains("too old")),
        "{answers:?}"
    );
    assert!(answers[1].is_ok(), "{answers:?}");
}

#[tokio::test]
async fn joining_node_may_open_one_stream_and_send_no_datagrams() {
    let member = member(9, u64::MAX);
    let (_endpoint, connection) = connect(&member).await;
    let first = connection.open_bi().await.unwrap();
    assert!(!is_ready(connection.open_bi()).await && !is_ready(connection.open_uni()).await);
    connection.send_datagram("anything".into()).unwrap();
    let closed = connection.closed().await;
    assert!(closed.to_string().contains("no datagrams"), "{closed}");
    drop(first);
}

fn retries(within: Duration) -> Retries {
    Retries {
        first: Duration::from_millis(5),
        longest: Duration::from_millis(20),
        within,
        ..Retries::default()
    }
}

#[tokio::test]
async fn join_is_retried_while_the_member_has_no_quorum() {
    let member = undecided_member(1, u64::MAX, 3);
    let dir = tempfile::tempdir().unwrap();
    let (identity, _) =
        join_within(&member.token.to_string(), args(&dir), &retries(Duration::from_secs(60))).await.unwrap();
    assert_eq!(identity.number(), NodeNumber(2));
    let counts = member.backhaul.counts();
    assert_eq!((counts.joined, counts.joins_refused), (1, 3));

    // A final refusal ends the retries.
    let used_up = undecided_member(0, u64::MAX, 2);
    let dir = tempfile::tempdir().unwrap();
    let result = join_within(&used_up.token.to_string(), args(&dir), &retries(Duration::from_secs(60))).await;
    assert_eq!(result.unwrap_err(), JoinError::Refused("the join token has been used up".into()));
    assert_eq!(used_up.backhaul.counts().joins_refused, 3);
}

#[tokio::test]
async fn join_is_retried_after_a_timeout() {
    let member = member_with(1, u64::MAX, 0, 1);
    let dir = tempfile::tempdir().unwrap();
    let retries = Retries { answer_timeout: Duration::from_secs(2), ..retries(Duration::from_secs(60)) };
    join_within(&member.token.to_string(), args(&dir), &retries).await.unwrap();
    assert_eq!(member.backhaul.counts().joined, 1);
}

#[tokio::test(start_paused = true)]
async fn silent_member_is_asked_three_times() {
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    silent.set_nonblocking(true).unwrap();
    let token = JoinTokenText { seeds: vec![silent.local_addr().unwrap()], ..member(1, u64::MAX).token };

    let error = refusal(&token).await;

    assert!(
        matches!(&error, JoinError::Unreachable(failures) if failures[0].ends_with("no answer in 4 s")),
        "{error}"
    );
    // The first packets of a connection have its random id after six bytes.
    let mut head = [0; 14];
    let connections: BTreeSet<_> =
        std::iter::from_fn(|| silent.recv(&mut head).ok().map(|_| head[6..].to_vec())).collect();
    assert_eq!(connections.len(), 3);
}

#[tokio::test]
async fn undecided_join_ends_at_the_deadline_with_the_last_reason() {
    let member = undecided_member(1, u64::MAX, u32::MAX);
    let dir = tempfile::tempdir().unwrap();
    let retries = retries(Duration::from_millis(300));
    let error = join_within(&member.token.to_string(), args(&dir), &retries).await.unwrap_err();
    assert!(matches!(&error, JoinError::Undecided(reason) if reason.contains("no quorum")), "{error}");
    assert!(Identity::load(dir.path()).unwrap().is_none(), "an undecided join stores no identity");
}

#[tokio::test]
async fn next_seed_is_asked_when_the_first_cannot_decide() {
    let member = member(9, u64::MAX);
    let dir = tempfile::tempdir().unwrap();
    // The first seed belongs to the pinned CA but has no quorum.
    let without_quorum = Backhaul::bind(
        BackhaulConfig::new("127.0.0.1:0".parse().unwrap(), "iad".parse().unwrap()),
        Arc::clone(&member.founder),
        LinkTable::default(),
        Arc::default(),
    )
    .unwrap();
    let policy = TestPolicy {
        founder: Arc::clone(&member.founder),
        token: member.token.clone(),
        uses: Mutex::new(9),
        expires_ms: u64::MAX,
        undecided: Mutex::new(u32::MAX),
        silent: Mutex::new(0),
    };
    without_quorum.serve(Arc::new(NoInbound), Arc::new(policy));
    let seeds = vec![without_quorum.local_addr(), member.backhaul.local_addr()];
    let token = JoinTokenText { seeds, ..member.token.clone() };
    join(&token.to_string(), args(&dir)).await.unwrap();
    assert_eq!((without_quorum.counts().joins_refused, member.backhaul.counts().joined), (1, 1));
}
