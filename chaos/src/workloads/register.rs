//! Registers: each write replaces the value of a key.

use skein_consistency::{Action, Anomalies, Operation};
use skein_model::Random as _;
use skein_model::random::Seed;

use super::{Guarantees, Kind, Ledger, Mode, Reads, Restriction, Workload, Written};

pub(super) struct Register;

impl Kind for Register {
    fn name(&self) -> &'static str {
        "register"
    }

    fn write_variables(&self) -> &'static [&'static str] {
        &["key", "value"]
    }

    fn mode(&self) -> Mode {
        Mode::Reads(&Self)
    }

    fn usual_guarantees(&self, _: &dyn Fn(&str) -> bool) -> Guarantees {
        Guarantees { no_foreign_values: true, ..Guarantees::of_reads() }
    }

    fn restrictions(&self, workload: &Workload) -> Vec<Restriction> {
        vec![
            Restriction {
                is_broken: workload.list.is_some(),
                key: "list",
                problem: "is for a set; a register has `read`",
            },
            Restriction {
                is_broken: workload
                    .read
                    .as_ref()
                    .is_some_and(|read| read.uses("key") != workload.write.uses("key")),
                key: "read",
                problem: "needs {key} if `write` has it, and only then",
            },
        ]
    }

    fn overwrites(&self) -> bool {
        true
    }

    fn check(&self, history: &[Operation], _: &Guarantees) -> Anomalies {
        skein_consistency::check_register(history)
    }
}

impl Reads for Register {
    fn read_variables(&self) -> &'static [&'static str] {
        &["key"]
    }

    /// A client reads the key that it has just written. Otherwise it writes or reads by chance.
    fn next_action(
        &self,
        workload: &Workload,
        ledger: &mut Ledger,
        own_write: Option<Written>,
        rng: &mut Seed,
    ) -> Action {
        let key = own_write.map_or_else(|| rng.below(workload.keys.len()) as u32, |write| write.key);
        if own_write.is_some() || rng.below(2) == 0 {
            Action::Read { key, value: None }
        } else {
            ledger.new_write(key)
        }
    }

    fn reads_of(&self, _: &Workload, write: Written) -> Vec<Action> {
        vec![Action::Read { key: write.key, value: None }]
    }

    fn final_reads(&self, workload: &Workload, _: &Ledger) -> Vec<Action> {
        (0..workload.keys.len() as u32).map(|key| Action::Read { key, value: None }).collect()
    }

    fn describe_loss(&self, _: usize) -> String {
        "keys have lost their last value".to_owned()
    }
}
