//! Finds out from the reports of nodes and links whether a fault had an effect. An injection without an error
//! is no proof of that.

use skein_api_types::{STALE_VIEW, SeenMachineJson};
use skein_model::{MachineId, NodeName};
use skein_testbed::NodeSpec;

use crate::fault::{Fault, LinkFault, MachineFault, NodeFault};
use crate::inventory::ALL;
use crate::node_metrics::{DurationTotal, NodeMetrics};
use crate::observation::Observation;
use crate::place;
use crate::rules::rules;

/// Returns what shows that the fault has an effect, or `None` if nothing does. `before` is from before the injection,
/// and `previous` is the last observation before `now`.
pub fn confirm(
    fault: &Fault,
    nodes: &[NodeSpec],
    [before, previous]: [&Observation; 2],
    now: &Observation,
) -> Option<String> {
    let parts = fault.for_each_node();
    if parts.len() > 1 {
        let seen: Option<Vec<String>> =
            parts.iter().map(|part| confirm(part, nodes, [before, previous], now)).collect();
        return seen.map(|seen| seen.join("; "));
    }
    match fault {
        // These show only in the private network.
        Fault::AppLink { .. } | Fault::Connections { .. } => None,
        Fault::Kill { node } | Fault::Pause { node } => confirm_silence(node, before, now),
        Fault::Clone { node } => confirm_refused_copy(node, before, now),
        Fault::CrashActor { node, actor } => confirm_restarted_actor(node, actor, before, now),
        Fault::Drain { node } => confirm_drain(node, now),
        Fault::Restart { node } | Fault::Restore { node } => confirm_drain(node, now)
            .or_else(|| confirm_silence(node, before, now))
            .or_else(|| confirm_new_process(node, before, now)),
        Fault::Machine { machine, place, effect } => {
            confirm_machine_fault(machine, place.as_deref(), *effect, [before, previous], now)
        }
        Fault::Inside { node, effect } => confirm_node_fault(node, *effect, before, now),
        Fault::Expire { host } => confirm_expired_certificate(host, before, now),
        Fault::Link { effect, .. } => {
            let tables = rules([fault], nodes).ok()?;
            let links = nodes.iter().zip(&tables);
            let links = links.flat_map(|(sender, rules)| rules.iter().map(move |link| (sender, &link.peer)));
            links.into_iter().find_map(|(sender, receiver)| {
                confirm_link_fault(*effect, sender.name.as_str(), receiver.as_str(), before, now)
            })
        }
    }
}

/// Returns what the packets and connections of the private network show of the fault with this id.
pub fn confirm_in_private_network(fault: &Fault, id: &str, now: &Observation) -> Option<String> {
    /// Longer than any simulated round trip. It stands for the usual wait until a call has been answered.
    const LONGEST_USUAL_WAIT_S: f64 = 0.3;
    /// A quarter of the longest time for which a slow Machine is stopped.
    const LEAST_ADDED_WAIT_S: f64 = 0.05;
    let share =
        if let Fault::Machine { effect: MachineFault::Slow { share }, .. } = fault { *share } else { 1.0 };
    now.nodes.iter().find_map(|(node, report)| {
        let effects = report.as_ref()?.metrics.app_faults.get(id)?;
        if let Some((result, count)) = effects.counts.first_key_value() {
            let what = if matches!(fault, Fault::Connections { .. }) { "connection" } else { "packet" };
            return Some(format!("{node}: {count} {what}{} {result}", if *count == 1 { "" } else { "s" }));
        }
        let added_s = effects.longest_wait_s - effects.shortest_wait_s.unwrap_or(LONGEST_USUAL_WAIT_S);
        (added_s >= LEAST_ADDED_WAIT_S * share).then(|| {
            format!("{node}: a call over the private network waited {:.0} ms", effects.longest_wait_s * 1e3)
        })
    })
}

