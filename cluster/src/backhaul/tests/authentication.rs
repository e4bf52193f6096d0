//! Authentication of connections: which peers are accepted and which are refused.

use std::collections::BTreeSet;

use super::super::*;
use super::setup::*;
use crate::backhaul::removal::tests::facts;
use crate::identity::Authority;

/// Connects to node 1 of `cluster` with this configuration and returns the reason why the
/// connection ended.
async fn refusal_reason(cluster: &Cluster, config: quinn::ClientConfig) -> quinn::ConnectionError {
    let address = cluster.peers[&number(1)].addr;
    let endpoint = Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    match endpoint.connect_with(config, address, "n1.skein").unwrap().await {
        Ok(connection) => {
            tokio::time::timeout(DEADLINE, connection.closed()).await.expect("the node closes the connection")
        }
        Err(error) => error,
    }
}

/// Creates a client that trusts `authority` and presents the certificate of `identity`, if any.
fn client(authority: &Authority, identity: Option<&Identity>) -> quinn::ClientConfig {
    client_with_protocol(skein_model::wire::ALPN, authority, identity)
}

fn client_with_protocol(
    protocol: &[u8],
    authority: &Authority,
    identity: Option<&Identity>,
) -> quinn::ClientConfig {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(authority.certificate().to_vec().into()).unwrap();
    let config = rustls::ClientConfig::builder_with_provider(tls::provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(roots);
    let mut config = match identity {
        None => config.with_no_client_auth(),
        Some(identity) => {
            config.with_client_auth_cert(vec![identity.certificate()], identity.key().private()).unwrap()
        }
    };
    config.alpn_protocols = vec![protocol.to_vec()];
    quinn::ClientConfig::new(Arc::new(quinn::crypto::rustls::QuicClientConfig::try_from(config).unwrap()))
}

/// Two processes use copies of the same data directory.
#[tokio::test]
async fn second_process_with_the_same_identity_is_detected() {
    let (mut cluster, [a, b]) = Cluster::start_nodes();
    let copy = cluster.start(Arc::clone(&a.identity), |_| ());
    let [a_address, b_address, copy_address] = [&a, &b, &copy].map(|node| node.backhaul.local_addr());
    assert_eq!(a.backhaul.find_duplicate(copy_address).await, Some(DuplicateProcess::StartedLater));
    assert_eq!(copy.backhaul.find_duplicate(a_address).await, Some(DuplicateProcess::StartedEarlier));
    assert_eq!(a.backhaul.find_duplicate(a_address).await, None);
    assert_eq!(a.backhaul.find_duplicate(b_address).await, None);
}

#[tokio::test]
async fn process_is_replaced_only_by_a_later_one_that_serves() {
    let (mut cluster, [original]) = Cluster::start_nodes();
    let copy = cluster.start(Arc::clone(&original.identity), |_| ());
    // Returns what `called` decides after a call of `caller`. It calls back once, and then waits for the next call.
    let verdict = async |called: &Backhaul, caller: &Backhaul| {
        let mut calls_back = caller.0.duplicate_caller.subscribe();
        let calling = async {
            for _ in 0..2 {
                while !calls_back.has_changed().unwrap() {
                    caller.find_duplicate(called.local_addr()).await.unwrap();
                }
                calls_back.mark_unchanged();
            }
        };
        let deciding = async {
            tokio::select! {
                address = called.until_replaced() => Some(address),
                () = calling => None,
            }
        };
        tokio::time::timeout(Duration::from_secs(30), deciding).await.expect("a call back")
    };

    assert_eq!(verdict(&original.backhaul, &copy.backhaul).await, Some(copy.backhaul.local_addr()));
    assert_eq!(verdict(&copy.backhaul, &original.backhaul).await, None);
    copy.backhaul.0.serving.send_replace(false);
    assert_eq!(verdict(&original.backhaul, &copy.backhaul).await, None);
}

#[tokio::test]
async fn unauthenticated_connections_are_refused_and_counted() {
    let (mut cluster, [a, b]) = Cluster::start_nodes();
    let no_certificate = refusal_reason(&cluster, client(&cluster.authority, None)).await;
    assert!(no_certificate.to_string().contains("it has no certificate"), "{no_certificate}");
    assert_eq!(a.backhaul.counts().refused_connections, 1);

    // A certificate from another CA, for a node number that exists.
    let foreign_identity = Cluster::new().identity(2);
    let foreign_authority =
        refusal_reason(&cluster, client(&cluster.authority, Some(&foreign_identity))).await;
    assert!(matches!(foreign_authority, quinn::ConnectionError::ConnectionClosed(_)), "{foreign_authority}");
    eventually(|| a.backhaul.counts().refused_connections, |count| *count == 2).await;

    // Signed by the CA, but the cluster store has another key for this number.
    let other_key = refusal_reason(&cluster, client(&cluster.authority, Some(&cluster.identity(2)))).await;
    assert!(other_key.to_string().contains("another key"), "{other_key}");
    let same_number = refusal_reason(&cluster, client(&cluster.authority, Some(&cluster.identity(1)))).await;
    assert!(same_number.to_string().contains("which is this node"), "{same_number}");
    assert_eq!(a.backhaul.counts().refused_connections, 4);

    assert_eq!(a.echo(2, "x").await.unwrap(), "\u{1}x");
    assert_eq!(b.echo(1, "x").await.unwrap(), "\u{2}x");
    // A node with a valid certificate that this cluster store does not list yet, because it is behind.
    let identity = cluster.identity(3);
    let c = cluster.start(identity, |_| {});
    c.backhaul.set_peers(&cluster.peers);
    assert_eq!(c.echo(1, "new").await.unwrap(), "\u{3}new");
    assert_eq!(a.echo(3, "back").await.unwrap(), "\u{1}back");
}

#[tokio::test]
async fn nodes_can_connect_despite_many_silent_clients() {
    let (cluster, [a, b]) = Cluster::start_nodes();
    let address = a.backhaul.local_addr();
    let join_config = client_with_protocol(skein_model::wire::JOIN_ALPNS[0].1, &cluster.authority, None);
    let mut silent_connections = Vec::new();
    let refused = loop {
        let endpoint = Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
        match endpoint.connect_with(join_config.clone(), address, "n1.skein").unwrap().await {
            Ok(connection) => silent_connections.push((endpoint, connection)),
            Err(error) => break error,
        }
        assert!(silent_connections.len() < 100, "connections from one address are not limited");
    };
    assert!(refused.to_string().contains("refused"), "{refused}");

    let b_shared = &b.backhaul.0;
    let connection = b_shared
        .endpoint
        .connect_with(b_shared.quic.load_full().client(address), address, "n1.skein")
        .unwrap()
        .await;
    connection.expect("connections from a registered address are accepted");
}

#[tokio::test]
async fn fenced_key_is_disconnected_and_refused() {
    let (cluster, [a, b, c]) = Cluster::start_nodes();
    assert_eq!(b.echo(1, "in").await.unwrap(), "\u{2}in");
    assert_eq!(b.echo(3, "in").await.unwrap(), "\u{2}in");
    a.backhaul.set_membership(facts(3, &[2]).into(), vec![number(1)]);
    a.backhaul.set_fenced(BTreeSet::from([b.identity.key_hash()]));
    a.backhaul.set_peers(&cluster.peers.without(&number(2)));
    let refused = b.backhaul.ask(number(1), Query::Ping, Duration::from_secs(2)).await;
    assert!(refused.is_err(), "{refused:?}");
    eventually(|| a.backhaul.counts().refused_connections, |count| *count > 0).await;
    assert_eq!(a.echo(2, "x").await, Err(AskError::Open(OpenError::Unknown(number(2)))));
    assert_eq!(a.echo(3, "x").await.unwrap(), "\u{1}x");
    assert_eq!(c.echo(1, "x").await.unwrap(), "\u{3}x");
    let mut evidence = b.backhaul.removal_evidence();
    let removed = evidence.wait_for(|evidence| evidence.is_conclusive(&facts(3, &[])));
    tokio::time::timeout(DEADLINE, removed)
        .await
        .expect("node 2 learns it although node 3 accepts it")
        .unwrap();
}

#[tokio::test]
async fn removed_member_is_disconnected_until_it_is_admitted_again() {
    let (cluster, [a, mut b]) = Cluster::start_nodes();
    let mut stream = a.backhaul.open(number(2), preamble()).await.unwrap();
    let (_, _, mut incoming) = b.received.requests.recv().await.unwrap();
    a.backhaul.set_fenced(BTreeSet::from([b.identity.key_hash()]));
    a.backhaul.set_peers(&cluster.peers.without(&number(2)));
    for result in [stream.recv.next().await, incoming.recv.next().await] {
        assert!(matches!(&result, Err(StreamError::Lost(_))), "{result:?}");
    }
    assert!(a.backhaul.proximity().report().is_empty());
    // After it is admitted again, the nodes reconnect.
    a.backhaul.set_fenced(BTreeSet::new());
    a.backhaul.set_peers(&cluster.peers);
    a.until_connected(2).await;
    assert_eq!(a.echo(2, "again").await.unwrap(), "\u{1}again");
}

#[tokio::test]
async fn dial_fails_when_another_member_answers() {
    let mut cluster = Cluster::new();
    let [one, two, three] = [1, 2, 3].map(|node| cluster.identity(node));
    let a = cluster.start(one, |_| {});
    let _b = cluster.start(two, |_| {});
    let c = cluster.start(three, |_| {});
    let mut peers = cluster.peers.clone();
    peers[&number(2)].addr = c.backhaul.local_addr();
    a.backhaul.set_peers(&peers);
    let error = a.echo(2, "who are you").await.unwrap_err();
    assert!(matches!(&error, AskError::Open(OpenError::Unreachable { .. })), "{error}");
    assert!(error.to_string().contains("certificate"), "{error}");
    a.backhaul.set_peers(&cluster.peers);
    eventually(|| a.report(2), |report| report.connected).await;
    assert_eq!(a.echo(2, "at last").await.unwrap(), "\u{1}at last");
}

#[tokio::test]
async fn random_packets_do_not_disturb_connections() {
    let (cluster, [a, b]) = Cluster::start_nodes();
    a.until_connected(2).await;
    let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = cluster.peers[&number(1)].addr;
    let mut random = skein_entropy::Entropy::seeded(11);
    for length in 0..1_300usize {
        use skein_model::Random;
        let bytes: Vec<u8> = (0..length).map(|_| random.next_u64() as u8).collect();
        socket.send_to(&bytes, address).await.unwrap();
    }
    // A malformed packet that starts like a QUIC Initial packet.
    let mut initial = vec![0xc0, 0, 0, 0, 1, 8, 1, 2, 3, 4, 5, 6, 7, 8, 0, 0, 0x44, 0xb0];
    initial.resize(1_200, 0x5a);
    socket.send_to(&initial, address).await.unwrap();
    assert_eq!(b.echo(1, "still here").await.unwrap(), "\u{2}still here");
    assert_eq!(a.echo(2, "still here").await.unwrap(), "\u{1}still here");
}

#[tokio::test]
async fn replaced_authority_is_accepted_only_for_the_keys_that_the_cluster_store_lists() {
    let (mut cluster, [a, _slow]) = Cluster::start_nodes();
    let minted = cluster.start(cluster.identity(9), |_| ());
    minted.backhaul.set_peers(&cluster.peers);
    assert!(minted.echo(1, "before").await.is_ok(), "the CA vouches for a node that has just joined");

    let directory = tempfile::tempdir().unwrap();
    let authority = Authority::succeed(cluster.authority.certificate()).unwrap();
    let key = crate::identity::DataKey::generate();
    let offered = skein_model::wire::ClusterKeys {
        data_key: key.expose(),
        authority: authority.certificate().to_vec(),
    };
    let authority_key = authority.seal(&key);
    let certificate = offered.authority.clone();
    a.identity.accept_keys(directory.path(), offered).unwrap();
    let settings =
        skein_model::facts::Settings { authority: certificate, authority_key, ..skein_testing::settings() };
    assert_eq!(a.identity.renew(directory.path(), &settings), Ok(true));
    a.backhaul.close_unregistered();
    a.conns(2).iter().for_each(|conn| conn.connection.close(close_codes::REPLACED, b""));

    eventually(|| a.backhaul.counts().refused_connections, |refused| *refused > 0).await;
    assert!(minted.echo(1, "after").await.is_err());
    assert!(a.echo(2, "to a node with the old certificate").await.is_ok());
}
