//! The faults that `skein chaos` injects between Machines: the body of `PUT /skein/v1/faults/apps`.
//!
//! A fault names its sides by what they are, and each node compares them with its cluster view. So a fault also applies
//! to Machines that are created while it lasts.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::cluster_view::{ClusterView, MachineView};
use crate::fault::LinkRule;
use crate::machine::EXTERNAL_KEY;
use crate::sixpn::{self, PrivateAddress};
use crate::{AppName, MachineId, NodeNumber, ProcessGroup, RegionCode};

/// The top-level domains in which the apps of a testbed have their names.
pub const CLUSTER_DOMAINS: [&str; 3] = ["internal", "flycast", "localhost"];
/// The longest delay of a packet, in microseconds: an hour.
const MAX_DELAY_US: u64 = 3_600_000_000;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AppFault {
    /// The number of the fault in its testbed. The metrics of its effects have it as a label.
    pub id: u64,
    pub from: Vec<Selector>,
    pub to: Vec<Selector>,
    /// Whether only what goes from `from` to `to` is affected.
    pub one_way: bool,
    pub effect: AppEffect,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AppEffect {
    /// The rule applies to the packets of each pair of Machines.
    Link(LinkRule),
    /// The TCP connections are reset that are open when a node gets the fault.
    ResetOpen,
    /// The same, and each new TCP connection is reset after its handshake.
    ResetAll,
    /// New TCP connections are refused.
    Refuse,
    /// Changes nothing. Nodes measure how long `from` waits for the answers of `to`.
    Measure,
}

/// A part of one side of a fault.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Selector {
    Machines(MachineFilter),
    /// All Machines that the other side does not name.
    Others,
    /// All hosts outside the cluster.
    Outside,
    Hosts(HostFilter),
}

/// Selects the hosts outside the cluster that have the name or one of the addresses. With neither, it selects all.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HostFilter {
    /// In lower case, and without the final dot.
    pub name: Option<String>,
    pub addresses: Vec<IpAddr>,
    /// Selects only the packets that have this port at the host's end.
    pub port: Option<u16>,
}

/// Selects the Machines that match all fields that are set.
///
/// Newer fields are left out while they are unused, because a node of an earlier version refuses unknown fields.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct MachineFilter {
    pub app: Option<AppName>,
    pub region: Option<RegionCode>,
    pub node: Option<NodeNumber>,
    pub id: Option<MachineId>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<ProcessGroup>,
    /// Selects only the packets that have this port at the Machine's end.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
}

/// A Machine, with everything by which faults select it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MachineIdentity {
    pub app: AppName,
    /// `None` if a node of an earlier version has listed the Machine.
    pub group: Option<ProcessGroup>,
    pub region: RegionCode,
    pub node: NodeNumber,
    pub id: MachineId,
    /// Whether it stands for an existing server, and so has no network interface.
    pub is_external: bool,
}

/// The sender or the receiver of a packet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Party {
    Machine(MachineIdentity),
    /// The proxy, on behalf of one of these Machines.
    Proxy(Vec<MachineIdentity>),
    Outside(OutsideHost),
}

/// One end of a packet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    pub party: Party,
    /// 0 if the packet has no ports. The port of the proxy is the one that the caller has dialled.
    pub port: u16,
}

/// What the proxy does with a request or a connection that a fault has held.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Clearance {
    Proceed,
    /// The caller was reset, or has closed its connection. Nothing may be sent to the Machine.
    Abandon,
}

/// A host outside the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutsideHost {
    pub address: IpAddr,
    /// The names that Machines have resolved to the address, the latest first.
    pub names: Arc<[String]>,
}

/// Whether a fault can select a host by this name, which is in lower case and has no final dot.
pub fn is_outside_name(name: &str) -> bool {
    let Some((_, top_level)) = name.rsplit_once('.') else { return false };
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_'))
    };
    name.len() <= 253
        && name.split('.').all(is_label)
        && !top_level.bytes().all(|byte| byte.is_ascii_digit())
        && !CLUSTER_DOMAINS.contains(&top_level)
}

impl MachineFilter {
    pub fn matches(&self, machine: &MachineIdentity) -> bool {
        self.app.as_ref().is_none_or(|app| *app == machine.app)
            && self.region.is_none_or(|region| region == machine.region)
            && self.node.is_none_or(|node| node == machine.node)
            && self.id.is_none_or(|id| id == machine.id)
            && (self.group.is_none() || self.group == machine.group)
    }
}

