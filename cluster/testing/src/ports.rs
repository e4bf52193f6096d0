//! Ports for tests that need one before anything listens on it.

use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::ops::Range;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr as UnixAddr, UnixDatagram};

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
        // A listener could outlive this check, in a process that another thread is starting.
        TcpStream::connect(address).err()?;
        UdpSocket::bind(address).ok()?;
        std::mem::forget(reservation);
        Some(address)
    };
    PORTS.into_iter().find_map(reserve).expect("a free port")
}
