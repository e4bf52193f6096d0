//! Runs the helper process, and has the steps that its jobs share.

use std::os::fd::OwnedFd;
use std::process::Stdio;
use std::time::Duration;
use std::{fs, io};

use nix::errno::Errno;
use nix::net::if_::if_nametoindex;
use nix::sched::{CloneFlags, unshare};
use skein_machine::OWN_PROGRAM;
use skein_model::sixpn;
use skein_netlink::Netlink;
use socket_keeper::Channel;
use socket2::{Domain, Socket, Type};
use tokio::process::Command;

/// The hidden subcommand of the process.
pub const SUBCOMMAND: &str = "network-namespace";

/// With the value 1, the kernel gives new interfaces no link-local address, and sends no router solicitations.
pub(super) const NO_LINK_LOCAL: &str = "/proc/sys/net/ipv6/conf/default/addr_gen_mode";
/// The packets of all Machines that can wait for the node in a TUN interface; further ones are lost.
const QUEUE_LENGTH: u32 = 8_192;
/// How long the process may take.
const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Job {
    MakeTcp,
    MakeHub,
    EnterMachine,
}

impl Job {
    fn name(self) -> &'static str {
        match self {
            Self::MakeTcp => "make-tcp",
            Self::MakeHub => "make-hub",
            Self::EnterMachine => "enter-machine",
        }
    }

    pub(super) fn named(name: &str) -> Option<Self> {
        [Self::MakeTcp, Self::MakeHub, Self::EnterMachine].into_iter().find(|job| job.name() == name)
    }

    /// Runs the process with the descriptor `given`, and returns those that it has made.
    ///
    /// # Errors
    /// With the message of the process, if it fails.
    pub(super) async fn run(self, given: Option<&OwnedFd>) -> io::Result<Vec<OwnedFd>> {
        // Descriptors wait in the socket, so neither side blocks.
        let (ours, theirs) = Socket::pair(Domain::UNIX, Type::SEQPACKET, None)?;
        let channel = Channel::new(ours)?;
        channel.send(given, &[], false)?;

        let mut command = Command::new(OWN_PROGRAM);
        command.arg0("skein").args([SUBCOMMAND, self.name()]).env_clear().kill_on_drop(true);
        command.stdin(Stdio::from(OwnedFd::from(theirs)));
        let output = tokio::time::timeout(TIMEOUT, command.output()).await??;
        if !output.status.success() {
            let message = String::from_utf8_lossy(&output.stderr);
            return Err(io::Error::other(format!("{} ({})", message.trim(), output.status)));
        }
        Ok(channel.receive()?.sockets)
    }

    /// Runs a job that makes a namespace with `N` descriptors.
    pub(super) async fn make<const N: usize>(self) -> io::Result<[OwnedFd; N]> {
        self.run(None).await?.try_into().map_err(|_| io::ErrorKind::InvalidData.into())
    }
}

/// A step of the process that has failed.
#[derive(Debug, thiserror::Error)]
#[error("{step}: {error}")]
pub(super) struct StepError {
    step: &'static str,
    error: io::Error,
}

pub(super) fn at(step: &'static str) -> impl FnOnce(io::Error) -> StepError {
    move |error| StepError { step, error }
}

/// Moves this process into a new network namespace with one TUN interface, which is up and has no address.
pub(super) fn make_namespace(interface: &str) -> Result<OwnedFd, StepError> {
    let entered = match unshare(CloneFlags::CLONE_NEWNET) {
        Err(Errno::EPERM) => unshare(CloneFlags::CLONE_NEWUSER | CloneFlags::CLONE_NEWNET),
        result => result,
    };
    entered.map_err(io::Error::from).map_err(at("make a network namespace"))?;
    fs::write(NO_LINK_LOCAL, "1").map_err(at(NO_LINK_LOCAL))?;
    make_interface(interface).map_err(at("make a TUN interface with /dev/net/tun"))
}

fn make_interface(name: &str) -> io::Result<OwnedFd> {
    let device = skein_tun::open_device()?;
    skein_tun::make_interface(&device, name, true)?;
    skein_tun::enable_offloads(&device)?;

    let index = if_nametoindex(name)?;
    let netlink = Netlink::open()?;
    netlink.set_limits(index, sixpn::MTU, QUEUE_LENGTH)?;
    netlink.bring_up(index)?;
    Ok(device)
}