impl HostFilter {
    fn matches(&self, host: &OutsideHost) -> bool {
        let has_name = match &self.name {
            Some(name) => host.names.contains(name),
            None => self.addresses.is_empty(),
        };
        has_name || self.addresses.contains(&host.address)
    }
}

impl Selector {
    /// Whether it selects hosts outside the cluster.
    pub fn is_outside(&self) -> bool {
        matches!(self, Self::Outside | Self::Hosts(_))
    }

    fn covers_port(&self, port: u16) -> bool {
        match self {
            Self::Machines(MachineFilter { port: only, .. }) | Self::Hosts(HostFilter { port: only, .. }) => {
                only.is_none_or(|only| only == port)
            }
            Self::Others | Self::Outside => true,
        }
    }

    /// Whether it selects the Machine at any port.
    fn selects_machine(&self, machine: &MachineIdentity, other_side: &[Self]) -> bool {
        match self {
            Self::Machines(filter) => filter.matches(machine),
            Self::Others => !other_side
                .iter()
                .any(|other| matches!(other, Self::Machines(filter) if filter.matches(machine))),
            Self::Outside | Self::Hosts(_) => false,
        }
    }

    fn selects_host(&self, host: &OutsideHost) -> bool {
        match self {
            Self::Outside => true,
            Self::Hosts(filter) => filter.matches(host),
            Self::Machines(_) | Self::Others => false,
        }
    }
}

impl MachineIdentity {
    /// Whether the Machine belongs to one side of a fault, with any of its ports.
    pub fn is_in(&self, side: &[Selector], other_side: &[Selector]) -> bool {
        side.iter().any(|selector| selector.selects_machine(self, other_side))
    }

    fn of(cluster_view: &ClusterView, machine: &MachineView) -> Option<Self> {
        Some(Self {
            app: cluster_view.cluster_store.app(machine.record.app)?.name.clone(),
            group: Some(machine.record.group.clone()),
            region: machine.region,
            node: machine.node,
            id: machine.record.id,
            is_external: machine
                .last_config()
                .is_some_and(|config| config.metadata.contains_key(EXTERNAL_KEY)),
        })
    }
}

impl Party {
    /// Who has the address `ip`, as seen from the node `here`. If the proxy has it, `proxied_to` is the Machine that the
    /// proxy has chosen, if that is known. Returns `None` for laptops, for the node's own servers, such as DNS, and for
    /// multicast and broadcast, which reach nobody.
    pub fn at(
        cluster_view: &ClusterView,
        here: NodeNumber,
        ip: IpAddr,
        proxied_to: Option<MachineId>,
        names_of: impl FnOnce(IpAddr) -> Arc<[String]>,
    ) -> Option<Self> {
        let identity = |machine: &MachineView| MachineIdentity::of(cluster_view, machine);
        if cluster_view.cluster_store.is_proxied_at(here, ip) {
            if let Some(machine) = proxied_to.and_then(|id| cluster_view.machine(id)) {
                return Some(Self::Proxy(vec![identity(machine)?]));
            }
            // An address that apps share names none of them.
            let Some(app) = cluster_view.cluster_store.app_of_address(ip) else {
                return Some(Self::Proxy(Vec::new()));
            };
            let app = cluster_view.apps.get(&app)?;
            let machines = app.machines.values().filter(|machine| !machine.record.state.is_final());
            return Some(Self::Proxy(machines.filter_map(|machine| identity(machine)).collect()));
        }
        let Some(PrivateAddress { node, number, .. }) = sixpn::private_address(ip) else {
            let is_group = ip.is_multicast() || ip == Ipv4Addr::BROADCAST;
            return (!is_group).then(|| Self::Outside(OutsideHost { address: ip, names: names_of(ip) }));
        };
        let mut machines = cluster_view.nodes.get(&node)?.machines.values();
        let machine =
            machines.find(|machine| machine.record.number == number && !machine.record.state.is_final())?;
        identity(machine).map(Self::Machine)
    }
}

