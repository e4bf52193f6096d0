//! Decides which edges get clients: those in the answers of the public DNS, those that announce the anycast addresses,
//! and the one that a testbed's anycast proxy takes.

use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::id::{NodeName, NodeNumber};
use crate::region::{Place, RegionCode, Regions};

/// The TTL of the addresses of edges in the public DNS, in seconds.
pub const EDGE_TTL: u32 = 10;

/// Why an edge should get no clients. Gossip carries the position of a variant, so a new one is the last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Unready {
    Starting,
    Draining,
    Stale,
    Registry,
    Overloaded,
    /// It is ready, but has failed several times lately.
    Flapping,
    Dead,
    /// It is silent, but so are all others: the node that judges may be the one that is cut off.
    Unheard,
}

impl Unready {
    /// The name for the labels of metrics, and the reason in words.
    pub fn words(self) -> (&'static str, &'static str) {
        match self {
            Self::Starting => ("starting", "it is starting"),
            Self::Draining => ("draining", "it drains"),
            Self::Stale => ("stale", "its view of the cluster is not updated"),
            Self::Registry => ("registry", "its cluster store is missing, restored or differs"),
            Self::Overloaded => ("overloaded", "it is overloaded"),
            Self::Flapping => ("flapping", "it has failed repeatedly, and has to stay ready for a while"),
            Self::Dead => ("dead", "it does not answer"),
            Self::Unheard => ("unheard", "this node hears neither it nor any other"),
        }
    }
}

/// What has become of a node's route to the anycast addresses. A new variant is the last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Route {
    Announced,
    Withdrawn,
    NoPrefix,
    NoInterface,
    NoBird,
    NotInBird,
    NoSession,
}

impl Route {
    /// What the operator has to fix, as [`Unready::words`].
    pub fn problem(self) -> Option<(&'static str, &'static str)> {
        Some(match self {
            Self::Announced | Self::Withdrawn => return None,
            Self::NoPrefix => {
                ("no_prefix", "the cluster has no addresses of its own; set `anycast.prefixes`")
            }
            Self::NoInterface => ("no_interface", "it can't set up its routes; see its log"),
            Self::NoBird => ("no_bird", "BIRD does not answer at `anycast.bird_socket`; start it"),
            Self::NotInBird => ("not_in_bird", "BIRD lacks the protocol of `skein node bird-config`"),
            Self::NoSession => {
                ("no_session", "BIRD has no established BGP session; see `birdc show protocols`")
            }
        })
    }
}

/// What a node tells the others about its edge.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct EdgeReport {
    pub unready: Option<Unready>,
    /// `None` without anycast.
    pub route: Option<Route>,
}

crate::formats! { EdgeReport: "edge report", }

/// What the order of edges depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Edge {
    pub node: NodeNumber,
    pub region: RegionCode,
    pub unready: Option<Unready>,
}

/// How well an edge would serve clients, the best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fitness {
    Ready,
    Strained,
    Unfit,
}

impl Edge {
    fn fitness(&self) -> Fitness {
        use Unready as U;
        match self.unready {
            None | Some(U::Unheard) => Fitness::Ready,
            Some(U::Overloaded | U::Flapping) => Fitness::Strained,
            Some(U::Starting | U::Draining | U::Stale | U::Registry | U::Dead) => Fitness::Unfit,
        }
    }

    /// Ready edges come first, then the nearest, then the lowest number. Without a place, all are equally near.
    fn rank(&self, regions: &Regions, from: Option<Place>) -> (Fitness, u64, NodeNumber) {
        let km = from.zip(regions.place(self.region)).map_or(0.0, |(from, to)| from.distance_km(to));
        (self.fitness(), km as u64, self.node)
    }
}

/// The edges for a client at a place, in order of preference.
pub fn order(regions: &Regions, from: Option<Place>, edges: impl IntoIterator<Item = Edge>) -> Vec<Edge> {
    let mut edges: Vec<Edge> = edges.into_iter().collect();
    edges.sort_by_cached_key(|edge| edge.rank(regions, from));
    edges
}

/// A name server of the base domain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NameServer {
    /// The name, in lower case and without the final dot.
    pub name: String,
    /// The addresses, which are served when the name is in the zone itself.
    pub addresses: Vec<IpAddr>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownEdge {
    pub edge: Edge,
    pub name: NodeName,
    /// Its own addresses for clients; none if the cluster has anycast addresses.
    pub addresses: Vec<IpAddr>,
    pub route: Option<Route>,
}

/// All edges, as one node judges them.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Edges {
    pub all: Vec<KnownEdge>,
    /// The nodes that answer public queries.
    pub name_servers: Vec<NameServer>,
    /// Whether the node that judges is in a part of the cluster with at most half of the nodes. Its anycast route is then
    /// the least preferred. It is not withdrawn, since all other nodes may be cut off as well.
    pub is_cut_off: bool,
}

