//! The parts of the ids of findings that do not follow from a key of the scenario.

use std::collections::BTreeMap;

use crate::record::Finding;

/// The invariant that a run leaves nothing behind.
pub(super) const CLEANUP: &str = "the effects of the scenario are undone";

/// The key of each invariant, by the sentence with which it is recorded.
const INVARIANTS: [(&str, &str); 10] = [
    ("a request reaches only Machines of its app", "own_app"),
    ("never over hard_limit", "hard_limit"),
    ("a POST is executed at most once", "at_most_once"),
    ("an acknowledged write is never lost", "no_lost_writes"),
    ("no write is lost or executed twice", "writes_listed"),
    ("each error of the proxy has a code and an explanation", "errors_explained"),
    ("nothing leaks", "no_leaks"),
    ("no other node is considered dead", "lost_nodes"),
    ("a copy of a node is refused", "clone_refused"),
    (CLEANUP, "cleanup"),
];

/// The id of an invariant. One that this version does not know, as in a stored record, is named by its sentence.
pub(super) fn of_invariant(sentence: &str) -> String {
    let known = INVARIANTS.iter().find(|(known, _)| *known == sentence);
    format!("invariant.{}", known.map_or(sentence, |(_, key)| key))
}

/// Appends `#2`, `#3` and so on to ids that occur again, as those of a repeated step do.
pub(super) fn number_repetitions(findings: &mut [Finding]) {
    let mut counts: BTreeMap<String, u32> = BTreeMap::new();
    for finding in findings {
        let count = counts.entry(finding.id.clone()).or_default();
        *count += 1;
        if *count > 1 {
            finding.id = format!("{}#{count}", finding.id);
        }
    }
}

#[cfg(test)]
mod tests {
    use skein_model::MachineId;
    use skein_model::invariants::{self, Resources};

    use super::*;

    #[test]
    fn invariants_of_the_cluster_have_keys() {
        let none = Resources::default();
        let broken = [
            invariants::delivered_to_its_app("r", "shop", "m", "blog"),
            invariants::within_hard_limit(MachineId::from_bits(1), 2, Some(1)),
            invariants::executed_at_most_once("r", false, 2),
            invariants::acknowledged_write_is_kept("w", false),
            invariants::error_is_explained("r", None, None),
            invariants::nothing_leaks("iad-1", none, Resources { processes: 1, ..none }, none),
        ];

        for verdict in broken {
            let id = of_invariant(verdict.unwrap_err().invariant);
            assert!(!id.contains(' '), "{id}");
        }
    }
}
