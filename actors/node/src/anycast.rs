//! Announces the cluster's addresses through BIRD.
//!
//! BIRD exports the prefixes of the addresses of one TUN interface. That interface ends with this process, and its
//! addresses expire unless they are renewed, so the route outlives neither a crash nor a hang.
//!
//! A node that is cut off has the addresses on a second interface too, for which BIRD exports a less preferred route. The
//! first one stays, for configurations of BIRD that know only that.

use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Duration;

use ipnet::IpNet;
use skein_model::edges::Route;
use skein_model::facts::{Facts, is_placeholder};
use skein_netlink::Netlink;
use skein_tun as tun;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::task::spawn_blocking;

use crate::config::AnycastSettings;

/// The interface whose addresses BIRD reads.
pub const INTERFACE: &str = "skein-anycast";
/// The interface that makes the route the least preferred.
pub const CUT_OFF_INTERFACE: &str = "skein-cut-off";
/// The name of the protocol for [`INTERFACE`] in BIRD's configuration.
pub const PROTOCOL: &str = "skein_anycast";
/// How often the addresses are renewed, and BIRD is asked.
pub(crate) const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// How long the addresses last.
const LEASE_SECONDS: u32 = 6;
const BIRD_TIMEOUT: Duration = Duration::from_secs(2);

/// The prefixes of the settings, or else the cluster's own addresses.
fn prefixes(settings: &AnycastSettings, facts: &Facts) -> Vec<IpNet> {
    if !settings.prefixes.is_empty() {
        return settings.prefixes.clone();
    }
    let shared = facts.settings().map(|settings| IpNet::from(IpAddr::from(settings.shared_v4)));
    let pools = facts
        .pools()
        .into_iter()
        .flat_map(|pools| pools.v4.into_iter().map(IpNet::V4).chain([pools.v6.into()]));
    IpNet::aggregate(&pools.chain(shared).filter(|prefix| !is_placeholder(prefix.addr())).collect())
}

/// The interfaces that exist.
#[derive(Debug, Default)]
struct Devices {
    route: Option<OwnedFd>,
    cut_off: Option<OwnedFd>,
}

/// The route that a node should have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wanted {
    Withdrawn,
    Announced,
    LeastPreferred,
}

/// The interfaces, while the node announces.
#[derive(Debug, Default)]
pub(crate) struct Announcer {
    devices: Devices,
    /// The last failure, which is logged once.
    failure: Option<String>,
}

impl Announcer {
    /// Announces, renews or withdraws the route.
    pub(crate) async fn set(&mut self, wanted: Wanted, settings: &AnycastSettings, facts: &Facts) -> Route {
        let prefixes = prefixes(settings, facts);
        let devices = std::mem::take(&mut self.devices);
        if prefixes.is_empty() {
            return Route::NoPrefix;
        }
        // The kernel takes tens of milliseconds to remove an interface.
        let changed = spawn_blocking(move || apply(devices, wanted, &prefixes)).await;
        match changed.unwrap_or_else(|error| Err(error.into())) {
            Ok(devices) => {
                self.devices = devices;
                self.failure = None;
                if wanted == Wanted::Withdrawn { Route::Withdrawn } else { Route::Announced }
            }
            Err(error) => {
                if self.failure.replace(error.to_string()) != Some(error.to_string()) {
                    tracing::error!(%error, "the interface {INTERFACE} and the local routes can't be set up; that needs root or CAP_NET_ADMIN, and /dev/net/tun");
                }
                Route::NoInterface
            }
        }
    }
}

/// The local routes are never removed: clients keep arriving until all routers know of a withdrawal.
fn apply(devices: Devices, wanted: Wanted, prefixes: &[IpNet]) -> io::Result<Devices> {
    let netlink = Netlink::open()?;
    prefixes.iter().try_for_each(|prefix| netlink.add_local_route(prefix.network(), prefix.prefix_len()))?;

    let mut kept = Devices::default();
    if wanted == Wanted::LeastPreferred {
        kept.cut_off = Some(renew(&netlink, devices.cut_off, CUT_OFF_INTERFACE, prefixes)?);
    }
    if wanted != Wanted::Withdrawn {
        kept.route = Some(renew(&netlink, devices.route, INTERFACE, prefixes)?);
    }
    Ok(kept)
}

/// Renews the addresses of an interface, which is created unless `device` is it.
fn renew(netlink: &Netlink, device: Option<OwnedFd>, name: &str, prefixes: &[IpNet]) -> io::Result<OwnedFd> {
    let device = match device {
        Some(device) => device,
        None => {
            let device = tun::open_device()?;
            tun::make_interface(&device, name, false)?;
            device
        }
    };
    let index = nix::net::if_::if_nametoindex(name)?;
    netlink.bring_up(index)?;
    for prefix in prefixes {
        netlink.lease_address(index, prefix.network(), prefix.prefix_len(), LEASE_SECONDS)?;
    }
    Ok(device)
}

/// Why BIRD can't pass the route on, if it can't.
pub(crate) async fn bird_problem(socket: &Path) -> Option<Route> {
    match tokio::time::timeout(BIRD_TIMEOUT, protocols(socket))
        .await
        .unwrap_or_else(|elapsed| Err(elapsed.into()))
    {
        Ok(table) => problem_in(&table),
        Err(error) => {
            tracing::debug!(%error, socket = %socket.display(), "BIRD does not answer");
            Some(Route::NoBird)
        }
    }
}

/// The rows of `birdc show protocols`. A line of a reply begins with a code and a dash, with a code and a space if it is the
/// last, or with a space if it has the code of the line before.
async fn protocols(socket: &Path) -> io::Result<Vec<String>> {
    let (reader, mut writer) = UnixStream::connect(socket).await?.into_split();
    let mut lines = BufReader::new(reader).lines();
    let mut rows = Vec::new();
    lines.next_line().await?;
    writer.write_all(b"show protocols\n").await?;
    loop {
        let line = lines.next_line().await?.ok_or(io::ErrorKind::UnexpectedEof)?;
        match (line.strip_prefix(' '), line.get(4..5)) {
            (Some(row), _) => rows.push(row.to_owned()),
            (None, Some("-")) => rows.push(line[5..].to_owned()),
            (None, _) => return Ok(rows),
        }
    }
}

fn problem_in(rows: &[String]) -> Option<Route> {
    let has = |words: &[&str]| {
        rows.iter().any(|row| words.iter().all(|word| row.split_whitespace().any(|found| found == *word)))
    };
    if !has(&[PROTOCOL, "up"]) {
        return Some(Route::NotInBird);
    }
    (!has(&["BGP", "Established"])).then_some(Route::NoSession)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn route_counts_only_with_the_protocol_and_a_session() {
        let direct = "skein_anycast Direct     ---        up     20:01:02.003";
        let [up, down] =
            ["up     20:01:02.003  Established", "start  20:01:02.003  Active  Socket: Connection refused"]
                .map(|state| format!("upstream1  BGP        ---        {state}"));
        assert_eq!(problem_in(&[direct.into(), down.clone(), up.clone()]), None);
        assert_eq!(problem_in(&[direct.into(), down]), Some(Route::NoSession));
        assert_eq!(problem_in(&[up]), Some(Route::NotInBird));
    }
}
