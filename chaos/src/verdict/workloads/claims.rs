//! The findings about a workload of claims.

use std::collections::BTreeSet;

use skein_consistency::Violations;

use super::{Judge, answer};
use crate::record::{Answer, Finding, WorkloadRecord, operations};
use crate::workloads::claim;

impl Judge<'_> {
    pub(super) fn findings_of_claims(&self) -> Vec<Finding> {
        let mut findings = vec![self.check_keys_won(), self.check_final_claims()];
        findings.extend(self.check_recovery());
        findings.push(self.check_winners());
        findings
    }

    /// An app that grants nothing has no double winners either.
    fn check_keys_won(&self) -> Finding {
        let history = &self.workload.history;
        let claims = self.select(|record| record.phase.is_none());
        let won = claims.iter().filter(|claim| history[**claim].is_done()).count();
        let failed = claims.iter().filter(|claim| history[**claim].has_failed()).count();

        let (answer, proof) = match claims.first() {
            None => (Answer::Undecided, None),
            Some(first) if won == 0 => (Answer::No, Some(*first)),
            Some(_) => (Answer::Yes, None),
        };
        let observed = format!("{won} claims won, {} rejected, {failed} failed", claims.len() - won - failed);
        self.finding("keys_won", "clients win keys during the run", answer, observed, proof.as_slice())
    }

    fn check_final_claims(&self) -> Finding {
        let finding = |answer, observed, proof: &[usize]| {
            self.finding(
                "final_claims",
                "each region decides on claims after healing",
                answer,
                observed,
                proof,
            )
        };
        let all = self.select(|record| record.operation.is_final).len();
        let failed = self.select(|record| record.operation.is_final && record.has_failed());
        if all == 0 {
            return finding(
                Answer::Undecided,
                "no client is left that could claim a key again".to_owned(),
                &[],
            );
        }

        let mut observed = format!("{} full keys were claimed again", all - failed.len());
        let silent: BTreeSet<&str> =
            failed.iter().map(|claim| self.workload.history[*claim].from.as_str()).collect();
        if !silent.is_empty() {
            observed += &format!("; the claims in {} kept failing", Vec::from_iter(silent).join(", "));
        }
        finding(answer(failed.is_empty()), observed, &failed[..failed.len().min(1)])
    }

    fn check_winners(&self) -> Finding {
        let WorkloadRecord { expect, history, analysis, .. } = self.workload;
        let Violations { count, proof } = &analysis.overclaimed;
        let limit = match claim::allowed_winners(expect) {
            1 => "once".to_owned(),
            2 => "twice".to_owned(),
            times => format!("{times} times"),
        };
        let keys = claim::wins(&operations(history)).len();

        let rule = format!("no key is won more than {limit}");
        let observed = format!("{count} of {keys} keys were won more than {limit}");
        self.finding("winners", &rule, answer(*count == 0), observed, proof)
    }
}
