//! The measured programs, and how each is started on one core in front of the app.

mod caddy;
mod haproxy;
mod knot;
mod name_server;
mod nginx;
mod pingora;
mod running;
pub(crate) mod skein;
mod traefik;
mod unbound;

use std::collections::BTreeSet;
use std::net::SocketAddr;

use anyhow::Context as _;
pub(crate) use running::{Program, Running, START_TIMEOUT, StartResult, free_port, version};

use crate::Args;
use crate::args::INSTALLED;
use crate::network::{BRIDGE, WIREGUARD_GO};

/// Proxies in front of the app, Skein first.
pub(crate) const ONE_HOP: &[Program] =
    &[skein::ONE_HOP, nginx::PROXY, haproxy::PROXY, nginx::FEW_HEADERS, pingora::PROXY];
/// Further peers of the row `hop`. As the slowest ones, they would set the rate of the row `latency`.
pub(crate) const GO_PROXIES: &[Program] = &[caddy::PROXY, traefik::PROXY];
/// Further peers of the row `browser`.
pub(crate) const GO_PROXIES_WITH_TLS: &[Program] = &[caddy::TLS, traefik::TLS];
/// A node that sends traces, and one that does not.
pub(crate) const TRACING: &[Program] = &[skein::TRACED, skein::ONE_HOP];
/// Proxies whose clients use TLS.
pub(crate) const TLS: &[Program] = &[skein::TLS, nginx::TLS, haproxy::TLS];
/// Proxies that relay bytes.
pub(crate) const RAW_TCP: &[Program] = &[skein::RAW_TCP, nginx::RAW_TCP, haproxy::RAW_TCP];
/// Two nodes at a distance.
pub(crate) const FAR_APART: &[Program] = &[skein::FAR_APART];
/// Two proxies in a row, and a single Skein node for comparison.
pub(crate) const TWO_HOPS: &[Program] = &[skein::TWO_HOPS, skein::ONE_HOP, nginx::TWO_HOPS];
/// Replayed requests, compared with the two hops and the one hop that they consist of.
pub(crate) const REPLAYS: &[Program] = &[skein::REPLAY, skein::TWO_HOPS, skein::ONE_HOP];
pub(crate) const CACHED_REPLAYS: &[Program] = &[skein::CACHED_REPLAY];
pub(crate) const DATAGRAMS: &[Program] = &[skein::DATAGRAMS, nginx::DATAGRAMS];
pub(crate) const DNS: &[Program] = &[skein::DNS, unbound::SERVER];
pub(crate) const PUBLIC_DNS: &[Program] = &[name_server::SKEIN, knot::SERVER];

/// The same app as the process of a Machine, with and without namespaces.
pub(crate) const ISOLATION: &[Program] = &[skein::MACHINE_WITH_NAMESPACES, skein::MACHINE_WITHOUT_NAMESPACES];

/// All programs, as the rows compare them.
const ALL: &[&[Program]] =
    &[ONE_HOP, GO_PROXIES, TLS, TWO_HOPS, REPLAYS, CACHED_REPLAYS, DATAGRAMS, DNS, PUBLIC_DNS, ISOLATION];

/// Checks a name of `--peers`. `none` selects no peer.
pub(crate) fn find_peer(name: &str) -> Result<String, String> {
    let names: BTreeSet<&str> =
        ALL.iter().copied().flatten().map(|program| program.name).chain([BRIDGE, WIREGUARD_GO]).collect();
    if name == "none" || names.contains(name) {
        return Ok(name.to_owned());
    }
    let peers: Vec<&str> = names.into_iter().filter(|name| !name.starts_with("skein")).collect();
    Err(format!("there is no such peer; the peers are {}, or write none", peers.join(", ")))
}

/// Starts the programs that `--peers` selects. Also returns the missing ones, with the reason.
pub(crate) async fn start_selected(
    programs: &[Program],
    args: &Args,
    app: SocketAddr,
) -> anyhow::Result<(Vec<Running>, Vec<(String, String)>)> {
    let mut running = Vec::new();
    let mut skipped = Vec::new();
    for program in programs {
        let builds = match program.name {
            // Skein is always measured, because the report compares it with the other programs.
            INSTALLED => args.builds(),
            peer if args.has_peer(peer) => vec![(peer, args.clone())],
            _ => continue,
        };
        for (name, args) in builds {
            match (program.start)(&args, app).with_context(|| format!("start {name}"))? {
                StartResult::Running(started) => {
                    running.push(Running { name: started.name.replacen(program.name, name, 1), ..started })
                }
                StartResult::Skipped(reason) => skipped.push((name.to_owned(), reason)),
            }
        }
    }
    Ok((running, skipped))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misspelled_peer_is_refused_with_the_names_of_all_peers() {
        for name in ["nginx", "haproxy", "pingora", "unbound", "none"] {
            assert_eq!(find_peer(name), Ok(name.to_owned()));
        }
        let error = find_peer("ngnix").unwrap_err();
        assert!(error.contains("haproxy, knot, nginx, pingora, traefik, unbound"), "{error}");
    }
}
