//! Makes the namespaces in which the kernel forwards packets between Machines, and opens the Machines' own for their links.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd};

use nix::errno::Errno;
use nix::libc;
use nix::sched::{CloneFlags, setns};
use skein_cluster::BoxFuture;
use skein_netlink::Netlink;
use skein_wireguard::{HUB_DEVICE, HubNamespace, Namespaces};

use super::process::{Job, NO_LINK_LOCAL, StepError, at, make_namespace};

const FORWARDING: &str = "/proc/sys/net/ipv6/conf/all/forwarding";

/// The node's side.
pub(crate) struct HubNamespaces;

impl Namespaces for HubNamespaces {
    fn make_hub(&self) -> BoxFuture<'_, io::Result<HubNamespace>> {
        Box::pin(async {
            let [device, netlink, counters, device_counters] = Job::MakeHub.make().await?;
            Ok(HubNamespace {
                device,
                netlink: netlink.into(),
                counters: counters.into(),
                device_counters: device_counters.into(),
            })
        })
    }

    fn enter<'a>(&'a self, machine: &'a OwnedFd) -> BoxFuture<'a, io::Result<Option<Netlink>>> {
        Box::pin(async { Ok(Job::EnterMachine.run(Some(machine)).await?.pop().map(Netlink::from)) })
    }
}

/// Returns the descriptors in the order of the fields of [`HubNamespace`].
pub(super) fn make() -> Result<Vec<OwnedFd>, StepError> {
    let device = make_namespace(HUB_DEVICE)?;
    fs::write(FORWARDING, "1").map_err(at(FORWARDING))?;

    let netlink = Netlink::open().map_err(at("open a netlink socket"))?;
    let open = |name: &str| File::open(format!("/proc/self/net/{name}")).map_err(at("open the counters"));
    let counters = open("snmp6")?;
    let device_counters = open(&format!("dev_snmp6/{HUB_DEVICE}"))?;
    Ok(vec![device, netlink.into(), counters.into(), device_counters.into()])
}

/// Returns a netlink socket in the given namespace, or nothing if its machine-init has not prepared it for a link.
pub(super) fn enter_machine(given: &[OwnedFd]) -> Result<Vec<OwnedFd>, StepError> {
    let namespace = given.first().ok_or(io::ErrorKind::InvalidInput.into());
    namespace.and_then(enter).map_err(at("enter the Machine's network namespace"))?;

    // Earlier versions of machine-init don't set this, nor does that of a Machine that manages its own network.
    if fs::read_to_string(NO_LINK_LOCAL).map_err(at(NO_LINK_LOCAL))?.trim() != "1" {
        return Ok(Vec::new());
    }
    Ok(vec![Netlink::open().map_err(at("open a netlink socket"))?.into()])
}

fn enter(namespace: &OwnedFd) -> io::Result<()> {
    match setns(namespace, CloneFlags::CLONE_NEWNET) {
        Err(Errno::EPERM) => {
            setns(owner_of(namespace)?, CloneFlags::CLONE_NEWUSER)?;
            Ok(setns(namespace, CloneFlags::CLONE_NEWNET)?)
        }
        result => Ok(result?),
    }
}

/// The user namespace that owns another namespace.
#[allow(unsafe_code, reason = "the call takes no pointer, and its result has no other owner")]
fn owner_of(namespace: &OwnedFd) -> io::Result<OwnedFd> {
    let owner = Errno::result(unsafe { libc::ioctl(namespace.as_raw_fd(), libc::NS_GET_USERNS) })?;
    Ok(unsafe { OwnedFd::from_raw_fd(owner) })
}
