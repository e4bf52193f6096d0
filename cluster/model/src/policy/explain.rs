//! Explains what happens to a connection that a Machine opens, and which rule decides.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::{Direction, NetworkPolicy, PolicyDecision, RuleRef, Transport, decide};
use crate::cluster_view::{ClusterView, MachineView};
use crate::facts::App;
use crate::id::{MachineId, NetworkId};
use crate::service::PublicPort;
use crate::sixpn::outside::{self, Refused, Route};
use crate::sixpn::{self, PrivateAddress};

const DNS_PORT: u16 = 53;

/// What happens to a connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectionExplanation {
    /// Whether nothing that this node knows of prevents the connection.
    pub allowed: bool,
    /// The reasons, in the order in which they apply. The last one decides.
    pub steps: Vec<String>,
}

impl ConnectionExplanation {
    fn step(&mut self, text: String) {
        self.steps.push(text);
    }

    /// Adds the step that drops the packets.
    fn deny(&mut self, text: String) {
        self.steps.push(text);
        self.allowed = false;
    }

    /// Adds what the policies of a Machine decide, and returns whether they allow the connection.
    fn apply_policies(
        &mut self,
        cluster_view: &ClusterView,
        app: &App,
        machine: &MachineView,
        direction: Direction,
        port: (Transport, u16),
    ) -> bool {
        let (is_allowed, text) = check_policies(cluster_view, app, machine, direction, port);
        if is_allowed {
            self.step(text)
        } else {
            self.deny(text)
        }
        is_allowed
    }
}

/// Explains a connection of a Machine to `to`. `None` if there is no such Machine.
pub fn explain(
    cluster_view: &ClusterView,
    machine: MachineId,
    protocol: Transport,
    to: SocketAddr,
) -> Option<ConnectionExplanation> {
    let cluster_store = &cluster_view.cluster_store;
    let machine = cluster_view.machine(machine)?;
    let app = cluster_store.app(machine.record.app)?;
    let ip = to.ip().to_canonical();
    let port = (protocol, to.port());
    let is_node_server = ip == sixpn::NAMESERVER || ip == sixpn::server(app.network);
    let private = match ip {
        IpAddr::V6(ip) => PrivateAddress::of(ip),
        IpAddr::V4(_) => None,
    };
    let mut explanation = ConnectionExplanation { allowed: true, steps: Vec::new() };

    // Destinations to which policies do not apply.
    if let Some(private) = private.filter(|private| !is_node_server && private.network != app.network) {
        let name = network_name(cluster_view, private.network);
        explanation.deny(format!("{ip} is in another private network{name}"));
        return Some(explanation);
    }
    if cluster_store.is_proxied_at(machine.node, ip) {
        explain_proxy(&mut explanation, cluster_view, ip, port);
        return Some(explanation);
    }
    if is_node_server && to.port() == DNS_PORT {
        explanation.step("the node answers DNS, and policies don't apply".to_owned());
        return Some(explanation);
    }

    if !explanation.apply_policies(cluster_view, app, machine, Direction::Egress, port) {
        return Some(explanation);
    }
    match private {
        _ if is_node_server => explain_server(&mut explanation, port),
        Some(private) if private.is_flycast() => {
            explanation.deny(format!("no app has the Flycast address {ip}"));
        }
        Some(private) if private.is_peer() => explain_peer(&mut explanation, cluster_view, private),
        Some(private) => explain_machine(&mut explanation, cluster_view, private, port),
        None => explain_outside(&mut explanation, ip),
    }
    Some(explanation)
}

/// Explains a connection to an address that the proxy serves: a public or Flycast address of an app, or the
/// shared address.
fn explain_proxy(
    explanation: &mut ConnectionExplanation,
    cluster_view: &ClusterView,
    ip: IpAddr,
    (protocol, port): (Transport, u16),
) {
    let cluster_store = &cluster_view.cluster_store;
    let public = if protocol == Transport::Udp { PublicPort::Udp(port) } else { PublicPort::Tcp(port) };
    let app = cluster_store.app_at(ip, public).and_then(|app| cluster_store.app(app));
    let name = app.map_or_else(|| "several apps".to_owned(), |app| format!("app {}", app.name));
    explanation.step(format!("{ip} is an address of {name}: the proxy serves it, and policies don't apply"));
    // Flycast addresses and shared ports serve only TCP.
    let udp_app =
        app.filter(|_| cluster_store.flycast_at(ip).is_none()).and_then(|app| cluster_view.apps.get(&app.id));
    let has_udp_service = udp_app.is_some_and(|app| app.has_service(PublicPort::Udp(port)));
    if protocol == Transport::Udp && !has_udp_service {
        explanation.deny(format!("no app has a UDP service at port {port} there"));
    }
}

