//! Makes the network namespace in which Linux's TCP ends the connections of Machines and peers.

use std::net::{Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::time::Duration;
use std::{fs, io};

use nix::net::if_::if_nametoindex;
use skein_model::isolation::Isolation;
use skein_netlink::Netlink;
use skein_wireguard::{TcpNamespace, layout};
use socket_keeper::KeptSockets;
use socket2::{Domain, Socket, Type};

use super::process::{Job, StepError, at, make_namespace};
use crate::config::NodeConfig;
use crate::kept_connections;

const INTERFACE: &str = "tcp0";
/// The index of the loopback interface in every network namespace.
const LOOPBACK: u32 = 1;
/// The connections that can wait for the node to accept them.
const BACKLOG: i32 = 4_096;
/// The files of `/proc/sys/net/ipv4`, with their values. They apply to IPv6 too, and only to the namespace.
const SETTINGS: [(&str, &str); 4] = [
    // A connection takes at most 4 MiB of the kernel's memory in each direction.
    ("tcp_rmem", "4096 131072 4194304"),
    ("tcp_wmem", "4096 16384 4194304"),
    // A client that does not read takes far less.
    ("tcp_notsent_lowat", "262144"),
    // All clients have the same address here, so the kernel would apply what it has learned of one path to all others.
    ("tcp_no_metrics_save", "1"),
];

/// Why a node has no namespace.
#[derive(Debug, thiserror::Error)]
enum Unavailable {
    #[error("`kernel_tcp` is false in node.toml")]
    Disabled,
    #[error("the isolation of Machines is `portable`")]
    Portable,
    #[error("the network namespace can't be made: {0}")]
    Refused(#[from] io::Error),
}

/// Takes over the namespace of the previous process if it still has connections, or else makes one. Logs why the node has
/// none.
pub(crate) async fn obtain(
    config: &NodeConfig,
    isolation: Isolation,
    sockets: &KeptSockets,
) -> Option<TcpNamespace> {
    const FALLBACK: &str =
        "the node ends TCP connections in user space, which is slow on paths with latency or loss";
    let kept = kept_connections::take(sockets);
    let made = match isolation {
        _ if !config.kernel_tcp => Err(Unavailable::Disabled),
        Isolation::Portable => Err(Unavailable::Portable),
        Isolation::Netns => match kept {
            Some(kept) => Ok(kept),
            None => run_process().await,
        },
    };
    match &made {
        Ok(_) => {}
        Err(why @ (Unavailable::Disabled | Unavailable::Portable)) => tracing::info!(%why, "{FALLBACK}"),
        Err(why @ Unavailable::Refused(_)) => tracing::warn!(%why, "{FALLBACK}"),
    }
    made.ok()
}

async fn run_process() -> Result<TcpNamespace, Unavailable> {
    let [device, listener] = Job::MakeTcp.make().await?;
    Ok(TcpNamespace { device, listener, next_number: 0, connections: Vec::new() })
}

/// Returns the interface and the listener.
pub(super) fn make() -> Result<Vec<OwnedFd>, StepError> {
    let device = make_namespace(INTERFACE)?;
    add_addresses().map_err(at("add the addresses"))?;
    for (name, value) in SETTINGS {
        fs::write(format!("/proc/sys/net/ipv4/{name}"), value).map_err(at(name))?;
    }
    Ok(vec![device, listen().map_err(at("listen"))?])
}

fn add_addresses() -> io::Result<()> {
    let index = if_nametoindex(INTERFACE)?;
    let netlink = Netlink::open()?;
    netlink.bring_up(LOOPBACK)?;

    for (ip, prefix_bits) in layout::INTERFACE_ADDRESSES {
        netlink.add_address(index, ip, prefix_bits)?;
    }
    for (network, prefix_bits) in layout::LOCAL_NETWORKS {
        netlink.add_local_route(network, prefix_bits)?;
    }
    Ok(())
}

/// Accepted sockets inherit the options.
fn listen() -> io::Result<OwnedFd> {
    let listener = Socket::new(Domain::IPV6, Type::STREAM.nonblocking(), None)?;
    listener.set_only_v6(false)?;
    listener.set_tcp_nodelay(true)?;
    // A client must not take a socket that is dropped for the end of the stream.
    listener.set_linger(Some(Duration::ZERO))?;
    listener.bind(&SocketAddr::from((Ipv6Addr::UNSPECIFIED, layout::PORT)).into())?;
    listener.listen(BACKLOG)?;
    Ok(listener.into())
}
