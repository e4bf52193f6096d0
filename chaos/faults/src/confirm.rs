//! Finds out from the reports of nodes and links whether a fault had an effect. An injection without an error
//! is no proof of that.

use skein_testbed::NodeSpec;

use crate::evidence::Evidence;
use crate::fault::Fault;
use crate::observation::Observation;

/// Returns what shows that the fault has an effect, or `None` if nothing does. `before` is from before the injection,
/// and `previous` is the last observation before `now`.
pub fn confirm(
    fault: &Fault,
    nodes: &[NodeSpec],
    [before, previous]: [&Observation; 2],
    now: &Observation,
) -> Option<String> {
    let evidence = Evidence { nodes, before, previous, now };
    let parts = fault.for_each_node();
    if parts.len() > 1 {
        let seen: Option<Vec<String>> = parts.iter().map(|part| part.family().confirm(evidence)).collect();
        return seen.map(|seen| seen.join("; "));
    }
    fault.family().confirm(evidence)
}

/// Returns what the packets and connections of the private network show of the fault with this id.
pub fn confirm_in_private_network(fault: &Fault, id: &str, now: &Observation) -> Option<String> {
    fault.family().confirm_in_private_network(id, now)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::evidence::fixtures::observation;
    use crate::node_metrics::{DurationTotal, NodeMetrics};

    const HOST: &str = "hello.localhost";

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