/// Explains a connection to the servers of the Machine's node, other than DNS.
fn explain_server(explanation: &mut ConnectionExplanation, port: (Transport, u16)) {
    let [grpc, http] = sixpn::OTLP_PORTS;
    let text = format!(
        "the node serves the Machines API at port {}, telemetry at {grpc} and {http} if it has a collector, and nothing else",
        sixpn::API_PORT
    );
    match port.0 == Transport::Tcp && [sixpn::API_PORT, grpc, http].contains(&port.1) {
        true => explanation.step(text),
        false => explanation.deny(text),
    }
}

/// Explains a connection to a WireGuard peer of the same network.
fn explain_peer(explanation: &mut ConnectionExplanation, cluster_view: &ClusterView, to: PrivateAddress) {
    let ip = to.address();
    match cluster_view.cluster_store.peers().find(|peer| peer.address() == ip) {
        Some(peer) => explanation.step(format!("{ip} is the WireGuard peer {}", peer.name)),
        None => explanation.deny(format!("no WireGuard peer has the address {ip}")),
    }
}

/// Explains a connection to a Machine of the same network, whose policies apply, too.
fn explain_machine(
    explanation: &mut ConnectionExplanation,
    cluster_view: &ClusterView,
    to: PrivateAddress,
    port: (Transport, u16),
) {
    let ip = to.address();
    let mut machines = cluster_view.nodes.get(&to.node).into_iter().flat_map(|node| node.machines.values());
    let receiver = machines.find(|machine| machine.record.number == to.number);
    let receiver =
        receiver.and_then(|machine| Some((cluster_view.cluster_store.app(machine.record.app)?, machine)));
    let Some((app, machine)) = receiver else {
        return explanation.deny(format!("no Machine has the address {ip}"));
    };
    let id = machine.record.id;
    let region = machine.region;
    explanation.step(format!("{ip} is Machine {id} of app {} in {region}", app.name));
    explanation.apply_policies(cluster_view, app, machine, Direction::Ingress, port);
}

/// Explains a connection to a host outside of the private network.
fn explain_outside(explanation: &mut ConnectionExplanation, ip: IpAddr) {
    // Only the Machine's node knows its routes.
    match outside::check(ip, Route::Unicast { prefix_bits: 0 }) {
        Ok(()) => explanation.step(format!("the Machine's node connects to {ip}, if it has a route to it")),
        Err(Refused::UniqueLocal) => explanation.step(format!(
            "{ip} is a unique-local address, so it depends on the routes of the Machine's node: it connects only if it has \
             a route to the address's network besides the default one"
        )),
        Err(reason) => explanation.deny(format!("Machines can't connect to {ip}: {reason}")),
    }
}

fn network_name(cluster_view: &ClusterView, network: NetworkId) -> String {
    cluster_view
        .cluster_store
        .network(network)
        .map_or_else(String::new, |network| format!(" ({})", network.name))
}

