//! A set: each write creates an item, and no item is removed.

use skein_consistency::{Action, Anomalies, Operation};
use skein_model::Random as _;
use skein_model::random::Seed;

use super::{Guarantees, Kind, Ledger, Mode, Reads, Restriction, Workload, Written};

/// A read asks for one of so many latest items, which are the ones that a replica may lack.
const RECENT_ITEMS: usize = 5;

pub(super) struct Set;

impl Kind for Set {
    fn name(&self) -> &'static str {
        "set"
    }

    fn write_variables(&self) -> &'static [&'static str] {
        &["value"]
    }

    fn mode(&self) -> Mode {
        Mode::Reads(&Self)
    }

    fn usual_guarantees(&self, has: &dyn Fn(&str) -> bool) -> Guarantees {
        Guarantees { no_duplicates: has("list"), ..Guarantees::of_reads() }
    }

    fn restrictions(&self, workload: &Workload) -> Vec<Restriction> {
        vec![
            Restriction {
                is_broken: workload.read.as_ref().is_some_and(|read| !read.uses("id") && !read.uses("value")),
                key: "read",
                problem: "names no item by {id} or {value}; `list` reads all",
            },
            Restriction {
                is_broken: workload.expect.linearizable,
                key: "expect",
                problem: "`linearizable` is for a register; for a set, write max_staleness = \"0s\"",
            },
            Restriction {
                is_broken: workload.expect.no_foreign_values,
                key: "expect",
                problem: "`no_foreign_values` is for a register; a set has no keys",
            },
        ]
    }

    fn overwrites(&self) -> bool {
        false
    }

    fn check(&self, history: &[Operation], _: &Guarantees) -> Anomalies {
        skein_consistency::check_set(history)
    }
}

impl Reads for Set {
    fn read_variables(&self) -> &'static [&'static str] {
        &["value", "id"]
    }

    /// A client reads what it has just written. Otherwise it writes or reads by chance.
    fn next_action(
        &self,
        workload: &Workload,
        ledger: &mut Ledger,
        own_write: Option<Written>,
        rng: &mut Seed,
    ) -> Action {
        let recent = ledger.readable.keys().rev().take(rng.below(RECENT_ITEMS) + 1).min().copied();
        let own_item = own_write.map(|write| write.value).filter(|value| ledger.readable.contains_key(value));
        let read = if workload.list.is_some() && (workload.read.is_none() || rng.below(2) == 0) {
            Some(Action::list(Vec::new()))
        } else {
            own_item.or(recent).map(|value| Action::Find { value, found: false })
        };

        match read {
            Some(read) if own_write.is_some() || rng.below(2) == 0 => read,
            Some(_) | None => ledger.new_write(0),
        }
    }

    fn reads_of(&self, workload: &Workload, write: Written) -> Vec<Action> {
        let find = workload.read.as_ref().map(|_| Action::Find { value: write.value, found: false });
        let list = workload.list.as_ref().map(|_| Action::list(Vec::new()));
        find.into_iter().chain(list).collect()
    }

    fn final_reads(&self, workload: &Workload, ledger: &Ledger) -> Vec<Action> {
        if workload.list.is_some() {
            return vec![Action::list(Vec::new())];
        }
        // A refused write has no id to ask for.
        let needs_id = workload.read.as_ref().is_some_and(|read| read.uses("id"));
        let refused = if needs_id { None } else { Some(&ledger.refused) };
        ledger
            .readable
            .keys()
            .chain(refused.into_iter().flatten())
            .map(|value| Action::Find { value: *value, found: false })
            .collect()
    }

    fn describe_loss(&self, acknowledged: usize) -> String {
        format!("of {acknowledged} are missing at the end")
    }
}
