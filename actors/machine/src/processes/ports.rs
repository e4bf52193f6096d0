//! Reserves loopback ports for processes that listen on a port of the node's choice.
//!
//! A process binds its port a while after the node has chosen it. Until then nothing else may get the port.
//! The range lies below the kernel's ephemeral ports, so no outgoing connection takes one. An abstract Unix
//! socket with the port's number in its name keeps other nodes on this host from choosing the port. The
//! kernel removes that name when its owner ends.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr as UnixAddr, UnixDatagram};

use skein_model::Random;

/// The first port of the range, and its length. It ends before [`skein_model::local_ports`], which are opened without a
/// reservation.
const FIRST: u16 = 10_000;
const COUNT: u16 = 10_000;
/// How many ports are tried.
const TRIES: usize = 2_000;

/// A port that is not given to another Machine until this is dropped.
#[derive(Debug)]
pub(crate) struct ReservedPort {
    pub(crate) port: u16,
    _name: UnixDatagram,
}

impl ReservedPort {
    pub(crate) fn address(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.port).into()
    }
}

/// Reserves a free port; `None` if all that were tried are taken.
pub(crate) fn reserve(rng: &mut impl Random) -> Option<ReservedPort> {
    (0..TRIES).find_map(|_| try_reserve(FIRST + rng.below(usize::from(COUNT)) as u16))
}

/// Reserves this port for a process that may listen on it already. `None` if the port is reserved.
pub(crate) fn reserve_in_use(port: u16) -> Option<ReservedPort> {
    let name = UnixAddr::from_abstract_name(format!("skein-port-{port}")).ok()?;
    Some(ReservedPort { port, _name: UnixDatagram::bind_addr(&name).ok()? })
}

fn try_reserve(port: u16) -> Option<ReservedPort> {
    let reserved = reserve_in_use(port)?;
    // A program that does not belong to Skein may listen on the port. The Machine's process may bind any
    // address, so the port must be free on all of them.
    drop(TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).ok()?);
    drop(UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)).ok()?);
    Some(reserved)
}

#[cfg(test)]
mod tests {
    use skein_entropy::Entropy;

    use super::*;

    #[test]
    fn reserved_port_is_not_reserved_twice_and_can_be_bound() {
        let reserved = reserve(&mut Entropy::default()).unwrap();
        assert!(try_reserve(reserved.port).is_none());
        drop(TcpListener::bind(reserved.address()).unwrap());
        let port = reserved.port;
        drop(reserved);
        assert!(try_reserve(port).is_some());
    }

    #[test]
    fn no_port_of_a_testbed_is_in_the_range_of_machines() {
        let mut usual =
            (0..1_000).flat_map(|name| skein_model::local_ports::candidates(&[&name.to_string()]));
        assert_eq!(usual.find(|port| (FIRST..FIRST + COUNT).contains(port)), None);
    }

    #[test]
    fn port_in_use_is_not_reserved() {
        let held = std::iter::repeat_with(|| reserve(&mut Entropy::default()).unwrap())
            .find_map(|reserved| {
                let port = reserved.port;
                drop(reserved);
                TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok()
            })
            .unwrap();
        assert!(try_reserve(held.local_addr().unwrap().port()).is_none());
    }
}