/// Returns whether the policies of a Machine allow the connection, and an explanation.
fn check_policies(
    cluster_view: &ClusterView,
    app: &App,
    machine: &MachineView,
    direction: Direction,
    port: (Transport, u16),
) -> (bool, String) {
    let none = BTreeMap::new();
    let metadata = machine.last_config().map_or(&none, |config| &config.metadata);
    let policies = cluster_view.cluster_store.policies_of(app.id).map(|policy| &**policy);
    let selected =
        policies.filter(|policy| cluster_view.cluster_store.is_selected(policy, machine.record.id, metadata));
    let name = |rule: RuleRef| {
        let policy = selected.clone().find(|policy: &&NetworkPolicy| policy.id == rule.policy);
        policy.map_or_else(|| rule.policy.to_string(), |policy| format!("{:?}", policy.name))
    };
    let id = machine.record.id;
    let number = port.1;
    let protocol = match port.0 {
        Transport::Tcp => "tcp",
        Transport::Udp => "udp",
    };
    let what = match direction {
        Direction::Ingress => format!("connections to Machine {id} at {protocol} {number}"),
        Direction::Egress => format!("connections of Machine {id} to {protocol} {number}"),
    };
    match decide(selected.clone(), direction, Some(port)) {
        PolicyDecision::Open => (true, format!("no network policy restricts {what}")),
        PolicyDecision::Allowed(rule) => {
            (true, format!("rule {} of policy {} allows {what}", rule.rule, name(rule)))
        }
        PolicyDecision::Denied(rule) => (
            false,
            format!(
                "rule {} of policy {} closes this direction, and no rule allows {what}",
                rule.rule,
                name(rule)
            ),
        ),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use ulid::Ulid;

    use super::*;
    use crate::cluster_view::{Changes, fold};
    use crate::facts::Command;
    use crate::id::{AppId, NodeNumber, PolicyId};
    use crate::policy::{PortRange, Rule, Selector};
    use crate::testing;

    /// The apps `shop`, whose Machine 1 may open TCP connections to port 443 and 5432 only, and `db`, whose
    /// Machine 2 accepts none.
    fn cluster_view() -> ClusterView {
        let policy = |app: u128, direction, ports: &[u16]| Command::PutPolicy {
            policy: NetworkPolicy {
                id: PolicyId(Ulid(app)),
                app: AppId(Ulid(app)),
                name: "strict".into(),
                selector: Selector { all: true, ..Selector::default() },
                rules: vec![Rule {
                    direction,
                    ports: ports
                        .iter()
                        .map(|port| PortRange { protocol: Transport::Tcp, first: *port, last: *port })
                        .collect(),
                }],
                created_ms: 0,
                updated_ms: 0,
            },
        };
        let shop = AppId(Ulid(1));
        let db = AppId(Ulid(2));
        let cluster_store = testing::state([
            testing::create_app(shop, "shop"),
            testing::create_app(db, "db"),
            policy(1, Direction::Egress, &[443, 5_432]),
            policy(2, Direction::Ingress, &[]),
            Command::AllocateFlycast { app: db, network: NetworkId(1), region: None },
        ]);
        let machine =
            |id: u64, app| crate::record::MachineRecord { app, number: id as u32, ..testing::record(id) };
        let nodes = vec![testing::facts(testing::node(1, "iad"), 1, [machine(1, shop), machine(2, db)])];
        fold(
            &ClusterView::default(),
            Changes { cluster_store: Some((1, Arc::new(cluster_store))), nodes, ..Changes::default() },
        )
    }

    #[test]
    fn explanation_names_the_rule_or_obstacle_that_decides() {
        let cluster_view = cluster_view();
        let machine = |number| sixpn::machine(NetworkId(1), NodeNumber(1), number).to_string();
        let flycast = sixpn::flycast(NetworkId(1), 1).to_string();
        for (ip, port, allowed, last) in [
            ("192.0.2.1", 443, true, "if it has a route"),
            ("192.0.2.1", 22, false, "rule 0 of policy \"strict\" closes this direction"),
            ("169.254.169.254", 443, false, "link-local"),
            ("fd77:9::2", 443, true, "depends on the routes of the Machine's node"),
            (&machine(2), 5_432, false, "no rule allows connections to Machine 00000000000002 at tcp 5432"),
            (&machine(9), 443, false, "no Machine has the address"),
            (&flycast, 22, true, "policies don't apply"),
            ("fdaa::3", 53, true, "DNS"),
            ("fdaa:0:9:0:1:0:1:2", 443, false, "another private network"),
        ] {
            let to = SocketAddr::new(ip.parse().unwrap(), port);
            let explanation = explain(&cluster_view, MachineId::from_bits(1), Transport::Tcp, to).unwrap();
            assert_eq!(explanation.allowed, allowed, "{to}: {explanation:?}");
            assert!(explanation.steps.last().unwrap().contains(last), "{to}: {explanation:?}");
        }
        let to = "192.0.2.1:80".parse().unwrap();
        assert_eq!(explain(&cluster_view, MachineId::from_bits(9), Transport::Tcp, to), None);
    }
}
