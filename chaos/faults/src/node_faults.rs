//! Translates faults to the faults inside each node.

use skein_model::NodeName;
use skein_model::node_faults::NodeFaults;

use crate::family::AffectedMachine;
use crate::fault::Fault;

/// Returns the combined faults inside `node`. Each fault comes with the Machines that it affects.
pub(crate) fn node_faults<'a>(
    faults: impl IntoIterator<Item = (&'a Fault, &'a [AffectedMachine])>,
    node: &NodeName,
) -> NodeFaults {
    let mut combined = NodeFaults::default();
    for (fault, targets) in faults {
        fault.family().add_to(&mut combined, node, targets);
    }
    combined
}

#[cfg(test)]
mod tests {
    use skein_model::MachineId;
    use skein_model::node_faults::MachineFaults;

    use super::*;

    #[test]
    fn faults_of_a_node_are_combined_and_do_not_affect_others() {
        let name = |name: &str| name.parse::<NodeName>().unwrap();
        let machine = MachineId::from_bits;
        let target = |id, node| AffectedMachine { machine: machine(id), node: name(node) };
        let targets = [target(1, "iad-1"), target(2, "lhr-1")];
        let faults: Vec<Fault> = [
            "skew iad-1 +5s",
            "skew iad-1 -1s",
            "disk iad-1 slow 1s",
            "disk iad-1 slow 200ms",
            "dns lhr-1 dead",
            "slow hello 50%",
            "fail-checks hello",
            "expire hello.localhost",
            "partition iad lhr",
        ]
        .map(|text| text.parse().unwrap())
        .into();
        let faults = || faults.iter().map(|fault| (fault, &targets[..]));

        let iad = node_faults(faults(), &name("iad-1"));
        assert_eq!((iad.clock_ahead_ms, iad.disk.delay_ms, iad.dns.dead), (4_000, 1_000, false));
        let expected = MachineFaults { stopped: 0.5, checks_fail: true, stays_down: false };
        assert_eq!(iad.machines, [(machine(1), expected)].into());
        let lhr = node_faults(faults(), &name("lhr-1"));
        assert_eq!((lhr.clock_ahead_ms, lhr.dns.dead, lhr.expired_certificates.len()), (0, true, 1));
        assert_eq!(lhr.machines, [(machine(2), expected)].into());
    }
}