impl Endpoint {
    /// Whether the endpoint belongs to `side`. The proxy does if all Machines do that it may choose.
    fn is_in(&self, side: &[Selector], other_side: &[Selector]) -> bool {
        let selectors = || side.iter().filter(|selector| selector.covers_port(self.port));
        let includes = |machine| selectors().any(|selector| selector.selects_machine(machine, other_side));
        match &self.party {
            Party::Machine(machine) => includes(machine),
            Party::Proxy(machines) => !machines.is_empty() && machines.iter().all(includes),
            Party::Outside(host) => selectors().any(|selector| selector.selects_host(host)),
        }
    }
}

impl AppFault {
    /// Whether `first` belongs to the side `from`, and `second` to the side `to`.
    pub fn leads(&self, first: &Endpoint, second: &Endpoint) -> bool {
        first.is_in(&self.from, &self.to) && second.is_in(&self.to, &self.from)
    }

    /// Whether the fault affects a packet from `sender` to `receiver`.
    pub fn affects(&self, sender: &Endpoint, receiver: &Endpoint) -> bool {
        self.leads(sender, receiver) || (!self.one_way && self.leads(receiver, sender))
    }

    /// Whether the node of the Machine `own` resets its open connections with `other`. Of two Machines only one does,
    /// since the node that gets the fault later would also reset the connection that has replaced the broken one.
    pub fn resets_at(&self, own: &Endpoint, other: &Endpoint) -> bool {
        let is_turn_of_other = matches!(
            (&own.party, &other.party),
            (Party::Machine(own), Party::Machine(other)) if !other.is_external && other.id < own.id
        );
        let is_due = match self.effect {
            AppEffect::ResetAll => true,
            AppEffect::ResetOpen => !is_turn_of_other,
            AppEffect::Link(_) | AppEffect::Refuse | AppEffect::Measure => false,
        };
        is_due && self.affects(own, other)
    }

    /// Returns a description of the first value that is out of range, or `None` if all values are valid.
    pub fn problem(&self) -> Option<&'static str> {
        let AppEffect::Link(rule) = self.effect else { return None };
        if rule.delay_us.max(rule.jitter_us) > MAX_DELAY_US {
            return Some("a delay is at most an hour");
        }
        let are_shares =
            [rule.loss, rule.duplicate, rule.reorder].iter().all(|share| (0.0..=1.0).contains(share));
        (!are_shares).then_some("loss, duplicate and reorder are from 0 to 1")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity(app: &str, region: &str, id: u64) -> MachineIdentity {
        MachineIdentity {
            app: app.parse().unwrap(),
            group: Some(ProcessGroup::default_group()),
            region: region.parse().unwrap(),
            node: NodeNumber(1),
            id: MachineId::from_bits(id),
            is_external: false,
        }
    }

    fn client(party: Party) -> Endpoint {
        Endpoint { party, port: 40_000 }
    }

    fn machine(app: &str, region: &str, id: u64) -> Endpoint {
        client(Party::Machine(identity(app, region, id)))
    }

    fn host(address: &str, names: &[&str]) -> Party {
        let names = names.iter().map(ToString::to_string).collect();
        Party::Outside(OutsideHost { address: address.parse().unwrap(), names })
    }

    fn side(app: &str, region: Option<&str>) -> Selector {
        let region = region.map(|region| region.parse().unwrap());
        Selector::Machines(MachineFilter { app: app.parse().ok(), region, ..MachineFilter::default() })
    }

    fn reset(from: Selector, to: Selector) -> AppFault {
        AppFault { id: 1, from: vec![from], to: vec![to], one_way: false, effect: AppEffect::ResetOpen }
    }

    #[test]
    fn fault_affects_both_directions_unless_it_is_one_way() {
        let fault = reset(side("db", Some("lhr")), side("db", Some("iad")));
        let london = machine("db", "lhr", 1);
        let virginia = machine("db", "iad", 2);
        assert!(fault.affects(&london, &virginia) && fault.affects(&virginia, &london));
        assert!(!fault.affects(&machine("web", "lhr", 3), &virginia));
        let fault = AppFault { one_way: true, ..fault };
        assert!(fault.affects(&london, &virginia) && !fault.affects(&virginia, &london));
    }

    fn database(filter: MachineFilter) -> Selector {
        Selector::Machines(MachineFilter { app: "db".parse().ok(), ..filter })
    }

