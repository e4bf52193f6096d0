//! Which addresses outside the private network Machines may connect to from this computer.

use std::io;
use std::net::{IpAddr, SocketAddr};

use skein_cluster::netlink::Netlink;
use skein_model::sixpn::outside;

/// Checks an address outside the private network that a Machine connects to from this computer, against this computer's
/// current routes.
///
/// # Errors
/// When Machines may not connect to the address, or no route leads to it.
pub(super) fn check(to: SocketAddr) -> io::Result<SocketAddr> {
    let ip = to.ip().to_canonical();
    let netlink = Netlink::open()
        .inspect_err(|error| tracing::warn!(%error, "Machines reach nothing outside: this computer's routes can't be read"))?;
    outside::check(ip, netlink.route_to(ip)?).map_err(|reason| {
        tracing::debug!(%ip, %reason, "a connection of a Machine to a forbidden address was refused");
        io::Error::new(io::ErrorKind::HostUnreachable, reason)
    })?;
    Ok(SocketAddr::new(ip, to.port()))
}

/// Whether other computers can know this computer by the address.
///
/// # Errors
/// If no route leads to the address.
pub(super) fn is_own(ip: IpAddr) -> io::Result<bool> {
    Ok(!ip.is_loopback() && !ip.is_unspecified() && Netlink::open()?.route_to(ip)? == outside::Route::Local)
}
