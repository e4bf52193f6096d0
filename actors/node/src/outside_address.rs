//! Which addresses outside the private network Machines may connect to from this host.

use std::io;
use std::net::{IpAddr, SocketAddr};

use skein_model::sixpn::outside;
use skein_netlink::{Netlink, Route};

/// Checks an address outside the private network that a Machine connects to from this host, against this host's
/// current routes.
///
/// # Errors
/// When Machines may not connect to the address, or no route leads to it.
pub(super) fn check(to: SocketAddr) -> io::Result<SocketAddr> {
    let ip = to.ip().to_canonical();
    let netlink = Netlink::open().inspect_err(
        |error| tracing::warn!(%error, "Machines reach nothing outside: this host's routes can't be read"),
    )?;
    let route = match netlink.route_to(ip)? {
        Route::Unicast { prefix_bits } => outside::Route::Unicast { prefix_bits },
        Route::Local => outside::Route::Local,
        Route::Group => outside::Route::Group,
    };
    outside::check(ip, route).map_err(|reason| {
        tracing::debug!(%ip, %reason, "a connection of a Machine to a forbidden address was refused");
        io::Error::new(io::ErrorKind::HostUnreachable, reason)
    })?;
    Ok(SocketAddr::new(ip, to.port()))
}

/// Whether other hosts can know this host by the address.
///
/// # Errors
/// If no route leads to the address.
pub(super) fn is_own(ip: IpAddr) -> io::Result<bool> {
    Ok(!ip.is_loopback() && !ip.is_unspecified() && Netlink::open()?.route_to(ip)? == Route::Local)
}