/// A selected Machine has another state than before, fails its checks, or answers later or not at all.
fn confirm_machine_fault(
    machine: &str,
    place: Option<&str>,
    effect: MachineFault,
    [before, previous]: [&Observation; 2],
    now: &Observation,
) -> Option<String> {
    let old = before.machines();
    let is_selected = |seen: &SeenMachineJson| {
        let id = seen.id.to_string();
        let is_named = place::words(machine)
            .any(|name| name == id || seen.app.as_ref().is_some_and(|app| app.as_str() == name));
        let names = now.nodes.values().flatten().flat_map(|report| &report.peers);
        let node = names.into_iter().find(|peer| peer.number == seen.node).map(|peer| peer.name.as_str());
        let is_there = |word: &str| [ALL, seen.region.as_str(), &id].contains(&word) || node == Some(word);
        is_named && place::words(place.unwrap_or(ALL)).any(is_there)
    };
    now.machines().into_iter().filter(|(_, seen)| is_selected(seen)).find_map(|(id, seen)| {
        if let MachineFault::Slow { share } = effect {
            return confirm_slow_machine(id, share, before, now);
        }
        let was = old.get(&id)?;
        if was.healthy && !seen.healthy {
            return Some(format!("Machine {id} ({}) fails its checks", seen.region));
        }
        if was.changed_ms != seen.changed_ms {
            return Some(format!("Machine {id} ({}) is {}", seen.region, seen.state));
        }
        confirm_hang(id, [before, previous], now).filter(|_| effect == MachineFault::Hang)
    })
}

/// Requests wait, and none was answered since the previous observation. That is all that shows of a Machine without
/// checks. It counts if the Machine used to answer in much less time, or if the requests pile up.
fn confirm_hang(id: MachineId, [before, previous]: [&Observation; 2], now: &Observation) -> Option<String> {
    let usual = before.traffic(id).cloned().unwrap_or_default();
    let old = previous.traffic(id)?;
    let new = now.traffic(id)?;
    let is_quiet = old.in_flight > 0 && new.in_flight > 0 && new.answers.count == old.answers.count;
    let is_overdue = usual.answers.count > 0
        && now.at.saturating_sub(previous.at).as_secs_f64() > 4.0 * usual.answers.mean_s();
    let piles_up = new.in_flight > 2 * usual.in_flight + 2;
    (is_quiet && (is_overdue || piles_up))
        .then(|| format!("Machine {id} answered none of {} waiting requests", new.in_flight))
}

/// The Machine has answered later on average since the fault began. Its processes are stopped several times a second,
/// so a request waits longer the larger the share of the time is.
fn confirm_slow_machine(
    id: MachineId,
    share: f64,
    before: &Observation,
    now: &Observation,
) -> Option<String> {
    /// Half of the average wait of a request, if the processes are stopped nearly always.
    const HALF_MEAN_WAIT_S: f64 = 0.05;
    let answers = |observation: &Observation| observation.traffic(id).map(|traffic| traffic.answers);
    let (mean_s, added_s) = answers(now)?.slowdown_since(answers(before)?)?;
    (added_s >= HALF_MEAN_WAIT_S * share * share)
        .then(|| format!("Machine {id} answered within {:.0} ms on average", mean_s * 1e3))
}

