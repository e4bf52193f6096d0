//! The observations that a fault is confirmed by, and the signs in them that several families look for.

use skein_testbed::NodeSpec;

use crate::observation::Observation;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Evidence<'a> {
    pub(crate) nodes: &'a [NodeSpec],
    /// From before the injection.
    pub(crate) before: &'a Observation,
    /// The last observation before `now`.
    pub(crate) previous: &'a Observation,
    pub(crate) now: &'a Observation,
}

/// Other nodes get no answer from `node` any more. If none can tell, its own API does not answer.
pub(crate) fn silence(node: &str, before: &Observation, now: &Observation) -> Option<String> {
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

/// The fault with this id has affected a `what` (a packet or a connection), or has made a call wait. `share` is the
/// share of the time for which it stops the called Machine.
pub(crate) fn in_private_network(id: &str, now: &Observation, what: &str, share: f64) -> Option<String> {
    /// Longer than any simulated round trip. It stands for the usual wait until a call has been answered.
    const LONGEST_USUAL_WAIT_S: f64 = 0.3;
    /// A quarter of the longest time for which a slow Machine is stopped.
    const LEAST_ADDED_WAIT_S: f64 = 0.05;

    now.nodes.iter().find_map(|(node, report)| {
        let effects = report.as_ref()?.metrics.app_faults.get(id)?;
        if let Some((result, count)) = effects.counts.first_key_value() {
            return Some(format!("{node}: {count} {what}{} {result}", if *count == 1 { "" } else { "s" }));
        }
        let added_s = effects.longest_wait_s - effects.shortest_wait_s.unwrap_or(LONGEST_USUAL_WAIT_S);
        (added_s >= LEAST_ADDED_WAIT_S * share).then(|| {
            format!("{node}: a call over the private network waited {:.0} ms", effects.longest_wait_s * 1e3)
        })
    })
}

#[cfg(test)]
pub(crate) mod fixtures {
    use std::time::Duration;

    use skein_model::MachineId;

    use crate::node_metrics::{DurationTotal, MachineTraffic, NodeMetrics};
    use crate::observation::{NodeReport, Observation};

    /// What two nodes report after `at_s` seconds. `change` is applied to the metrics of lhr-1, and `others` to those
    /// of iad-1.
    pub(crate) fn observation(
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
}
