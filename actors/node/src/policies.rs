//! The network policies of this node's Machines: keeps their packet filters up to date, and renders the metric of denied
//! packets.
//!
//! The filters are built from what the Machines' actors report and from the cluster store. A cluster view would
//! show a Machine only after its process has started.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use skein_cluster::BoxFuture;
use skein_cluster::interface::{Interface, NetworkMember, Router, TcpFrame};
use skein_cluster::metrics::Families;
use skein_model::facts::Facts;
use skein_model::policy::{Direction, NetworkPolicy, PacketFilter, Rule, RuleRef, Selector};
use skein_model::sixpn::FlowAddresses;
use skein_model::{AppId, MachineId, PolicyId};
use skein_progress as progress;
use skein_storage::cluster_store::ClusterStore;
use skein_wireguard::{Filters, PacketRouter};
use tokio_util::sync::CancellationToken;
use ulid::Ulid;

/// The packet router as Machines use it: it has the filter of each Machine before the Machine has a packet.
pub(super) struct FilteringRouter {
    router: PacketRouter,
    cluster_store: ClusterStore,
    applied: Mutex<Applied>,
}

/// The Machines of this node, and the filters that the router has for them.
#[derive(Default)]
struct Applied {
    members: BTreeMap<MachineId, NetworkMember>,
    filters: Filters,
}

impl std::fmt::Debug for FilteringRouter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FilteringRouter").field("router", &self.router).finish_non_exhaustive()
    }
}

impl FilteringRouter {
    pub(super) fn new(router: PacketRouter, cluster_store: ClusterStore) -> Self {
        Self { router, cluster_store, applied: Mutex::default() }
    }

    pub(super) fn has_members(&self) -> bool {
        !self.lock().members.is_empty()
    }

    /// Applies the policies that the cluster store has now.
    pub(super) fn refresh(&self) {
        self.apply(&mut self.lock());
    }

    /// Applies each change of the cluster store, until cancelled.
    pub(super) async fn follow_cluster_store(self: Arc<Self>, cancel: CancellationToken) {
        let mut states = self.cluster_store.watch();
        loop {
            states.mark_unchanged();
            self.refresh();
            progress::succeeded();
            if !matches!(cancel.run_until_cancelled(states.changed()).await, Some(Ok(()))) {
                return;
            }
        }
    }

    fn apply(&self, applied: &mut Applied) {
        // The cluster store is read under the lock, so that older filters never replace newer ones.
        let filters = filters(&applied.members, &self.cluster_store.state());
        if filters != applied.filters {
            self.router.set_filters(filters.clone());
            applied.filters = filters;
        }
    }

    fn lock(&self) -> MutexGuard<'_, Applied> {
        self.applied.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Router for FilteringRouter {
    fn set_member(&self, machine: MachineId, member: Option<NetworkMember>) {
        let mut applied = self.lock();
        let config = member.as_ref().map(|member| Arc::clone(&member.config));
        let before = match member {
            Some(member) => applied.members.insert(machine, member),
            None => applied.members.remove(&machine),
        };
        if !before.zip(config).is_some_and(|(before, config)| Arc::ptr_eq(&before.config, &config)) {
            self.apply(&mut applied);
        }
    }

    fn until_open(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.router.until_open())
    }

    fn attach(&self, interface: &Arc<Interface>) {
        self.router.attach(interface);
    }

    fn route(&self, from: &Interface, packet: &[u8]) {
        self.router.route(from, packet);
    }

    fn route_frame(&self, from: &Interface, frame: TcpFrame<'_>) -> bool {
        self.router.route_frame(from, frame)
    }

    fn reset_if_stale(&self, interface: &Interface, connection: FlowAddresses) -> bool {
        self.router.reset_if_stale(interface, connection)
    }
}

/// The packet filters of Machines. Machines that the same policies select share a filter.
fn filters(members: &BTreeMap<MachineId, NetworkMember>, cluster_store: &Facts) -> Filters {
    let mut by_policies: HashMap<Vec<PolicyId>, Option<Arc<PacketFilter>>> = HashMap::new();
    let mut filter_of = |id: MachineId, member: &NetworkMember| {
        // The app was destroyed, or this node's cluster store is behind. Its policies are unknown, so nothing is allowed.
        if cluster_store.app(member.app).is_none() {
            return PacketFilter::new([&closed_policy(member.app)]).map(Arc::new);
        }
        let selects =
            |policy: &&Arc<NetworkPolicy>| cluster_store.is_selected(policy, id, &member.config.metadata);
        let selected = cluster_store.policies_of(member.app).filter(selects).map(|policy| &**policy);
        let ids: Vec<PolicyId> = selected.clone().map(|policy| policy.id).collect();
        by_policies.entry(ids).or_insert_with(|| PacketFilter::new(selected).map(Arc::new)).clone()
    };
    members.iter().filter_map(|(id, member)| Some((member.address, filter_of(*id, member)?))).collect()
}

