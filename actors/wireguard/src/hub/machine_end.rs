//! A Machine's end of its link to the hub. Programs should not notice it: it has no address, and its packets seem to arrive
//! at the Machine's own interface. All functions block.

use std::io;

use skein_cluster::interface::{HUB_LINK, MACHINE_DEVICE};
use skein_model::sixpn::PrivateAddress;
use skein_netlink::{Netlink, PeerRoute, Redirected};

/// What the Machine's own interface takes over from the link.
const REDIRECTED: [Redirected; 3] = [
    // A socket that is bound to that interface hears no other.
    Redirected::Received,
    // The hub is a router, and the node is none. The hub would drop these packets.
    Redirected::SentWithHopLimit(1),
    // The receiver of these may check that no router has lowered the limit (RFC 5082).
    Redirected::SentWithHopLimit(255),
];

pub(super) struct MachineEnd {
    pub(super) machine: PrivateAddress,
    /// A socket in the Machine's namespace.
    pub(super) netlink: Netlink,
}

impl MachineEnd {
    /// Removes the link, if the Machine has one.
    pub(super) fn remove(&self) -> io::Result<()> {
        self.netlink.link(HUB_LINK)?.map_or(Ok(()), |link| self.netlink.remove_link(link.index))
    }

    /// Prepares a new link to receive.
    pub(super) fn bring_up(&self, hardware_address: [u8; 6]) -> io::Result<()> {
        let link = self.index_of(HUB_LINK)?;
        self.netlink.redirect(link, &REDIRECTED, self.index_of(MACHINE_DEVICE)?).map_err(|error| {
            let modules = "the kernel needs the modules sch_ingress, cls_u32 and act_mirred";
            io::Error::new(error.kind(), format!("{modules}: {error}"))
        })?;
        self.netlink.bring_up(link)?;
        self.netlink.add_peer(link, hardware_address)
    }

    /// Sends the packets for the other Machines of this network and node through the link.
    pub(super) fn add_route(&self) -> io::Result<()> {
        let neighbours = self.machine.neighbours();
        self.netlink.add_peer_route(PeerRoute {
            table: PeerRoute::MAIN_TABLE,
            network: neighbours.network(),
            prefix_bits: neighbours.prefix_len(),
            interface: self.index_of(HUB_LINK)?,
            source: Some(self.machine.address()),
        })
    }

    fn index_of(&self, name: &str) -> io::Result<u32> {
        Ok(self.netlink.link(name)?.ok_or(io::ErrorKind::NotFound)?.index)
    }
}
