//! Selects the peers with which a node exchanges its state. The functions do no I/O.
//!
//! In a large cluster a node has the same few *neighbours* all the time, so that it needs no connections to the other
//! nodes: those of its own region, and one in each other region. Two exchanges lead from any node to any other.

use std::collections::BTreeMap;
use std::time::Duration;

use skein_clock::IDLE_TICK;
use skein_model::{NodeNumber, Random, RegionCode};

/// A node that can receive a push.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PushCandidate {
    pub number: NodeNumber,
    /// The node's region; `None` until the node has published it.
    pub region: Option<RegionCode>,
    /// A dead node gets no pushes. It keeps its rank in its region, so that the neighbours of the others stay the same.
    pub is_dead: bool,
}

/// In a large cluster, the number of nodes in its own region to which a node pushes its change.
const OWN_REGION_PUSHES: usize = 3;
/// In a large cluster, the number of nodes in its own region to which a receiver relays a change.
const OWN_REGION_RELAYS: usize = 2;
/// The number of relays by a receiver when the origin pushes to all nodes. A gossip exchange needs
/// three messages, so with 2 % packet loss about one push in sixteen fails; without relays it would
/// wait for the next tick.
const SMALL_CLUSTER_RELAYS: usize = 1;
/// In a large cluster, the number of other regions to which a receiver relays a change, in case their pushes were lost.
const OTHER_REGION_RELAYS: usize = 1;

/// The time between two rounds of a node in a large cluster, before [`slowdown`].
pub const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// The number of neighbours that such a round reaches.
const ROUND_NEIGHBOURS: usize = 2;
/// How much longer than in a small cluster a node can go unheard between these rounds. In a simulation of 100 nodes with
/// 5 % loss, 3 gaps in a million were longer than 4 s, and each further second made them over 300 times rarer.
pub const ROUND_GRACE: Duration = Duration::from_secs(5);
/// The most seeds without a sign of life that a node contacts at a time.
pub const SEEDS_PER_ROUND: usize = 3;
/// In one of so many rounds, a node also contacts silent nodes that are not its neighbours.
const ROUNDS_PER_STRANGER: usize = 8;

/// The factor for [`ROUND_INTERVAL`] and [`ROUND_GRACE`]: 1 up to 100 nodes, and 3 at 200. Each exchange lists all nodes, so
/// at a fixed interval a node's work would grow with the cluster.
pub fn slowdown(nodes: usize) -> f64 {
    1.0 + nodes.saturating_sub(100) as f64 / 50.0
}

/// The time between two checks that look at each node of a cluster of so many nodes, while nothing asks for one.
pub fn check_interval(nodes: usize) -> Duration {
    // Whole ticks, so that the checks share their wake-up with the others.
    IDLE_TICK * slowdown(nodes) as u32
}

struct Neighbours {
    own_region: Vec<NodeNumber>,
    /// One for each other region, and one for the nodes whose region is not known.
    other_regions: Vec<NodeNumber>,
}

impl Neighbours {
    /// The first nodes of all regions are neighbours of each other, then the second ones, and so on. The next live node of
    /// its region takes the place of a dead one.
    fn of(own: PushCandidate, peers: &[PushCandidate]) -> Self {
        let mut regions: BTreeMap<Option<RegionCode>, Vec<PushCandidate>> = BTreeMap::new();
        for peer in peers {
            regions.entry(peer.region).or_default().push(*peer);
        }

        let own_region = regions.remove(&own.region).unwrap_or_default();
        let rank = own_region.iter().filter(|peer| peer.number < own.number).count();
        let of_same_rank = |mut members: Vec<PushCandidate>| {
            members.sort_unstable_by_key(|member| member.number);
            let first = rank % members.len();
            members.rotate_left(first);
            members.iter().find(|member| !member.is_dead).map(|member| member.number)
        };
        Self {
            own_region: live(&own_region),
            other_regions: regions.into_values().filter_map(of_same_rank).collect(),
        }
    }

    /// Selects `count` nodes of the own region. The first is the one that follows `own` in a ring of the region's nodes,
    /// so that a change misses none of them. The others are random.
    fn take_from_own_region(
        &mut self,
        own: NodeNumber,
        count: usize,
        rng: &mut impl Random,
    ) -> Vec<NodeNumber> {
        let region = &mut self.own_region;
        let next = (0..region.len()).min_by_key(|index| (region[*index] < own, region[*index]));
        let next = next.map(|index| region.swap_remove(index));
        next.into_iter().chain(sample(region, count - 1, rng)).collect()
    }
}

fn live(peers: &[PushCandidate]) -> Vec<NodeNumber> {
    peers.iter().filter(|peer| !peer.is_dead).map(|peer| peer.number).collect()
}

/// Returns the neighbours of a node in a large cluster.
pub fn neighbours(peers: &[PushCandidate], own: PushCandidate) -> Vec<NodeNumber> {
    let Neighbours { own_region, other_regions } = Neighbours::of(own, peers);
    [own_region, other_regions].concat()
}