/// A policy that closes both directions.
fn closed_policy(app: AppId) -> NetworkPolicy {
    NetworkPolicy {
        id: PolicyId(Ulid::nil()),
        app,
        name: String::new(),
        selector: Selector { all: true, ..Selector::default() },
        rules: [Direction::Ingress, Direction::Egress]
            .map(|direction| Rule { direction, ports: Vec::new() })
            .into(),
        created_ms: 0,
        updated_ms: 0,
    }
}

/// `denied`, the number of packets that each rule has denied.
pub fn metrics(denied: Vec<((RuleRef, Direction), u64)>, cluster_store: &Facts) -> Families {
    let policies: BTreeMap<PolicyId, &NetworkPolicy> = cluster_store
        .apps()
        .flat_map(|app| cluster_store.policies_of(app.id))
        .map(|policy| (policy.id, &**policy))
        .collect();
    let counts = denied.into_iter().filter_map(|((rule, direction), count)| {
        let policy = policies.get(&rule.policy)?;
        let direction = match direction {
            Direction::Ingress => "ingress",
            Direction::Egress => "egress",
        };
        let labels = vec![
            ("app", cluster_store.app(policy.app)?.name.to_string()),
            ("policy", policy.name.clone()),
            ("rule", rule.rule.to_string()),
            ("direction", direction.to_owned()),
            // Several policies of an app may have the same name.
            ("id", policy.id.to_string()),
        ];
        Some((labels, count))
    });
    let mut families = Families::default();
    let help = "Packets that a network policy denied, by the rule that closes the direction.";
    families.counters("skein_policy_denied_packets", help, counts);
    families
}

#[cfg(test)]
mod tests {
    use skein_model::facts::{Command, Proposal};
    use skein_model::policy::Transport;
    use skein_model::sixpn::PrivateAddress;
    use skein_model::{NetworkId, NetworkName, NodeNumber, OrgId};

    use super::*;

    #[test]
    fn machine_of_an_app_that_the_cluster_store_does_not_have_may_connect_to_nothing() {
        let org = OrgId(Ulid(1));
        let app = AppId(Ulid(1));
        let address = PrivateAddress { network: NetworkId(1), node: NodeNumber(1), number: 1 };
        let members =
            [(MachineId::from_bits(1), NetworkMember { app, address, config: Arc::default() })].into();
        let mut cluster_store = Facts::default();
        for direction in [Direction::Ingress, Direction::Egress] {
            assert!(
                filters(&members, &cluster_store)[&address]
                    .denies(direction, Some((Transport::Tcp, 443)))
                    .is_some()
            );
        }

        let network = NetworkName::default_network();
        let commands = [
            Command::CreateOrg { id: org, slug: "shop".parse().unwrap(), name: String::new() },
            Command::CreateApp { id: app, name: "till".parse().unwrap(), org, network },
        ];
        for (request, command) in (1..).zip(commands) {
            cluster_store.apply(&Proposal { request: Ulid(request), now_ms: 0, command }).0.unwrap();
        }
        assert!(filters(&members, &cluster_store).is_empty());
    }

    #[test]
    fn policies_with_the_same_name_have_separate_counters() {
        let org = OrgId(Ulid(1));
        let app = AppId(Ulid(1));
        let policy = |id| NetworkPolicy {
            id: PolicyId(Ulid(id)),
            app,
            name: "web".to_owned(),
            selector: Selector { all: true, ..Selector::default() },
            rules: vec![Rule { direction: Direction::Egress, ports: Vec::new() }],
            created_ms: 0,
            updated_ms: 0,
        };
        let commands = [
            Command::CreateOrg { id: org, slug: "shop".parse().unwrap(), name: String::new() },
            Command::CreateApp {
                id: app,
                name: "till".parse().unwrap(),
                org,
                network: NetworkName::default_network(),
            },
            Command::PutPolicy { policy: policy(1) },
            Command::PutPolicy { policy: policy(2) },
        ];
        let mut cluster_store = Facts::default();
        for (request, command) in (1..).zip(commands) {
            cluster_store.apply(&Proposal { request: Ulid(request), now_ms: 0, command }).0.unwrap();
        }
        let rule = |id| (RuleRef { policy: PolicyId(Ulid(id)), rule: 0 }, Direction::Egress);
        let text = metrics(vec![(rule(1), 3), (rule(2), 4)], &cluster_store).text();
        let labels = "app=\"till\",policy=\"web\",rule=\"0\",direction=\"egress\"";
        for (id, count) in [(1, 3), (2, 4)] {
            let id = PolicyId(Ulid(id));
            let line = format!("skein_policy_denied_packets{{{labels},id=\"{id}\"}} {count}");
            assert!(text.lines().any(|found| found == line), "{line}: {text}");
        }
    }
}