    #[test]
    fn port_is_that_of_its_own_side() {
        let postgres = database(MachineFilter { port: Some(5_432), ..MachineFilter::default() });
        let server = |port| Endpoint { port, ..machine("db", "iad", 1) };
        let web = machine("web", "iad", 2);
        let replica = machine("db", "lhr", 3);

        let replies = AppFault { one_way: true, ..reset(postgres.clone(), side("web", None)) };
        assert!(replies.affects(&server(5_432), &web));
        assert!(!replies.affects(&web, &server(5_432)) && !replies.affects(&server(8_008), &web));

        let replication = reset(side("db", None), postgres.clone());
        assert!(
            replication.affects(&replica, &server(5_432)) && replication.affects(&server(5_432), &replica)
        );
        assert!(!replication.affects(&replica, &server(2_379)));

        let others = reset(postgres, Selector::Others);
        assert!(others.affects(&web, &server(5_432)) && !others.affects(&replica, &server(5_432)));
    }

    #[test]
    fn group_spares_the_other_machines_of_its_app() {
        let group = "replica".parse().ok();
        let fault = reset(
            side("web", None),
            database(MachineFilter { group: group.clone(), ..MachineFilter::default() }),
        );
        let replica = client(Party::Machine(MachineIdentity { group, ..identity("db", "iad", 1) }));
        let web = machine("web", "iad", 2);
        assert!(fault.affects(&web, &replica) && !fault.affects(&web, &machine("db", "iad", 3)));
    }

    #[test]
    fn host_is_selected_by_its_address_or_by_a_name_that_was_resolved_to_it() {
        let addresses = vec!["192.0.2.1".parse().unwrap()];
        let filter = HostFilter { name: Some("api.test".into()), addresses, port: Some(443) };
        let fault = reset(side("web", None), Selector::Hosts(filter));
        let affects = |party, port| fault.affects(&machine("web", "iad", 1), &Endpoint { party, port });
        assert!(
            affects(host("192.0.2.1", &[]), 443) && affects(host("192.0.2.2", &["a.test", "api.test"]), 443)
        );
        assert!(!affects(host("192.0.2.2", &["a.test"]), 443) && !affects(host("192.0.2.1", &[]), 80));
    }

    #[test]
    fn filter_without_a_group_and_a_port_has_the_fields_of_earlier_versions() {
        let json = serde_json::to_string(&MachineFilter::default()).unwrap();
        assert_eq!(json, r#"{"app":null,"region":null,"node":null,"id":null}"#);
    }

    #[test]
    fn multicast_and_broadcast_are_no_hosts_outside() {
        let at = |ip: &str| {
            Party::at(&ClusterView::default(), NodeNumber(1), ip.parse().unwrap(), None, |_| Arc::default())
        };
        assert_eq!(at("192.0.2.1"), Some(host("192.0.2.1", &[])));
        assert_eq!(["ff02::16", "224.0.0.251", "255.255.255.255"].map(at), [None, None, None]);
    }

    #[test]
    fn others_are_neither_the_app_itself_nor_outside() {
        let fault = reset(side("db", None), Selector::Others);
        let database = machine("db", "iad", 1);
        assert!(fault.affects(&machine("web", "iad", 2), &database));
        assert!(!fault.affects(&machine("db", "lhr", 3), &database));
        assert!(!fault.affects(&database, &client(host("192.0.2.1", &[]))));
    }

    #[test]
    fn proxy_is_affected_if_all_its_candidates_are() {
        let web = machine("web", "iad", 1);
        let undecided = client(Party::Proxy(vec![identity("db", "iad", 2), identity("db", "lhr", 3)]));
        assert!(reset(side("web", None), side("db", None)).affects(&web, &undecided));
        let narrowed = reset(side("web", None), side("db", Some("lhr")));
        assert!(
            !narrowed.affects(&web, &undecided) && !narrowed.affects(&web, &client(Party::Proxy(Vec::new())))
        );
        assert!(narrowed.affects(&web, &client(Party::Proxy(vec![identity("db", "lhr", 3)]))));
    }

    #[test]
    fn open_connection_is_reset_at_one_end_that_has_an_interface() {
        let fault = reset(side("web", None), side("db", None));
        let web = machine("web", "iad", 2);
        let database = machine("db", "iad", 1);
        assert_ne!(fault.resets_at(&web, &database), fault.resets_at(&database, &web));
        let external =
            client(Party::Machine(MachineIdentity { is_external: true, ..identity("db", "iad", 1) }));
        assert!(fault.resets_at(&web, &external));
    }
}
