//! One hub: its namespace, the entries that the kernel has there, and its counters. All functions block.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read as _, Seek as _};
use std::os::fd::{BorrowedFd, OwnedFd};

use skein_cluster::interface::HUB_LINK;
use skein_model::sixpn::{self, PrivateAddress};
use skein_netlink::{Netlink, Veth};
use tokio_util::sync::DropGuard;

use super::rules::{self, Diversions, Entry, Port};

/// The name of a hub's TUN interface.
pub const HUB_DEVICE: &str = "node";
/// The index of the first port. If both ends of a link have the same index, Linux may take a second to notice that it is up.
const FIRST_PORT: u32 = 1_000;
/// The group of interfaces that has all ports.
const PORT_GROUP: u32 = 1;

/// A network namespace that forwards IPv6 and has no addresses. It exists as long as its descriptors do.
#[derive(Debug)]
pub struct HubNamespace {
    /// The TUN interface [`HUB_DEVICE`]: up, non-blocking, with offloads.
    pub device: OwnedFd,
    pub netlink: Netlink,
    /// `/proc/net/snmp6`.
    pub counters: File,
    /// The same for the TUN interface alone.
    pub device_counters: File,
}

/// Packets that hubs have handled without the router. A frame with several segments of TCP may count once.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct HubCounts {
    pub(crate) delivered: u64,
    pub(crate) spoofed: u64,
}

impl std::ops::AddAssign for HubCounts {
    fn add_assign(&mut self, other: Self) {
        self.delivered += other.delivered;
        self.spoofed += other.spoofed;
    }
}

pub(super) struct Hub {
    netlink: Netlink,
    counters: File,
    device_counters: File,
    device_index: u32,
    next_port: u32,
    pub(super) ports: BTreeMap<PrivateAddress, Port>,
    applied: BTreeSet<Entry>,
    counted: HubCounts,
    /// Ends the task that reads the TUN interface.
    _reader: DropGuard,
}

impl Hub {
    /// Returns the hub, and its TUN interface for the task that `reader` ends.
    pub(super) fn new(namespace: HubNamespace, reader: DropGuard) -> io::Result<(Self, OwnedFd)> {
        let HubNamespace { device, netlink, counters, device_counters } = namespace;
        let device_index = netlink.link(HUB_DEVICE)?.ok_or(io::ErrorKind::NotFound)?.index;
        let hub = Self {
            netlink,
            counters,
            device_counters,
            device_index,
            next_port: FIRST_PORT,
            ports: BTreeMap::new(),
            applied: BTreeSet::new(),
            counted: HubCounts::default(),
            _reader: reader,
        };
        Ok((hub, device))
    }

    /// Makes a link to the network namespace of a Machine. This end is up, and passes nothing yet.
    pub(super) fn add_link(
        &mut self,
        machine: BorrowedFd<'_>,
        hardware_address: [u8; 6],
    ) -> io::Result<Port> {
        let port = Port(self.next_port);
        self.next_port += 1;
        self.netlink.add_veth(Veth {
            name: &port.name(),
            index: port.0,
            group: PORT_GROUP,
            peer_name: HUB_LINK,
            peer_namespace: machine,
            hardware_address,
            mtu: sixpn::MTU,
        })?;
        self.netlink.bring_up(port.0)?;
        self.netlink.add_peer(port.0, hardware_address)?;
        Ok(port)
    }

    /// Whether the link of a port carries packets.
    pub(super) fn is_running(&self, port: Port) -> io::Result<bool> {
        Ok(self.netlink.link(&port.name())?.is_some_and(|link| link.is_running))
    }

    /// Gives the kernel the entries for the ports and these diversions. Removals come first, so that no packet passes
    /// meanwhile that neither the old nor the new entries pass.
    ///
    /// # Errors
    /// If the kernel refuses a change. The hub may then pass what it should not.
    pub(super) fn apply(&mut self, diversions: &Diversions) -> io::Result<()> {
        let wanted = rules::entries(&self.ports, self.device_index, diversions);
        for entry in self.applied.difference(&wanted) {
            match entry {
                Entry::Route(route) => self.netlink.remove_peer_route(*route)?,
                Entry::Rule(rule) => self.netlink.remove_rule(rule)?,
            }
        }
        for entry in wanted.difference(&self.applied) {
            match entry {
                Entry::Route(route) => match self.netlink.add_peer_route(*route) {
                    // The Machine has just stopped, and its link is gone.
                    Err(_)
                        if !self.is_running(Port(route.interface))?
                            && route.interface != self.device_index => {}
                    result => result?,
                },
                Entry::Rule(rule) => self.netlink.add_rule(rule)?,
            }
        }
        self.applied = wanted;
        Ok(())
    }

    /// When this returns, the Machines send all packets to the node again.
    pub(super) fn remove_links(&self) -> io::Result<()> {
        self.netlink.remove_group(PORT_GROUP)
    }

    pub(super) fn counts(&mut self) -> HubCounts {
        match self.read_counts() {
            // A packet that is diverted between the two readings makes the difference too small.
            Ok(read) => {
                self.counted = HubCounts { delivered: read.delivered.max(self.counted.delivered), ..read }
            }
            Err(error) => tracing::warn!(%error, "the counters of a hub can't be read"),
        }
        self.counted
    }

    fn read_counts(&self) -> io::Result<HubCounts> {
        const FORWARDED: &str = "Ip6OutForwDatagrams";
        let all = read_again(&self.counters)?;
        let diverted = counter(&read_again(&self.device_counters)?, FORWARDED)?;
        Ok(HubCounts {
            delivered: counter(&all, FORWARDED)?.saturating_sub(diverted),
            // Only packets with a forged source find no route.
            spoofed: counter(&all, "Ip6InNoRoutes")?,
        })
    }
}

fn read_again(mut file: &File) -> io::Result<String> {
    let mut text = String::new();
    file.rewind()?;
    file.read_to_string(&mut text)?;
    Ok(text)
}

fn counter(text: &str, name: &str) -> io::Result<u64> {
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
    value.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, format!("{name} is missing")))
}