/// The metrics or the status of a node show the effect of a fault inside it.
fn confirm_node_fault(
    node: &str,
    effect: NodeFault,
    before: &Observation,
    now: &Observation,
) -> Option<String> {
    let old = before.report(node);
    let new = now.report(node);
    let slower = |times: fn(&NodeMetrics) -> DurationTotal, delay_ms: u64, what: &str| {
        let (mean_s, added_s) = times(&new?.metrics).slowdown_since(times(&old?.metrics))?;
        // Half of the delay is enough, because some of the operations may have begun before the fault.
        (added_s * 2e3 >= delay_ms as f64)
            .then(|| format!("{node}: {what} {:.0} ms on average", mean_s * 1e3))
    };
    match effect {
        NodeFault::DiskFull => {
            let viewers = now.viewers(node, |peer| peer.trouble.is_some() && !peer.is_stale());
            let viewer = viewers.first()?;
            let trouble = now.peer(viewer, node)?.trouble.as_ref()?;
            Some(format!("{node} told {}: {trouble}", viewers.join(", ")))
        }
        NodeFault::DiskSlow { delay_ms } => {
            slower(|metrics| metrics.disk, delay_ms, "a write to its disk took")
        }
        NodeFault::DnsSlow { delay_ms } => {
            slower(|metrics| metrics.dns, delay_ms, "an answer about a public name took")
        }
        NodeFault::DnsDead => {
            let failed = new?.metrics.failed_dns.saturating_sub(old?.metrics.failed_dns);
            (failed > 0).then(|| format!("{node}: {failed} queries for public names failed"))
        }
        NodeFault::Skew { ahead_ms } => {
            let old = old?;
            let new = new?;
            let passed_s = new.read_at.as_secs_f64() - old.read_at.as_secs_f64();
            let ahead_s = new.metrics.clock_s - old.metrics.clock_s - passed_s;
            let is_skewed = ahead_s * 2e3 * ahead_ms.signum() as f64 >= ahead_ms.unsigned_abs() as f64;
            is_skewed.then(|| format!("the clock of {node} changed by {ahead_s:+.1} s"))
        }
        NodeFault::Stall => confirm_silence(node, before, now),
        NodeFault::Overload { share } => {
            /// The average wait for a thread that is busy nearly always.
            const MEAN_WAIT_MS: f64 = 185.0;
            let wait_ms = (MEAN_WAIT_MS * share * share) as u64;
            slower(|metrics| metrics.thread_delays, wait_ms, "work waited for a thread")
        }
        NodeFault::Freeze => {
            now.peer(node, node)?.is_stale().then(|| format!("{node} reported that {STALE_VIEW}"))
        }
        NodeFault::Age { days } => {
            const DAY_S: f64 = 86_400.0;
            let old = old?.metrics.certificate_expires_s;
            let new = new?.metrics.certificate_expires_s;
            ((old - new) * 2.0 >= f64::from(days) * DAY_S).then(|| match new / DAY_S {
                left if left < 0.0 => format!("the certificate of {node} expired {:.0} days ago", -left),
                left => format!("the certificate of {node} expires in {left:.0} days"),
            })
        }
        NodeFault::Poison => {
            let unreadable = |observation: &Observation, viewer: &str| {
                observation.report(viewer).map_or(0, |report| report.metrics.unreadable_gossip)
            };
            let others = now.nodes.keys().map(NodeName::as_str).filter(|other| *other != node);
            let viewers: Vec<&str> =
                others.filter(|viewer| unreadable(now, viewer) > unreadable(before, viewer)).collect();
            (!viewers.is_empty()).then(|| format!("{} could not read a value in gossip", viewers.join(", ")))
        }
    }
}

/// TLS handshakes for the host name fail, because clients refuse the certificate.
fn confirm_expired_certificate(host: &str, before: &Observation, now: &Observation) -> Option<String> {
    now.nodes.keys().map(NodeName::as_str).find_map(|node| {
        let failed = |observation: &Observation| {
            observation.report(node)?.metrics.failed_handshakes.get(host).copied().or(Some(0))
        };
        let count = failed(now)?.saturating_sub(failed(before)?);
        (count > 0).then(|| format!("{node}: {count} TLS handshakes for {host} failed"))
    })
}

/// Other nodes get no answer from `node` any more. If none can tell, its own API does not answer.
fn confirm_silence(node: &str, before: &Observation, now: &Observation) -> Option<String> {
    let silent = |observation: &Observation| -> Vec<String> {
        let viewers = observation.viewers(node, |peer| !peer.alive || peer.suspect);
        viewers.into_iter().map(str::to_owned).collect()
    };
    let known = silent(before);
    let viewers: Vec<String> = silent(now).into_iter().filter(|viewer| !known.contains(viewer)).collect();
    if !viewers.is_empty() {
        return Some(format!("{} got no answer from {node}", viewers.join(", ")));
    }
    let others =
        now.nodes.iter().filter(|(other, report)| other.as_str() != node && report.is_some()).count();
    let ended = before.report(node).is_some() && now.report(node).is_none();
    (ended && known.len() >= others).then(|| format!("the API of {node} did not answer"))
}

/// The node has refused a connection: a copy asks the original whether it still runs.
fn confirm_refused_copy(node: &str, before: &Observation, now: &Observation) -> Option<String> {
    let refused = |observation: &Observation| Some(observation.report(node)?.metrics.refused_connections);
    (refused(now)? > refused(before)?).then(|| format!("{node} refused a connection of its copy"))
}

/// The node has restarted an actor of this kind. The name of an actor begins with its kind, unless it is a task.
fn confirm_restarted_actor(
    node: &str,
    actor: &str,
    before: &Observation,
    now: &Observation,
) -> Option<String> {
    let old = &before.report(node)?.metrics.actor_restarts;
    let new = &now.report(node)?.metrics.actor_restarts;
    let kind = actor.split(' ').next().filter(|kind| new.contains_key(*kind)).unwrap_or("task");
    (new.get(kind)? > old.get(kind).unwrap_or(&0)).then(|| format!("{node} restarted a {kind} actor"))
}

