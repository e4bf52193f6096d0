//! Emits the absence of each peer as this node learns of it: the suspicion by the backhaul, the death by gossip, and the
//! return.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skein_clock as clock;
use skein_cluster::gossip::push::check_interval;
use skein_cluster::{Backhaul, ClusterViewReader};
use skein_events::{Event, EventKind, SpanRef};
use skein_model::facts::LARGE_CLUSTER;
use skein_model::suspicion::Proximity as _;
use skein_model::{NodeName, NodeNumber};

/// How often the return of a peer is looked for. The backhaul does not announce it.
const RETURN_INTERVAL: Duration = Duration::from_millis(250);
/// The time in which a node hears of a live peer that is new to it, in microseconds.
const ACQUAINTANCE_US: u64 = 5_000_000;
/// The same in a large cluster, where heartbeats come through other nodes.
const LARGE_ACQUAINTANCE_US: u64 = 30_000_000;

#[derive(Debug, Clone)]
struct Peer {
    name: NodeName,
    is_suspect: bool,
    is_alive: bool,
}

#[derive(Debug)]
struct Absences {
    own: NodeName,
    /// When each peer became known; `None` once it has answered.
    new_since_us: BTreeMap<NodeName, Option<u64>>,
    open: BTreeMap<NodeName, Absence>,
}

#[derive(Debug)]
struct Absence {
    first: SpanRef,
    since_us: u64,
    is_dead: bool,
}

impl Absences {
    fn new(own: NodeName) -> Self {
        Self { own, new_since_us: BTreeMap::new(), open: BTreeMap::new() }
    }

    fn observe(&mut self, peers: &[Peer], now_us: u64) -> Vec<Event> {
        let acquaintance_us =
            if peers.len() < LARGE_CLUSTER { ACQUAINTANCE_US } else { LARGE_ACQUAINTANCE_US };
        let own = &self.own;
        let event = |kind, peer: &NodeName, text: String| {
            Event::new(skein_events::new_id(), kind, text, now_us).about(peer.clone())
        };
        let end = |absence: Absence, peer: &NodeName, text| {
            event(EventKind::NodeAbsence, peer, text).child_of(absence.first).since(absence.since_us)
        };
        let mut events = Vec::new();
        for Peer { name, is_suspect, is_alive } in peers {
            let new_since_us = self.new_since_us.entry(name.clone()).or_insert(Some(now_us));
            if *is_alive && !is_suspect {
                *new_since_us = None;
                events.extend(self.open.remove(name).map(|absence| {
                    let seconds = now_us.saturating_sub(absence.since_us) as f64 / 1e6;
                    end(absence, name, format!("{name} is back for {own} after {seconds:.1} s"))
                }));
                continue;
            }
            if new_since_us.is_some_and(|since_us| now_us < since_us + acquaintance_us) {
                continue;
            }
            let news = match is_alive {
                true => event(EventKind::NodeSuspect, name, format!("{name} does not answer {own}")),
                false => {
                    event(EventKind::NodeDead, name, format!("{name} is dead, as {own} learns by gossip"))
                }
            };
            match self.open.get_mut(name) {
                None => {
                    self.open.insert(
                        name.clone(),
                        Absence { first: news.id, since_us: now_us, is_dead: !is_alive },
                    );
                    events.push(news);
                }
                Some(absence) if !is_alive && !absence.is_dead => {
                    absence.is_dead = true;
                    events.push(news.child_of(absence.first).since(absence.since_us));
                }
                Some(_) => {}
            }
        }
        if self.new_since_us.len() > peers.len() {
            let names: BTreeSet<&NodeName> = peers.iter().map(|peer| &peer.name).collect();
            self.new_since_us.retain(|name, _| names.contains(name));
            let removed = self.open.extract_if(.., |name, _| !names.contains(name));
            events.extend(
                removed.map(|(name, absence)| {
                    end(absence, &name, format!("{name} is no longer a peer of {own}"))
                }),
            );
        }
        events
    }
}

