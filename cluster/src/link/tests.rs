use std::net::UdpSocket;
use std::time::{Duration, Instant};

use quinn::udp::Transmit;
use skein_model::fault::LinkRule;
use tokio::task::JoinSet;

use super::*;
use skein_clock as clock;
use skein_entropy::Entropy;

const PEER: NodeNumber = NodeNumber(2);
const TIMEOUT: Duration = Duration::from_secs(20);

/// A socket with link rules, and the peer that receives its packets.
struct TestLink {
    table: LinkTable,
    shaped: Arc<dyn quinn::AsyncUdpSocket>,
    peer: tokio::net::UdpSocket,
    address: SocketAddr,
    _delayed_sender: JoinSet<()>,
}

async fn test_link(rule: LinkRule) -> TestLink {
    let peer = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = peer.local_addr().unwrap();
    let table = LinkTable::default();
    table.set_addresses(BTreeMap::from([(PEER, address)]));
    table.set_faults(BTreeMap::from([(PEER, rule)]));
    let inner = Arc::new(Datagrams::new(UdpSocket::bind("127.0.0.1:0").unwrap()).unwrap());
    let (shaped, deliver) = shape(inner, table.clone(), Entropy::seeded(7));
    let mut delayed_sender = JoinSet::new();
    delayed_sender.spawn(deliver);
    TestLink { table, shaped, peer, address, _delayed_sender: delayed_sender }
}

impl TestLink {
    fn send(&self, contents: &[u8], segment_size: Option<usize>) {
        let transmit =
            Transmit { destination: self.address, ecn: None, contents, segment_size, src_ip: None };
        self.shaped.try_send(&transmit).unwrap();
    }

    async fn receive(&self) -> Vec<u8> {
        let mut buffer = [0; 2048];
        let received = tokio::time::timeout(TIMEOUT, self.peer.recv(&mut buffer)).await;
        buffer[..received.expect("a packet arrives in time").unwrap()].to_vec()
    }

    fn counts(&self) -> LinkCounts {
        self.table.counts().get(&PEER).copied().unwrap_or_default()
    }

    fn has_no_packet(&self) -> bool {
        let mut buffer = [0; 2048];
        self.peer.try_recv(&mut buffer).is_err()
    }
}

fn delay_ms(delay: u64) -> LinkRule {
    LinkRule { delay_us: delay * 1_000, ..LinkRule::default() }
}

#[tokio::test]
async fn batch_without_a_rule_passes_unchanged() {
    let test_link = test_link(LinkRule::default()).await;
    assert!(test_link.table.link(test_link.address).is_none());
    test_link.send(b"aabbc", Some(2));
    assert_eq!(test_link.receive().await, b"aa");
    assert_eq!(test_link.receive().await, b"bb");
    assert_eq!(test_link.receive().await, b"c");
    assert_eq!(test_link.counts(), LinkCounts::default());
}

#[tokio::test]
async fn delayed_batches_arrive_complete_and_in_order_despite_jitter() {
    let test_link = test_link(LinkRule { jitter_us: 20_000, ..delay_ms(50) }).await;
    let begin: Instant = clock::now();
    for number in 0..20u8 {
        test_link.send(&[number, number, number], Some(2));
    }
    for number in 0..20u8 {
        assert_eq!(test_link.receive().await, [number, number]);
        assert_eq!(test_link.receive().await, [number]);
    }
    assert!(clock::now() - begin >= Duration::from_millis(50));
    assert_eq!(test_link.counts().delayed, 20, "delayed batches are not split");
}

#[tokio::test]
async fn cut_link_drops_packets_until_the_fault_is_removed() {
    let test_link = test_link(LinkRule { cut: true, ..LinkRule::default() }).await;
    test_link.send(b"lost", None);
    assert_eq!(test_link.counts().dropped, 1);
    test_link.table.set_faults(BTreeMap::new());
    test_link.send(b"kept", None);
    assert_eq!(test_link.receive().await, b"kept");
    assert!(test_link.has_no_packet());
}

#[tokio::test]
async fn loss_and_duplication_apply_to_single_packets_of_a_batch() {
    let test_link = test_link(LinkRule { loss: 0.5, duplicate: 0.5, ..LinkRule::default() }).await;
    test_link.send(&[9; 400], Some(2));
    let counts = test_link.counts();
    assert!((60..140).contains(&counts.dropped), "{counts:?}");
    assert!((25..75).contains(&counts.duplicated), "{counts:?}");
    for _ in 0..200 - counts.dropped + counts.duplicated {
        assert_eq!(test_link.receive().await, [9, 9]);
    }
    assert!(test_link.has_no_packet());
}

#[tokio::test]
async fn reordered_packet_overtakes_delayed_packets() {
    let test_link = test_link(delay_ms(200)).await;
    test_link.send(b"first", None);
    test_link.table.set_faults(BTreeMap::from([(PEER, LinkRule { reorder: 1.0, ..delay_ms(200) })]));
    test_link.send(b"second", None);
    assert_eq!(test_link.receive().await, b"second");
    assert_eq!(test_link.receive().await, b"first");
    assert_eq!(test_link.counts().reordered, 1);
}

#[tokio::test]
async fn rate_limit_delays_packets_and_drops_those_beyond_the_buffer() {
    // At 100,000 bytes per second, 100 packets of 1,000 bytes take one second. The buffer holds a
    // quarter of them.
    let test_link = test_link(LinkRule { rate: 100_000, ..LinkRule::default() }).await;
    let begin = clock::now();
    for _ in 0..100 {
        test_link.send(&[7; 1_000], None);
    }
    let dropped = test_link.counts().dropped;
    // For each 10 ms that the loop took, one more packet fits.
    let sent_meanwhile = (clock::now() - begin).as_millis() as u64 / 10 + 1;
    assert!((73u64.saturating_sub(sent_meanwhile)..=75).contains(&dropped), "{dropped}");
    for _ in 0..100 - dropped {
        test_link.receive().await;
    }
    assert!(clock::now() - begin >= Duration::from_millis(240));
    assert!(test_link.counts().throttled > 0);
}

#[tokio::test]
async fn packets_that_do_not_fit_into_the_queue_count_only_as_dropped() {
    let test_link = test_link(delay_ms(10)).await;
    test_link.send(&vec![0; queue::MAX_BYTES + 1], Some(1_200));
    assert_eq!(test_link.counts(), LinkCounts { dropped: 1, ..LinkCounts::default() });
    test_link.send(b"fits", None);
    assert_eq!(test_link.counts(), LinkCounts { dropped: 1, delayed: 1, ..LinkCounts::default() });
}

#[test]
fn distance_and_faults_add_up_for_their_address_only() {
    let table = LinkTable::default();
    table.set_distances(BTreeMap::from([(PEER, delay_ms(40))]));
    let address: SocketAddr = "127.0.0.1:4000".parse().unwrap();
    let rule = |address| table.link(address).map(|link| link.rule);
    assert_eq!(rule(address), None, "the peer's address is not known yet");
    table.set_addresses(BTreeMap::from([(PEER, address)]));
    table.set_faults(BTreeMap::from([(PEER, delay_ms(5))]));
    assert_eq!(rule(address), Some(delay_ms(45)));
    assert_eq!(rule("[::ffff:127.0.0.1]:4000".parse().unwrap()), Some(delay_ms(45)));
    assert_eq!(rule("127.0.0.1:4001".parse().unwrap()), None);
    assert_eq!(table.effective_rule(PEER), delay_ms(45));
    table.set_faults(BTreeMap::new());
    assert_eq!((rule(address), table.faults().len()), (Some(delay_ms(40)), 0));
}
