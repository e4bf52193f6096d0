//! Folds cluster views from gossip and the cluster store, and fetches missing configurations.

use std::sync::Arc;

use skein_cluster::configs::missing_by_hash;
use skein_model::NodeNumber;

use super::{Event, Packet, World};
use crate::invariants;
use crate::node::view;
use crate::schedule::{MS, Micros, SECOND};

/// The minimum time between two folds, as in production.
const FOLD_INTERVAL: Micros = 10 * MS;
/// The pause before a configuration is requested again: the first pause, and the longest.
const FIRST_PAUSE: Micros = 100 * MS;
const LONGEST_PAUSE: Micros = 5 * SECOND;

impl World {
    pub(super) fn fold_soon(&mut self, number: NodeNumber) {
        let now = self.now();
        if let Some(node) = self.nodes.get_mut(&number)
            && let Some(incarnation) = node.incarnation.filter(|_| !node.is_fold_scheduled)
        {
            node.is_fold_scheduled = true;
            let at = node.next_fold.max(now);
            self.schedule.at(at, Event::Fold(number, incarnation));
        }
    }

    pub(super) fn fold(&mut self, number: NodeNumber) {
        let now = self.now();
        let Some(node) = self.nodes.get_mut(&number) else { return };
        node.is_fold_scheduled = false;
        let before = Arc::clone(&node.cluster_view);
        let configs = self.unfolded_machine_configs.remove(&number).unwrap_or_default();
        if !node.fold(now, configs) {
            return;
        }
        node.next_fold = now + FOLD_INTERVAL;
        self.counts.folds += 1;
        let after = Arc::clone(&node.cluster_view);
        let compare = after.version.is_multiple_of(self.setup.compare_every);
        let from_scratch = compare.then(|| view(&node.folded_from_scratch(), true));
        for (other, was) in &before.nodes {
            let is = after.nodes.get(other).map(|node| (node.generation, node.version));
            let verdict = invariants::facts_never_go_back(number, *other, (was.generation, was.version), is);
            self.check(verdict);
        }
        if let Some(from_scratch) = from_scratch {
            let verdict = invariants::folds_are_equal(number, &view(&after, true), &from_scratch);
            self.check(verdict);
        }
        self.request_configs(number);
        self.wake_start_waiters(number);
    }

    /// Requests missing configurations like `skein_cluster::configs`, with the same
    /// [`ConfigRetry`](skein_cluster::configs::ConfigRetry). A request that is not
    /// answered before the end of the pause has failed.
    pub(super) fn request_configs(&mut self, number: NodeNumber) {
        let now = self.now();
        let Some(node) = self.nodes.get_mut(&number) else { return };
        let missing = missing_by_hash(&node.cluster_view);
        node.config_fetches.retain(|hash, _| missing.contains_key(hash));
        let mut own = Vec::new();
        let mut asks = Vec::new();
        for (hash, owners) in missing {
            if owners.iter().any(|(owner, _)| *owner == number) {
                let machine = node.machines.values().find(|machine| machine.hash == hash);
                own.extend(machine.map(|machine| (hash, Arc::clone(&machine.config))));
                continue;
            }
            let fetch = node.config_fetches.entry(hash).or_default();
            if let Some(of) = fetch.retry.next(&owners, fetch.retry_at > now) {
                let failures = fetch.retry.record_failure(of);
                fetch.retry_at = now + (FIRST_PAUSE << (failures - 1).min(16)).min(LONGEST_PAUSE);
                asks.push((of, hash));
            }
        }
        if !own.is_empty() {
            self.unfolded_machine_configs.entry(number).or_default().extend(own);
            self.fold_soon(number);
        }
        for (of, hash) in asks {
            self.send(number, of, Packet::GetConfig(hash), 0);
        }
    }
}
