//! Makes the network namespace in which Linux's TCP ends the connections of Machines and peers.
//!
//! A short-lived process makes it and passes its descriptors to the node. An ordinary user needs a user namespace for
//! that, which a process with several threads can't enter.

use std::net::{Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd as _, OwnedFd};
use std::process::{ExitCode, Stdio};
use std::time::Duration;
use std::{fs, io};

use nix::errno::Errno;
use nix::net::if_::if_nametoindex;
use nix::sched::{CloneFlags, unshare};
use skein_machine::OWN_PROGRAM;
use skein_model::isolation::Isolation;
use skein_model::sixpn;
use skein_netlink::Netlink;
use skein_wireguard::{TcpNamespace, layout};
use socket_keeper::{Channel, KeptSockets};
use socket2::{Domain, Socket, Type};
use tokio::process::Command;

use crate::config::NodeConfig;
use crate::kept_connections;

/// The hidden subcommand that runs [`main`].
pub const SUBCOMMAND: &str = "tcp-namespace";

const INTERFACE: &str = "tcp0";
/// The index of the loopback interface in every network namespace.
const LOOPBACK: u32 = 1;
/// The packets of all connections that can wait for the node; further ones are lost.
const QUEUE_LENGTH: u32 = 8_192;
/// The connections that can wait for the node to accept them.
const BACKLOG: i32 = 4_096;
/// How long the process may take.
const TIMEOUT: Duration = Duration::from_secs(30);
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
    #[error("`skein {SUBCOMMAND}` did not run: {0}")]
    Process(#[from] io::Error),
    /// With the message of the process.
    #[error("the network namespace can't be made: {0}")]
    Refused(String),
}

/// A step of the process that has failed.
#[derive(Debug, thiserror::Error)]
#[error("{step}: {error}")]
struct StepError {
    step: &'static str,
    error: io::Error,
}

fn at(step: &'static str) -> impl FnOnce(io::Error) -> StepError {
    move |error| StepError { step, error }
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
        Err(why @ (Unavailable::Process(_) | Unavailable::Refused(_))) => tracing::warn!(%why, "{FALLBACK}"),
    }
    made.ok()
}

async fn run_process() -> Result<TcpNamespace, Unavailable> {
    let (ours, theirs) = Socket::pair(Domain::UNIX, Type::SEQPACKET, None)?;
    let mut command = Command::new(OWN_PROGRAM);
    command.arg0("skein").arg(SUBCOMMAND).env_clear().kill_on_drop(true);
    command.stdin(Stdio::from(OwnedFd::from(theirs)));
    let output = tokio::time::timeout(TIMEOUT, command.output()).await.map_err(io::Error::from)??;
    if !output.status.success() {
        let message = String::from_utf8_lossy(&output.stderr);
        return Err(Unavailable::Refused(format!("{} ({})", message.trim(), output.status)));
    }

    // The descriptors wait in the socket, so this does not block.
    let descriptors = Channel::new(ours)?.receive()?.sockets;
    let [device, listener]: [OwnedFd; 2] =
        descriptors.try_into().map_err(|_| io::Error::from(io::ErrorKind::InvalidData))?;
    Ok(TcpNamespace { device, listener, next_number: 0, connections: Vec::new() })
}

/// Makes the namespace, and sends its descriptors to the socket that is the standard input.
pub fn main() -> ExitCode {
    let sent = make().and_then(|namespace| send(&namespace).map_err(at("pass the descriptors to the node")));
    match sent {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

fn send(TcpNamespace { device, listener, .. }: &TcpNamespace) -> io::Result<()> {
    Channel::new(io::stdin().as_fd().try_clone_to_owned()?.into())?.send([device, listener], &[], false)
}

fn make() -> Result<TcpNamespace, StepError> {
    enter().map_err(at("enter a new namespace"))?;
    let device = make_interface().map_err(at("make a TUN interface with /dev/net/tun"))?;
    add_addresses().map_err(at("add the addresses"))?;
    for (name, value) in SETTINGS {
        fs::write(format!("/proc/sys/net/ipv4/{name}"), value).map_err(at(name))?;
    }
    let listener = listen().map_err(at("listen"))?;
    Ok(TcpNamespace { device, listener, next_number: 0, connections: Vec::new() })
}

fn enter() -> io::Result<()> {
    match unshare(CloneFlags::CLONE_NEWNET) {
        Err(Errno::EPERM) => Ok(unshare(CloneFlags::CLONE_NEWUSER | CloneFlags::CLONE_NEWNET)?),
        result => Ok(result?),
    }
}

fn make_interface() -> io::Result<OwnedFd> {
    let device = skein_tun::open_device()?;
    skein_tun::make_interface(&device, INTERFACE, true)?;
    skein_tun::enable_offloads(&device)?;
    Ok(device)
}

fn add_addresses() -> io::Result<()> {
    // Otherwise the kernel gives the interface a link-local address and sends router solicitations.
    fs::write(format!("/proc/sys/net/ipv6/conf/{INTERFACE}/addr_gen_mode"), "1")?;
    let index = if_nametoindex(INTERFACE)?;
    let netlink = Netlink::open()?;
    netlink.bring_up(LOOPBACK)?;
    netlink.set_limits(index, sixpn::MTU, QUEUE_LENGTH)?;
    netlink.bring_up(index)?;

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