fn confirm_new_process(node: &str, before: &Observation, now: &Observation) -> Option<String> {
    (now.report(node)?.pid != before.report(node)?.pid).then(|| format!("{node} has a new process"))
}

fn confirm_drain(node: &str, now: &Observation) -> Option<String> {
    let viewers = now.viewers(node, |peer| peer.draining);
    let itself = now.peer(node, node).is_some_and(|own| own.draining);
    match (viewers.is_empty(), itself) {
        (false, _) => Some(format!("{} saw that {node} drains", viewers.join(", "))),
        (true, true) => Some(format!("{node} reported that it drains")),
        (true, false) => None,
    }
}

fn confirm_link_fault(
    effect: LinkFault,
    sender: &str,
    receiver: &str,
    before: &Observation,
    now: &Observation,
) -> Option<String> {
    let packets = |result: &str| {
        let count =
            now.packets(sender, receiver, result).saturating_sub(before.packets(sender, receiver, result));
        let packets = if count == 1 { "packet" } else { "packets" };
        (count > 0).then(|| format!("{sender} → {receiver}: {count} {packets} {result}"))
    };
    match effect {
        LinkFault::Partition | LinkFault::Loss { .. } => packets("dropped"),
        LinkFault::Duplicate { .. } => packets("duplicated"),
        LinkFault::Reorder { .. } => packets("reordered"),
        LinkFault::Rate { .. } => packets("throttled"),
        LinkFault::Latency { delay_us, jitter_us } => {
            let rtt = |observation: &Observation| observation.peer(sender, receiver).map(|peer| peer.rtt_ms);
            let before = rtt(before)?;
            let now = rtt(now)?;
            // The measured round trip is an average, so it approaches the new value gradually.
            let added_ms = (delay_us as f64 + jitter_us as f64 / 2.0) / 1e3;
            (now - before >= added_ms / 2.0).then(|| {
                format!("{sender} → {receiver}: a round trip of {now:.0} ms instead of {before:.0} ms")
            })
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::node_metrics::MachineTraffic;
    use crate::observation::NodeReport;

    const HOST: &str = "hello.localhost";

    /// What two nodes report after `at_s` seconds. `change` is applied to the metrics of lhr-1, and `others` to those
    /// of iad-1.
    fn observation(
        at_s: u64,
        change: impl Fn(&mut NodeMetrics),
        others: impl Fn(&mut NodeMetrics),
    ) -> Observation {
        let machine =
            MachineTraffic { answers: DurationTotal { count: 100, sum_s: 1.0 }, ..MachineTraffic::default() };
        let report = |change: &dyn Fn(&mut NodeMetrics)| {
            let mut metrics = NodeMetrics {
                clock_s: 1_700_000_000.0 + at_s as f64,
                disk: DurationTotal { count: 100, sum_s: 0.5 },
                machines: [(MachineId::from_bits(1), machine.clone())].into(),
                ..NodeMetrics::default()
            };
            change(&mut metrics);
            Some(NodeReport { metrics, read_at: Duration::from_secs(at_s), ..NodeReport::default() })
        };
        let nodes = [("iad-1", report(&others)), ("lhr-1", report(&change))];
        let nodes = nodes.map(|(name, report)| (name.parse().unwrap(), report)).into();
        Observation { at: Duration::from_secs(at_s), nodes }
    }

    #[test]
    fn fault_inside_a_node_is_confirmed_by_its_metrics() {
        let nodes = skein_testbed::by_regions("iad,lhr", &skein_model::region::Regions::default()).unwrap();
        let seen = |fault: &str, now: Observation| {
            confirm(&fault.parse().unwrap(), &nodes, [&observation(1, |_| {}, |_| {}); 2], &now)
        };
        let no_change = || observation(2, |_| {}, |_| {});
        type Change = fn(&mut NodeMetrics);
        let cases: [(&str, Change, &str); 9] = [
            (
                "crash-actor lhr-1 dns",
                |now| now.actor_restarts = [("dns".into(), 1)].into(),
                "restarted a dns actor",
            ),
            (
                "overload lhr-1 90%",
                |now| now.thread_delays = DurationTotal { count: 2, sum_s: 0.3 },
                "waited for a thread 150 ms",
            ),
            ("age lhr-1 10d", |now| now.certificate_expires_s -= 864_000.0, "expired 10 days ago"),
            ("skew lhr-1 +5s", |now| now.clock_s += 5.0, "+5.0 s"),
            ("skew lhr-1 -1h", |now| now.clock_s -= 3_600.0, "-3600.0 s"),
            (
                "disk lhr-1 slow 200ms",
                |now| now.disk = DurationTotal { count: 102, sum_s: 0.9 },
                "took 200 ms",
            ),
            ("dns lhr-1 dead", |now| now.failed_dns = 2, "2 queries"),
            ("dns lhr-1 slow 2s", |now| now.dns = DurationTotal { count: 1, sum_s: 2.1 }, "took 2100 ms"),
            (
                "expire hello.localhost",
                |now| now.failed_handshakes = [(HOST.into(), 3)].into(),
                "3 TLS handshakes for hello.localhost",
            ),
        ];
        for (fault, change, words) in cases {
            assert_eq!(seen(fault, no_change()), None, "{fault}");
            let text = seen(fault, observation(2, change, |_| {})).unwrap_or_default();
            assert!(text.contains(words) && text.contains("lhr-1"), "{fault}: {text}");
        }
        let wrong_way = observation(2, |now| now.clock_s -= 5.0, |_| {});
        assert_eq!(seen("skew lhr-1 +5s", wrong_way), None);

        let unreadable: Change = |now| now.unreadable_gossip = 1;
        assert_eq!(
            seen("poison lhr-1", observation(2, unreadable, |_| {})),
            None,
            "the others have to notice it"
        );
        let text = seen("poison lhr-1", observation(2, unreadable, unreadable)).unwrap();
        assert!(text.starts_with("iad-1 could not read"), "{text}");
    }

    #[test]
    fn hang_is_confirmed_by_requests_that_wait_without_an_answer() {
        let id = MachineId::from_bits(1);
        let at = |at_s, count, in_flight| {
            let change = |now: &mut NodeMetrics| {
                let answers = DurationTotal { count, sum_s: 1.0 };
                now.machines.insert(id, MachineTraffic { answers, in_flight, ..MachineTraffic::default() });
            };
            observation(at_s, change, change)
        };
        let seen = |usual, previous, now| confirm_hang(id, [&at(1, usual, 0), &previous], &now);
        assert!(seen(100, at(2, 100, 1), at(3, 100, 1)).unwrap().ends_with("none of 1 waiting requests"));
        assert_eq!(seen(100, at(2, 100, 9), at(3, 101, 9)), None, "it answers");
        assert_eq!(seen(100, at(2, 100, 0), at(3, 100, 1)), None, "the request is new");
        assert_eq!(seen(1, at(2, 1, 1), at(3, 1, 1)), None, "its answers always take a second");
        assert!(seen(0, at(2, 0, 1), at(3, 0, 5)).is_some());
    }

    #[test]
    fn slow_machine_is_confirmed_by_the_time_of_its_answers() {
        let id = MachineId::from_bits(1);
        let after = |count, sum_s| {
            let change = |now: &mut NodeMetrics| {
                now.machines.get_mut(&id).unwrap().answers = DurationTotal { count, sum_s }
            };
            observation(2, change, change)
        };
        let before = observation(1, |_| {}, |_| {});
        assert_eq!(confirm_slow_machine(id, 0.9, &before, &after(110, 1.1)), None, "as fast as before");
        let text = confirm_slow_machine(id, 0.9, &before, &after(110, 1.9)).unwrap();
        assert!(text.ends_with("within 90 ms on average"), "{text}");
    }

    #[test]
    fn stopped_database_is_confirmed_by_the_wait_of_its_callers_and_not_by_its_distance() {
        let seen = |id: &str, shortest: f64, longest: f64| {
            let sample = |bound, value| {
                format!("skein_app_fault_wait_seconds{{fault=\"f1\",bound=\"{bound}\"}} {value}\n")
            };
            let page = sample("shortest", shortest) + &sample("longest", longest);
            let now = observation(2, |metrics| *metrics = NodeMetrics::read(&page), |_| {});
            confirm_in_private_network(&"slow db 90%".parse().unwrap(), id, &now)
        };
        assert_eq!(seen("f1", 0.08, 0.25).unwrap(), "lhr-1: a call over the private network waited 250 ms");
        assert_eq!(seen("f1", 0.24, 0.25), None);
        assert_eq!(seen("f2", 0.08, 0.25), None);
    }
}
