//! The faults inside this node that `skein chaos` injects. Each part of the node imitates its own faults.

use std::sync::{Arc, Mutex, PoisonError};

use skein_clock as clock;
use skein_cluster::Gossip;
use skein_cluster::certificate_time;
use skein_cluster::certificates::ClusterCertificates;
use skein_cluster::publish::PublishStatus;
use skein_dns::DnsServer;
use skein_machine::Machines;
use skein_model::node_faults::NodeFaults;
use skein_storage::cluster_store::ClusterStore;
use skein_storage::store::Store;

use super::stall::Stall;

/// The parts of the node that can have faults, and the current faults.
pub struct InjectedFaults {
    /// The database of the node's Machines.
    pub(super) store: Store,
    pub(super) cluster_store: ClusterStore,
    pub(super) gossip: Gossip,
    pub(super) dns: DnsServer,
    pub(super) machines: Machines,
    pub(super) certificates: Arc<ClusterCertificates>,
    pub(super) stall: Stall,
    pub(super) publish_status: Arc<PublishStatus>,
    // Locked only for calls of the API.
    pub(super) current: Mutex<NodeFaults>,
    /// Whether the API may inject faults into this node and its links.
    pub are_allowed: bool,
}

impl InjectedFaults {
    pub fn current(&self) -> NodeFaults {
        self.current.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Replaces all faults.
    pub fn set(&self, faults: NodeFaults) {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        if *current != faults {
            tracing::warn!(?faults, "the injected faults of this node change");
        }
        clock::set_ahead_ms(faults.clock_ahead_ms);
        self.store.set_disk_faults(faults.disk);
        self.cluster_store.set_disk_faults(faults.disk);
        self.dns.set_upstream_faults(faults.dns);
        self.machines.set_faults(faults.machines.clone());
        self.certificates.set_expired(faults.expired_certificates.clone());
        self.gossip.set_unreadable(faults.unreadable_gossip);
        self.stall.set(if faults.stalled { 1.0 } else { faults.overloaded });
        self.publish_status.set_frozen(faults.frozen);
        certificate_time::set_node_certificate_age_days(faults.certificate_age_days);
        *current = faults;
    }
}