/// Why an answer of the DNS has these edges.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Selection {
    NearestRegion,
    /// The name server hears no other node, so it leaves out only those that it knew to be unready.
    CutOff,
    NoneReady,
}

/// Whether clients are sent to an edge, for the API.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct EdgeAvailability {
    /// Absent if the cluster's name servers do not hand out addresses of this node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub in_dns: Option<bool>,
    /// Absent if the node has no anycast, or with `route_unknown`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub announced: Option<bool>,
    /// Whether the node has anycast, and does not say what has become of its route.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub route_unknown: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unready: Option<Unready>,
    /// What is wrong with the edge or its route, in words.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

impl fmt::Display for EdgeAvailability {
    /// For example `announced, not in DNS: it drains`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let announced = self.announced.map(|yes| if yes { "announced" } else { "not announced" });
        let announced = announced.or(self.route_unknown.then_some("route unknown"));
        let in_dns = self.in_dns.map(|yes| if yes { "in DNS" } else { "not in DNS" });
        let ways: Vec<&str> = announced.into_iter().chain(in_dns).collect();
        match &self.reason {
            Some(reason) if !ways.is_empty() => write!(f, "{}: {reason}", ways.join(", ")),
            Some(_) | None => f.write_str(&ways.join(", ")),
        }
    }
}

impl Edges {
    pub fn get(&self, node: NodeNumber) -> Option<&KnownEdge> {
        self.all.iter().find(|known| known.edge.node == node)
    }

    /// The fittest of the edges that have addresses.
    fn in_dns(&self) -> impl Iterator<Item = &KnownEdge> {
        let addressed = || self.all.iter().filter(|known| !known.addresses.is_empty());
        let best = addressed().map(|known| known.edge.fitness()).min();
        addressed().filter(move |known| Some(known.edge.fitness()) == best)
    }

    /// The edges for an answer with addresses of one version, the nearest first. It has only the nearest region, since
    /// resolvers shuffle the records.
    pub fn answer(
        &self,
        regions: &Regions,
        from: Option<Place>,
        is_ipv4: bool,
    ) -> (Vec<&KnownEdge>, Selection) {
        let has_version = |known: &&KnownEdge| known.addresses.iter().any(|ip| ip.is_ipv4() == is_ipv4);
        let mut chosen: Vec<&KnownEdge> = self.in_dns().filter(has_version).collect();
        chosen.sort_by_cached_key(|known| known.edge.rank(regions, from));
        let selection = match chosen.first().map(|nearest| nearest.edge) {
            Some(nearest) if nearest.fitness() != Fitness::Ready => Selection::NoneReady,
            _ if chosen.iter().any(|known| known.edge.unready == Some(Unready::Unheard)) => Selection::CutOff,
            nearest => {
                chosen.retain(|known| nearest.is_some_and(|nearest| nearest.region == known.edge.region));
                Selection::NearestRegion
            }
        };
        (chosen, selection)
    }

    fn has_other_route(&self, own: NodeNumber) -> bool {
        let is_announcing =
            |other: &KnownEdge| other.edge.unready.is_none() && other.route == Some(Route::Announced);
        self.all.iter().any(|other| other.edge.node != own && is_announcing(other))
    }

    /// Whether a node announces the anycast addresses. It withdraws only in favour of an edge that is ready and announces
    /// them. A node that `is_new` waits for the same reason, in case it keeps crashing.
    pub fn should_announce(&self, own: NodeNumber, is_new: bool) -> bool {
        match self.get(own).map_or(Some(Unready::Starting), |known| known.edge.unready) {
            Some(Unready::Starting) => false,
            None if !is_new => true,
            Some(_) | None => !self.has_other_route(own),
        }
    }

    /// The ways on which clients reach this node now, and would go to another one after it has left them: by routing, and
    /// by DNS.
    pub fn can_hand_over(&self, own: NodeNumber) -> (bool, bool) {
        let availability = self.availability(own).unwrap_or_default();
        let has_other_address =
            self.in_dns().any(|other| other.edge.node != own && other.edge.unready.is_none());
        (
            availability.announced == Some(true) && self.has_other_route(own),
            availability.in_dns == Some(true) && has_other_address,
        )
    }