pub(super) async fn watch(name: &NodeName, own: NodeNumber, reader: &ClusterViewReader, backhaul: &Backhaul) {
    let proximity = backhaul.proximity();
    let mut versions = reader.watch();
    let mut absences = Absences::new(name.clone());
    loop {
        versions.borrow_and_update();
        let cluster_view = reader.load();
        let others = || cluster_view.nodes.iter().filter(|(number, _)| **number != own);
        let peers: Vec<Peer> = others()
            .map(|(number, node)| Peer {
                name: node.record.name.clone(),
                is_suspect: proximity.suspect(*number),
                is_alive: node.alive,
            })
            .collect();
        absences.observe(&peers, skein_events::now_us()).into_iter().for_each(skein_events::emit);
        // In a large cluster the view changes all the time, and on a busy host some answer is always overdue. Looking at all
        // peers each time would add to that load, so the events come later there.
        if cluster_view.cluster_store.is_large_cluster() {
            drop(cluster_view);
            clock::next_tick(check_interval(peers.len() + 1)).await;
            continue;
        }

        let next_suspicion = others().filter_map(|(number, _)| proximity.suspect_in(*number)).min();
        // The return of a dead peer changes the cluster view.
        let is_anyone_suspect = peers.iter().any(|peer| peer.is_suspect && peer.is_alive);
        drop(cluster_view);
        tokio::select! {
            changed = versions.changed() => {
                if changed.is_err() {
                    return std::future::pending().await;
                }
            }
            () = tokio::time::sleep(next_suspicion.unwrap_or_default()), if next_suspicion.is_some() => {}
            () = clock::next_tick(RETURN_INTERVAL), if is_anyone_suspect => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn absences() -> Absences {
        Absences::new("nrt-1".parse().unwrap())
    }

    fn iad(is_suspect: bool, is_alive: bool) -> [Peer; 1] {
        [Peer { name: "iad-1".parse().unwrap(), is_suspect, is_alive }]
    }

    #[test]
    fn absence_is_one_trace_from_suspicion_to_return() {
        let mut absences = absences();
        let states = [
            iad(false, true),
            iad(true, true),
            iad(true, true),
            iad(true, false),
            iad(false, false),
            iad(false, true),
        ];
        let events: Vec<Event> = states
            .iter()
            .zip(1..)
            .flat_map(|(peers, second)| absences.observe(peers, second * 1_000_000))
            .collect();

        let texts: Vec<&str> = events.iter().map(|event| event.text.as_str()).collect();
        assert_eq!(
            texts,
            [
                "iad-1 does not answer nrt-1",
                "iad-1 is dead, as nrt-1 learns by gossip",
                "iad-1 is back for nrt-1 after 4.0 s"
            ]
        );
        assert!(
            events[1..]
                .iter()
                .all(|event| event.parent == Some(events[0].id.span_id) && event.start_us == 2_000_000)
        );
    }

    #[test]
    fn peer_that_was_never_heard_is_absent_only_after_a_while_and_until_its_removal() {
        let mut absences = absences();
        assert_eq!(absences.observe(&iad(false, false), 0), []);
        assert_eq!(absences.observe(&iad(false, false), ACQUAINTANCE_US)[0].kind, EventKind::NodeDead);
        assert_eq!(absences.observe(&[], ACQUAINTANCE_US + 1)[0].kind, EventKind::NodeAbsence);
    }

    #[test]
    fn peer_that_joins_later_is_not_dead_before_its_first_heartbeats() {
        for (count, acquaintance_us) in [(2, ACQUAINTANCE_US), (100, LARGE_ACQUAINTANCE_US)] {
            let peer =
                |n| Peer { name: format!("lhr-{n}").parse().unwrap(), is_suspect: false, is_alive: true };
            let mut peers: Vec<Peer> = (1..count).map(peer).collect();
            let mut absences = absences();
            assert_eq!(absences.observe(&peers, 0), []);

            let joined_us = 600_000_000;
            peers.extend(iad(false, false));
            assert_eq!(absences.observe(&peers, joined_us), []);
            assert_eq!(absences.observe(&peers, joined_us + acquaintance_us - 1), []);
            assert_eq!(absences.observe(&peers, joined_us + acquaintance_us)[0].kind, EventKind::NodeDead);
        }
    }
}
