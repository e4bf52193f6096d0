//! The network counters of Machines. Packets that take the link to a hub count for the Machine's own interface.

use std::collections::BTreeMap;

use procfs::net::DeviceStatus;
use skein_cluster::interface::{HUB_LINK, MACHINE_DEVICE};

/// The names of the counters in metrics, with their help texts.
pub(crate) const COUNTERS: [(&str, &str); 8] = [
    ("recv_bytes", "Bytes that a Machine has received."),
    ("recv_packets", "Packets that a Machine has received."),
    ("recv_errs", "Received packets with errors."),
    ("recv_drop", "Received packets that were dropped."),
    ("sent_bytes", "Bytes that a Machine has sent."),
    ("sent_packets", "Packets that a Machine has sent."),
    ("sent_errs", "Packets that could not be sent."),
    ("sent_drop", "Packets that were dropped before they were sent."),
];

/// In the order of [`COUNTERS`].
pub(crate) type Counts = [u64; COUNTERS.len()];

pub(crate) fn counts_of(device: &DeviceStatus) -> Counts {
    let DeviceStatus { recv_bytes, recv_packets, recv_errs, recv_drop, .. } = *device;
    let DeviceStatus { sent_bytes, sent_packets, sent_errs, sent_drop, .. } = *device;
    [recv_bytes, recv_packets, recv_errs, recv_drop, sent_bytes, sent_packets, sent_errs, sent_drop]
}

/// The sum of both interfaces in one run of a Machine. It does not fall when the link disappears, which a reader would take
/// for a restart from zero.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    last_own: Counts,
    last_link: Counts,
    total: Counts,
}

impl Traffic {
    /// The count of a run that began before this process. What its earlier link has carried is lost, so it restarts from zero.
    pub(crate) fn adopted(devices: &BTreeMap<String, Counts>) -> Self {
        Self { last_own: devices.get(MACHINE_DEVICE).copied().unwrap_or_default(), ..Self::default() }
    }

    /// Replaces the readings of the two interfaces by their sum.
    pub(crate) fn merge(&mut self, devices: &mut BTreeMap<String, Counts>) {
        let link = devices.remove(HUB_LINK).unwrap_or_default();
        let Some(own) = devices.get_mut(MACHINE_DEVICE) else { return };
        for (index, total) in self.total.iter_mut().enumerate() {
            *total += own[index].saturating_sub(self.last_own[index]);
            *total += link[index].saturating_sub(self.last_link[index]);
        }
        self.last_own = std::mem::replace(own, self.total);
        self.last_link = link;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn devices(own: u64, link: Option<u64>) -> BTreeMap<String, Counts> {
        let counts = [(MACHINE_DEVICE, Some(own)), (HUB_LINK, link), ("lo", Some(7))];
        counts.into_iter().filter_map(|(name, count)| Some((name.to_owned(), [count?; 8]))).collect()
    }

    fn merged(traffic: &mut Traffic, own: u64, link: Option<u64>) -> BTreeMap<String, Counts> {
        let mut devices = devices(own, link);
        traffic.merge(&mut devices);
        devices
    }

    #[test]
    fn packets_of_the_link_count_for_the_own_interface_and_stay_when_the_link_is_gone() {
        let mut traffic = Traffic::default();
        assert_eq!(merged(&mut traffic, 10, None), devices(10, None));
        assert_eq!(merged(&mut traffic, 10, Some(500)), devices(510, None));
        assert_eq!(merged(&mut traffic, 12, None), devices(512, None));
    }

    #[test]
    fn count_of_an_adopted_machine_restarts_from_zero() {
        let mut traffic = Traffic::adopted(&devices(1_000, Some(5)));
        assert_eq!(merged(&mut traffic, 1_000, Some(5)), devices(5, None));
        assert_eq!(merged(&mut traffic, 1_002, Some(9)), devices(11, None));
    }
}