/// Selects the peers to which a node pushes its own change. In a cluster of up to `to_all` nodes, these are
/// all peers.
pub fn peers_for_own_change(
    peers: &[PushCandidate],
    own: PushCandidate,
    to_all: usize,
    rng: &mut impl Random,
) -> Vec<NodeNumber> {
    if peers.len() < to_all {
        return live(peers);
    }
    let mut neighbours = Neighbours::of(own, peers);
    [neighbours.take_from_own_region(own.number, OWN_REGION_PUSHES, rng), neighbours.other_regions].concat()
}

/// Selects the peers to which a node relays changes that it has just received. Each receiver relays a
/// change once. `to_all` is the same as in [`peers_for_own_change`].
pub fn peers_for_relay(
    peers: &[PushCandidate],
    own: PushCandidate,
    to_all: usize,
    rng: &mut impl Random,
) -> Vec<NodeNumber> {
    if peers.len() < to_all {
        return sample(&mut live(peers), SMALL_CLUSTER_RELAYS, rng);
    }
    let mut neighbours = Neighbours::of(own, peers);
    let own_region = neighbours.take_from_own_region(own.number, OWN_REGION_RELAYS, rng);
    [own_region, sample(&mut neighbours.other_regions, OTHER_REGION_RELAYS, rng)].concat()
}

/// Selects the peers of a round in a large cluster: some live neighbours, and some of the `silent` seeds. The live
/// nodes share the silent ones, so that each of those is contacted about once in a round.
///
/// In most rounds, a node contacts only those that would be its neighbours. A host that is too busy makes many nodes
/// silent, and connections to all of them would keep it busy.
pub fn peers_for_round(
    peers: &[PushCandidate],
    own: PushCandidate,
    mut silent: Vec<NodeNumber>,
    rng: &mut impl Random,
) -> Vec<NodeNumber> {
    let live_nodes = live(peers).len() + 1;
    let share = (silent.len() + rng.below(live_nodes)) / live_nodes;
    if share > 0 && rng.below(ROUNDS_PER_STRANGER) > 0 {
        let if_all_lived = Vec::from_iter(peers.iter().map(|peer| PushCandidate { is_dead: false, ..*peer }));
        let usual_neighbours = neighbours(&if_all_lived, own);
        silent.retain(|seed| usual_neighbours.contains(seed));
    }

    let chosen = sample(&mut neighbours(peers, own), ROUND_NEIGHBOURS, rng);
    [chosen, sample(&mut silent, share.min(SEEDS_PER_ROUND), rng)].concat()
}

