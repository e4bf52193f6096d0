//! Finds the place of a public client, and the edges for it.

use std::net::IpAddr;

use arc_swap::ArcSwap;
use ipnet::IpNet;
use skein_model::edges::{self, Edges, KnownEdge, Selection};
use skein_model::region::{Place, Regions};
use skein_model::{NodeName, RegionCode};

use crate::places::Places;

/// Where a public query comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// A resolver, and the subnet of its client if it names one (RFC 7871).
    Resolver(IpAddr, Option<IpNet>),
    /// A client that `skein dig` imagines.
    Region(RegionCode),
}

/// What gave a client its place.
#[derive(Debug, Clone, Copy)]
enum Evidence {
    Address(IpAddr),
    Region(RegionCode),
    /// Resolvers prefer the fastest name server, so they are probably near this one.
    NameServer,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Located {
    place: Option<Place>,
    evidence: Evidence,
    /// How many bits of the client's subnet the place depends on (RFC 7871, section 7.2.1).
    pub(crate) scope: u8,
}

pub(crate) struct Steering {
    pub(crate) edges: ArcSwap<Edges>,
    pub(crate) places: Places,
    regions: Regions,
    own_place: Option<Place>,
}

impl Steering {
    pub(crate) fn new(region: Option<RegionCode>) -> Self {
        let regions = Regions::default();
        let own_place = region.and_then(|region| regions.place(region));
        Self { edges: ArcSwap::default(), places: Places::default(), regions, own_place }
    }

    /// The place of this name server.
    pub(crate) fn here(&self) -> Located {
        Located { place: self.own_place, evidence: Evidence::NameServer, scope: 0 }
    }

    pub(crate) fn locate(&self, origin: Origin) -> Located {
        let (resolver, subnet) = match origin {
            Origin::Region(region) => {
                return Located {
                    place: self.regions.place(region),
                    evidence: Evidence::Region(region),
                    scope: 0,
                };
            }
            // With the length 0, a client asks that its address is not used.
            Origin::Resolver(resolver, subnet) => (resolver, subnet.filter(|subnet| subnet.prefix_len() > 0)),
        };
        if let Some(subnet) = subnet
            && let Some((place, bits)) = self.places.find(subnet.addr())
        {
            let scope = bits.min(subnet.prefix_len());
            return Located { place: Some(place), evidence: Evidence::Address(subnet.addr()), scope };
        }
        // Other subnets may be in the database, so the answer for an unknown or private one holds only for that.
        let scope = subnet.filter(|_| self.places.has_database()).map_or(0, |subnet| subnet.prefix_len());
        match self.places.find(resolver) {
            Some((place, _)) => Located { place: Some(place), evidence: Evidence::Address(resolver), scope },
            None => Located { scope, ..self.here() },
        }
    }

    /// The addresses of one version for a client. Those of one region take turns by `rotation`.
    pub(crate) fn addresses(
        &self,
        edges: &Edges,
        client: Located,
        is_ipv4: bool,
        rotation: u16,
    ) -> Vec<IpAddr> {
        let (mut chosen, selection) = edges.answer(&self.regions, client.place, is_ipv4);
        if selection == Selection::NearestRegion && chosen.len() > 1 {
            let by = usize::from(rotation) % chosen.len();
            chosen.rotate_left(by);
        }
        let addresses = chosen.into_iter().flat_map(|known| known.addresses.iter().copied());
        addresses.filter(|ip| ip.is_ipv4() == is_ipv4).collect()
    }

    /// The edges for a client, and the reasons. `version` is that of the addresses of edges in the answer, if it has such.
    pub(crate) fn explain(&self, origin: Origin, is_ipv4: Option<bool>) -> (Vec<NodeName>, Vec<String>) {
        let edges = self.edges.load();
        let client = self.locate(origin);
        let mut reasons: Vec<String> =
            self.places.problem.load().iter().map(|problem| problem.to_string()).collect();
        reasons.push(match (client.evidence, client.place) {
            (Evidence::Region(region), _) => format!("the client is in {region}"),
            (Evidence::Address(ip), Some(Place { latitude, longitude })) => {
                format!("the database has {ip} at latitude {latitude:.1}, longitude {longitude:.1}")
            }
            _ if self.places.has_database() => {
                "the database does not have the address, so the client counts as near this name server"
                    .to_owned()
            }
            _ => "there is no database of places, so the client counts as near this name server".to_owned(),
        });
        let (chosen, rule): (Vec<&KnownEdge>, _) = match is_ipv4
            .map(|v4| edges.answer(&self.regions, client.place, v4))
        {
            Some((chosen, Selection::NearestRegion)) => (chosen, "the nearest region with a ready edge has"),
            Some((chosen, Selection::CutOff)) => {
                (chosen, "this name server hears no other node, so it names")
            }
            Some((chosen, Selection::NoneReady)) => (chosen, "no edge is ready, so the answer has"),
            None => {
                let ordered =
                    edges::order(&self.regions, client.place, edges.all.iter().map(|known| known.edge));
                let nearest = ordered.first().and_then(|edge| edges.get(edge.node));
                (
                    nearest.into_iter().collect(),
                    "all edges have these addresses, and the nearest ready one is",
                )
            }
        };
        let names: Vec<NodeName> = chosen.iter().map(|known| known.name.clone()).collect();
        reasons.push(match names.iter().map(NodeName::as_str).collect::<Vec<_>>() {
            names if names.is_empty() => "no ready edge has an address of this version".to_owned(),
            names => format!("{rule} {}", names.join(", ")),
        });
        let left_out = edges.all.iter().filter(|known| !names.contains(&known.name));
        reasons.extend(left_out.filter_map(|known| {
            Some(format!("{} is left out: {}", known.name, known.edge.unready?.words().1))
        }));
        (names, reasons)
    }
}
