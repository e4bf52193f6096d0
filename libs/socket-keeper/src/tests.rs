use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt as _;
use std::thread::JoinHandle;
use std::time::Duration;

use super::*;

const LONG: Duration = Duration::from_secs(60);

/// A node that serves one port for each transport.
struct Serving {
    node: KeptSockets,
    tcp: SocketAddr,
    udp: SocketAddr,
    keeper: JoinHandle<io::Result<()>>,
    directory: tempfile::TempDir,
}

fn serve(hold_time: Duration, notices: Vec<Notice>) -> Serving {
    let directory = tempfile::tempdir().unwrap();
    let node = KeptSockets::take_over(directory.path());
    let any = "127.0.0.1:0".parse().unwrap();
    let tcp = listen(&node, any).unwrap().local_addr().unwrap();
    let udp = node.bind(Transport::Udp, any, UdpSocket::bind).unwrap().local_addr().unwrap();
    let mut keeper = None;
    let deposited = node.deposit(notices, |listener| {
        keeper = Some(std::thread::spawn(move || keeper::run(&listener.into(), hold_time)));
        Ok(())
    });
    deposited.unwrap();
    Serving { node, tcp, udp, keeper: keeper.unwrap(), directory }
}

fn listen(node: &KeptSockets, address: SocketAddr) -> io::Result<TcpListener> {
    node.bind(Transport::Tcp, address, TcpListener::bind)
}

#[test]
fn next_node_gets_the_clients_that_came_meanwhile_and_a_second_one_gets_nothing() {
    let peer = UdpSocket::bind("127.0.0.1:0").unwrap();
    peer.set_read_timeout(Some(LONG)).unwrap();
    let notice = Notice { to: peer.local_addr().unwrap(), bytes: b"I end".into() };
    let Serving { node, tcp, udp, keeper, directory } = serve(LONG, vec![notice]);
    assert!(listen(&KeptSockets::take_over(directory.path()), tcp).is_err());
    assert_eq!(directory.path().join("keeper.sock").metadata().unwrap().permissions().mode() & 0o777, 0o600);

    drop(node);
    let mut bytes = [0; 5];
    peer.recv(&mut bytes).unwrap();
    assert_eq!(&bytes, b"I end");
    TcpStream::connect(tcp).unwrap().write_all(b"hello").unwrap();
    peer.send_to(b"query", udp).unwrap();

    let next = KeptSockets::take_over(directory.path());
    listen(&next, tcp).unwrap().accept().unwrap().0.read_exact(&mut bytes).unwrap();
    assert_eq!(&bytes, b"hello");
    next.bind(Transport::Udp, udp, UdpSocket::bind).unwrap().recv(&mut bytes).unwrap();
    assert_eq!(&bytes, b"query");
    next.dismiss().unwrap();
    assert!(TcpStream::connect(tcp).is_err());
    keeper.join().unwrap().unwrap();
}

#[test]
fn port_moves_to_another_address_and_unused_ones_are_closed() {
    let Serving { node, tcp, udp, directory, .. } = serve(LONG, Vec::new());
    drop(node);
    let next = KeptSockets::take_over(directory.path());

    listen(&next, ([0, 0, 0, 0], tcp.port()).into()).unwrap();

    assert!(UdpSocket::bind(udp).is_err());
    next.close_unused();
    next.deposit(Vec::new(), |_| unreachable!()).unwrap();
    UdpSocket::bind(udp).unwrap();
}

#[test]
fn nodes_that_keep_failing_do_not_keep_clients_waiting() {
    let Serving { node, tcp, keeper, directory, .. } = serve(Duration::from_secs(1), Vec::new());
    drop(node);
    let has_ended = (0..600).any(|_| {
        drop(KeptSockets::take_over(directory.path()));
        std::thread::sleep(LONG / 600);
        keeper.is_finished()
    });
    assert!(has_ended && !is_running(directory.path()));
    assert_eq!(TcpStream::connect(tcp).unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
}

/// Has a node leave connections, and end. Returns their other ends.
fn leave_connections(node: KeptSockets, count: usize) -> Vec<TcpStream> {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let connect = |_| {
        let peer = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        peer.set_read_timeout(Some(LONG)).unwrap();
        (peer, OwnedFd::from(listener.accept().unwrap().0))
    };
    let (peers, descriptors) = (0..count).map(connect).unzip();
    node.leave_parcel(Parcel { bytes: vec![7; 1 << 20], descriptors }).unwrap();
    peers
}

#[test]
fn parcel_outlasts_a_node_that_fails_early_and_is_taken_only_once() {
    let Serving { node, directory, .. } = serve(LONG, Vec::new());
    // These need two messages.
    let peers = leave_connections(node, 260);
    drop(KeptSockets::take_over(directory.path()));

    let next = KeptSockets::take_over(directory.path());
    let Parcel { bytes, descriptors } = next.take_parcel().unwrap().unwrap();

    assert!(bytes == vec![7; 1 << 20]);
    let addresses = descriptors.into_iter().map(|socket| TcpStream::from(socket).peer_addr().unwrap());
    assert!(addresses.eq(peers.iter().map(|peer| peer.local_addr().unwrap())));
    // This node crashes before it has told the keeper anything.
    drop(next);
    assert_eq!((&peers[0]).read(&mut [0]).unwrap(), 0);
    assert!(KeptSockets::take_over(directory.path()).take_parcel().unwrap().is_none());
}

#[test]
fn connections_of_a_parcel_are_closed_if_no_node_comes() {
    let Serving { node, directory: _directory, .. } = serve(Duration::from_secs(1), Vec::new());
    for mut peer in leave_connections(node, 1) {
        assert_eq!(peer.read(&mut [0]).unwrap(), 0);
    }
}