/// Removes at most `count` random elements from `from` and returns them. All elements are equally
/// likely.
pub fn sample(from: &mut Vec<NodeNumber>, count: usize, rng: &mut impl Random) -> Vec<NodeNumber> {
    (0..count.min(from.len())).map(|_| from.swap_remove(rng.below(from.len()))).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;
    use skein_model::random::Seed;

    use super::*;

    fn cluster(nodes: u32, regions: &[&str]) -> Vec<PushCandidate> {
        let region = |n: u32| Some(regions[n as usize % regions.len()].parse().unwrap());
        (1..=nodes)
            .map(|n| PushCandidate { number: NodeNumber(n), region: region(n), is_dead: false })
            .collect()
    }

    fn own(region: &str) -> PushCandidate {
        PushCandidate { number: NodeNumber(1_000), region: Some(region.parse().unwrap()), is_dead: false }
    }

    #[test]
    fn node_of_a_large_cluster_exchanges_only_with_neighbours_that_have_chosen_it_too() {
        let all = cluster(100, &["iad", "ams", "nrt", "syd", "gru", "jnb", "bom", "sin", "lax", "ord"]);
        let mut rng = Seed::new(1);
        let mut pairs = BTreeSet::new();
        for own in &all {
            let peers: Vec<_> = all.iter().copied().filter(|peer| peer != own).collect();
            for _ in 0..100 {
                let pushes = peers_for_own_change(&peers, *own, 25, &mut rng);
                let relays = peers_for_relay(&peers, *own, 25, &mut rng);
                let round = peers_for_round(&peers, *own, Vec::new(), &mut rng);
                pairs.extend([pushes, relays, round].concat().into_iter().map(|peer| (own.number, peer)));
            }
        }
        assert_eq!(pairs.len(), 100 * (9 + 9));
        assert!(pairs.iter().all(|(a, b)| pairs.contains(&(*b, *a))));
    }

    #[test]
    fn push_and_relays_miss_no_node_of_a_large_cluster() {
        let all = cluster(90, &["iad", "ams", "nrt"]);
        let peers_of =
            |own: PushCandidate| all.iter().copied().filter(|peer| *peer != own).collect::<Vec<_>>();
        let mut rng = Seed::new(1);
        for origin in all.iter().copied() {
            let mut informed = BTreeSet::from([origin.number]);
            let mut receivers = peers_for_own_change(&peers_of(origin), origin, 25, &mut rng);
            while let Some(receiver) = receivers.pop() {
                if informed.insert(receiver) {
                    let own = all[receiver.0 as usize - 1];
                    receivers.extend(peers_for_relay(&peers_of(own), own, 25, &mut rng));
                }
            }
            assert_eq!(informed.len(), all.len(), "from node {}", origin.number);
        }
    }

    fn with_dead(mut peers: Vec<PushCandidate>, dead: &[NodeNumber]) -> Vec<PushCandidate> {
        for peer in &mut peers {
            peer.is_dead = dead.contains(&peer.number);
        }
        peers
    }

    #[test]
    fn death_of_a_node_changes_only_its_own_place_among_the_neighbours() {
        let all = cluster(100, &["iad", "ams", "nrt", "syd", "gru", "jnb", "bom", "sin", "lax", "ord"]);
        let dead = NodeNumber(13);
        for own in all.iter().copied().filter(|own| own.number != dead) {
            let peers = Vec::from_iter(all.iter().copied().filter(|peer| *peer != own));
            let before = BTreeSet::from_iter(neighbours(&peers, own));

            let after = BTreeSet::from_iter(neighbours(&with_dead(peers, &[dead]), own));

            assert!(!after.contains(&dead));
            assert!(before.difference(&after).all(|lost| *lost == dead), "{own:?}");
            assert!(after.difference(&before).all(|new| *new == NodeNumber(23)), "{own:?}");
        }
    }

    #[test]
    fn live_nodes_share_the_silent_ones_and_seldom_contact_those_that_are_no_neighbours() {
        // Of these, 96 and 98 are in the own region.
        let silent = [95, 96, 97, 98, 99].map(NodeNumber);
        let peers = with_dead(cluster(99, &["iad", "ams"]), &silent);
        let mut rng = Seed::new(1);

        let rounds = (0..9_500).flat_map(|_| peers_for_round(&peers, own("iad"), silent.to_vec(), &mut rng));
        let contacts = Vec::from_iter(rounds.filter(|peer| silent.contains(peer)));

        assert!((400..600).contains(&contacts.len()), "{}", contacts.len());
        let of_stranger = contacts.iter().filter(|peer| **peer == NodeNumber(95)).count();
        assert!((1..40).contains(&of_stranger), "{of_stranger}");
    }

    #[test]
    fn lonely_node_contacts_three_in_each_round_and_all_in_the_end() {
        let silent = Vec::from_iter((1..=40).map(NodeNumber));
        let peers = with_dead(cluster(40, &["iad", "ams", "nrt", "syd"]), &silent);
        let mut rng = Seed::new(1);

        let rounds =
            Vec::from_iter((0..2_000).map(|_| peers_for_round(&peers, own("iad"), silent.clone(), &mut rng)));

        assert!(rounds.iter().all(|round| round.len() == 3));
        assert_eq!(BTreeSet::from_iter(rounds.concat()).len(), 40);
    }

    #[test]
    fn rounds_become_longer_only_above_a_hundred_nodes() {
        assert_eq!([26, 100, 150, 200].map(slowdown), [1.0, 1.0, 2.0, 3.0]);
        assert_eq!(
            [3, 100, 149, 200].map(|nodes| check_interval(nodes).as_millis()),
            [1_000, 1_000, 1_000, 3_000]
        );
    }

    #[test]
    fn change_is_pushed_to_all_nodes_of_a_small_cluster() {
        let own = own("iad");
        let mut rng = Seed::new(1);
        assert_eq!(peers_for_own_change(&cluster(24, &["iad", "ams"]), own, 25, &mut rng).len(), 24);
        assert_eq!(peers_for_relay(&cluster(24, &["iad", "ams"]), own, 25, &mut rng).len(), 1);
    }

    #[test]
    fn change_is_pushed_to_some_nodes_per_region_in_a_large_cluster() {
        let own = own("iad");
        let peers = cluster(25, &["iad", "ams", "nrt"]);
        let region = |number: &NodeNumber| peers[number.0 as usize - 1].region;
        let chosen = peers_for_own_change(&peers, own, 25, &mut Seed::new(1));
        assert_eq!(chosen.iter().filter(|number| region(number) == own.region).count(), 3);
        assert_eq!(chosen.len(), 3 + 2);
        let relays = peers_for_relay(&peers, own, 25, &mut Seed::new(1));
        assert_eq!(
            relays.iter().map(|number| region(number) == own.region).collect::<Vec<_>>(),
            [true, true, false]
        );
    }

    proptest! {
        #[test]
        fn chosen_nodes_are_distinct_peers(nodes in 0u32..60, seed: u64, to_all in 0usize..60) {
            let peers = cluster(nodes, &["iad", "ams", "nrt", "syd"]);
            let own = own("ams");
            let mut rng = Seed::new(seed);
            for chosen in [
                peers_for_own_change(&peers, own, to_all, &mut rng),
                peers_for_relay(&peers, own, to_all, &mut rng),
            ] {
                let distinct: BTreeSet<_> = chosen.iter().collect();
                prop_assert_eq!(distinct.len(), chosen.len());
                prop_assert!(chosen.iter().all(|number| (1..=nodes).contains(&number.0)));
                prop_assert_eq!(chosen.is_empty(), nodes == 0);
            }
        }
    }
}