    /// `None` if there is nothing to say: the edge is ready, and neither DNS nor anycast leads to it.
    pub fn availability(&self, node: NodeNumber) -> Option<EdgeAvailability> {
        let KnownEdge { edge, addresses, route, .. } = self.get(node)?;
        let is_served = !addresses.is_empty() && !self.name_servers.is_empty();
        // A silent node may be dead, or cut off with its route still in place.
        let is_silent = matches!(edge.unready, Some(Unready::Dead | Unready::Unheard));
        let reason = edge.unready.map(Unready::words).or(route.and_then(Route::problem));
        let availability = EdgeAvailability {
            in_dns: is_served.then(|| self.in_dns().any(|known| known.edge.node == node)),
            announced: if is_silent { None } else { route.map(|route| route == Route::Announced) },
            route_unknown: is_silent && route.is_some(),
            unready: edge.unready,
            reason: reason.map(|(_, words)| words.to_owned()),
        };
        (availability != EdgeAvailability::default()).then_some(availability)
    }
}

#[cfg(test)]
mod tests {
    use super::Unready::{Dead, Draining, Overloaded, Stale, Starting, Unheard};
    use super::*;

    /// The nodes 1 to 4 in iad, lhr, lhr and nrt. All announce, and only the first has IPv6.
    fn edges(states: [Option<Unready>; 4]) -> Edges {
        let known =
            (1..).zip(["iad", "lhr", "lhr", "nrt"]).zip(states).map(|((node, region), unready)| KnownEdge {
                edge: Edge { node: NodeNumber(node), region: region.parse().unwrap(), unready },
                name: format!("node-{node}").parse().unwrap(),
                addresses: ["192.0.2.1", "2001:db8::1"][..if node == 1 { 2 } else { 1 }]
                    .iter()
                    .map(|ip| ip.parse().unwrap())
                    .collect(),
                route: Some(Route::Announced),
            });
        let name_servers = vec![NameServer { name: "ns".into(), addresses: Vec::new() }];
        Edges { is_cut_off: false, all: known.collect(), name_servers }
    }

    fn answer_in_paris(states: [Option<Unready>; 4], is_ipv4: bool) -> Vec<u32> {
        let regions = Regions::default();
        let edges = edges(states);
        let (chosen, _) = edges.answer(&regions, regions.place("cdg".parse().unwrap()), is_ipv4);
        chosen.iter().map(|known| known.edge.node.0).collect()
    }

    #[test]
    fn ready_edges_come_first_and_among_them_the_nearest() {
        let regions = Regions::default();
        let order = |from: &str, states| {
            let all = edges(states).all.into_iter().map(|known| known.edge);
            let ordered = order(&regions, regions.place(from.parse().unwrap()), all);
            ordered.iter().map(|edge| edge.node.0).collect::<Vec<_>>()
        };
        assert_eq!(order("cdg", [None; 4]), [2, 3, 1, 4]);
        assert_eq!(order("syd", [None; 4])[0], 4);
        assert_eq!(order("cdg", [None, Some(Dead), Some(Overloaded), Some(Stale)]), [1, 3, 2, 4]);
    }

    #[test]
    fn answer_has_the_nearest_region_with_a_ready_edge_and_all_edges_when_none_is_ready() {
        for (states, expected) in [
            ([None; 4], &[2, 3][..]),
            ([None, Some(Draining), None, None], &[3]),
            ([None, Some(Dead), Some(Stale), None], &[1]),
            ([Some(Overloaded), Some(Dead), Some(Dead), Some(Overloaded)], &[1, 4]),
            ([Some(Draining), Some(Dead), Some(Stale), Some(Starting)], &[2, 3, 1, 4]),
            ([None, Some(Unheard), Some(Dead), Some(Unheard)], &[2, 1, 4]),
        ] {
            assert_eq!(answer_in_paris(states, true), expected, "{states:?}");
        }
        assert_eq!(answer_in_paris([None; 4], false), [1]);
        assert_eq!(answer_in_paris([Some(Dead), None, None, None], false), [0; 0]);
    }

    #[test]
    fn last_edge_is_never_withdrawn() {
        let announces =
            |own, others| edges([own, others, others, others]).should_announce(NodeNumber(1), false);
        for own in [Draining, Stale, Overloaded] {
            assert!(!announces(Some(own), None), "{own:?}");
            for others in [Dead, Draining, Overloaded, Unheard] {
                assert!(announces(Some(own), Some(others)), "{own:?} beside {others:?}");
            }
        }
        assert!(announces(None, None) && !announces(Some(Starting), Some(Dead)));
        let mut without_bird = edges([Some(Draining), None, Some(Dead), Some(Dead)]);
        without_bird.all[1].route = Some(Route::NoBird);
        assert!(without_bird.should_announce(NodeNumber(1), false));
        assert!(!edges([None; 4]).should_announce(NodeNumber(1), true));
    }

    #[test]
    fn standing_says_why_an_edge_gets_no_clients() {
        let edges = edges([None, Some(Dead), None, None]);
        let text = |node| edges.availability(NodeNumber(node)).unwrap().to_string();
        assert_eq!(
            [text(1), text(2)],
            ["announced, in DNS", "route unknown, not in DNS: it does not answer"]
        );
    }
}
