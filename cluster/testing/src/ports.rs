//! Ports for tests that need one before anything listens on it.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::ops::Range;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr as UnixAddr, UnixDatagram};
use std::path::Path;

/// Below the ports that the kernel hands out, and those that Skein chooses.
const PORTS: Range<u16> = 9_400..10_000;

/// Returns an address on loopback whose TCP and UDP ports are free, and that no other test gets while this process runs.
///
/// # Panics
/// If all ports are taken.
pub fn unused_address() -> SocketAddr {
    let reserve = |port: u16| {
        let name = UnixAddr::from_abstract_name(format!("skein-port-{port}")).unwrap();
        let reservation = UnixDatagram::bind_addr(&name).ok()?;
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        UdpSocket::bind(address).ok()?;
        std::mem::forget(reservation);
        Some(address)
    };
    // A listener that tries the port could live on in a process that another thread is starting, so the kernel is asked.
    let tables = ["/proc/net/tcp", "/proc/net/tcp6"].into_iter().filter(|path| Path::new(path).exists());
    let sockets: String = tables.map(|path| std::fs::read_to_string(path).unwrap()).collect();
    // The remote address of a listener consists of zeros.
    let has_listener = |port: &u16| sockets.contains(&format!(":{port:04X} 00000000"));
    PORTS.filter(|port| !has_listener(port)).find_map(reserve).expect("a free port")
}
