//! Claims: all clients ask for one key at the same time, and only some of them may get it.
//!
//! The check counts the claims that the app has acknowledged, and reads no database.
//! An app that grants a key to too many clients fails the check, whatever the app has stored.

use std::collections::BTreeMap;
use std::time::Duration;

use skein_consistency::{Action, Anomalies, Operation, Outcome, Violations};

use super::{Guarantees, Kind, Mode, Restriction, Workload};

const WINNERS: u32 = 1;
/// The least time that a run is assumed to go on while its end is unknown.
const UNKNOWN_REST: Duration = Duration::from_secs(10);

pub(super) struct Claim;

impl Kind for Claim {
    fn name(&self) -> &'static str {
        "claim"
    }

    fn write_variables(&self) -> &'static [&'static str] {
        &["key", "value"]
    }

    fn mode(&self) -> Mode {
        Mode::Volleys
    }

    fn usual_guarantees(&self, has: &dyn Fn(&str) -> bool) -> Guarantees {
        Guarantees { winners: Some(WINNERS), writes_again: !has("keys"), ..Guarantees::default() }
    }

    fn restrictions(&self, workload: &Workload) -> Vec<Restriction> {
        const NO_READS: &str = "is not for a claim, which is judged by the responses to `write`";
        let Workload { write, create, keys, expect, .. } = workload;
        let mut saved = create.iter().flat_map(|create| create.save.keys());
        let names_key = write.uses("key") || saved.any(|name| write.uses(name));
        let without_reads = Guarantees {
            winners: expect.winners,
            writes_again: expect.writes_again,
            answered_within: expect.answered_within,
            ..Guarantees::default()
        };

        let rules = [
            (workload.read.is_some(), "read", NO_READS),
            (workload.list.is_some(), "list", NO_READS),
            (workload.pattern.is_some(), "pattern", NO_READS),
            (
                !names_key,
                "write",
                "names nothing to claim: it needs {key}, or a variable that `create` saves",
            ),
            (
                create.is_some() && !keys.is_empty(),
                "create",
                "makes new keys, and `keys` names existing ones; keep one of them",
            ),
            (keys.len() == 1, "keys", "needs two or more, because the calibration uses up the first"),
            (
                *expect != without_reads,
                "expect",
                "has a rule about reads, and a claim has none; it takes `winners`, `writes_again` and `answered_within`",
            ),
            (
                expect.writes_again && !keys.is_empty(),
                "expect",
                "`writes_again` needs new keys, so it is not possible with `keys`",
            ),
            (
                workload.from.len() * workload.clients as usize <= allowed_winners(expect),
                "clients",
                "are too few: all regions together need more clients than `winners`",
            ),
        ];
        rules.map(|(is_broken, key, problem)| Restriction { is_broken, key, problem }).into()
    }

    fn overwrites(&self) -> bool {
        false
    }

    fn check(&self, history: &[Operation], expect: &Guarantees) -> Anomalies {
        let allowed = allowed_winners(expect);
        let mut excessive = wins(history).into_values().filter(|wins| wins.len() > allowed).peekable();
        let proof = excessive.peek().map(|wins| wins[..=allowed].to_vec()).unwrap_or_default();
        Anomalies {
            overclaimed: Violations { count: excessive.count() as u64, proof },
            ..Anomalies::default()
        }
    }
}

pub(crate) fn allowed_winners(expect: &Guarantees) -> usize {
    expect.winners.unwrap_or(WINNERS) as usize
}

/// The indexes of the acknowledged claims of each key that has any.
pub(crate) fn wins(history: &[Operation]) -> BTreeMap<u32, Vec<usize>> {
    let mut wins: BTreeMap<u32, Vec<usize>> = BTreeMap::new();
    for (index, operation) in history.iter().enumerate() {
        if let (Action::Write { key, .. }, Outcome::Done) = (&operation.action, operation.outcome) {
            wins.entry(*key).or_default().push(index);
        }
    }
    wins
}

/// Shares the keys that have all their winners out among `clients`, and returns the keys of each client.
///
/// No client gets a key that it has won, because an app may confirm a claim to its owner again.
pub(crate) fn final_claims(
    history: &[Operation],
    expect: &Guarantees,
    clients: &[u32],
) -> BTreeMap<u32, Vec<u32>> {
    let mut shares: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
    let full = wins(history).into_iter().filter(|(_, wins)| wins.len() >= allowed_winners(expect));
    for (turn, (key, wins)) in full.enumerate() {
        let has_won = |client: u32| wins.iter().any(|win| history[*win].client == client);
        let losers: Vec<u32> = clients.iter().copied().filter(|client| !has_won(*client)).collect();
        if !losers.is_empty() {
            shares.entry(losers[turn % losers.len()]).or_default().push(key);
        }
    }
    shares
}

/// The time until the next volley at which the remaining keys of a list last until the `end` of the run.
pub(crate) fn spacing(keys_left: usize, now: Duration, end: Option<Duration>) -> Duration {
    let rest = end.map_or(now.max(UNKNOWN_REST), |end| end.saturating_sub(now));
    rest / (keys_left as u32 + 1)
}

#[cfg(test)]
mod tests {
    use Outcome::{Done, NotDone, Unknown};

    use super::*;

    /// Each claim has a client, a key and an outcome.
    fn history(claims: &[(u32, u32, Outcome)]) -> Vec<Operation> {
        let operation = |(&(client, key, outcome), value): (&(u32, u32, Outcome), u32)| Operation {
            client,
            start_us: 0,
            end_us: 1,
            outcome,
            action: Action::Write { key, value },
            repeated: false,
            is_final: false,
        };
        claims.iter().zip(1..).map(operation).collect()
    }

    fn expecting(winners: u32) -> Guarantees {
        Guarantees { winners: Some(winners), ..Guarantees::default() }
    }

    fn parse(keys: &str) -> Result<Workload, String> {
        let scenario = crate::scenario::parse(&format!("title = 'A test'\n[[workload]]\n{keys}"));
        scenario.map(|mut scenario| scenario.workloads.remove(0)).map_err(|errors| errors[0].to_string())
    }

    #[test]
    fn only_acknowledged_claims_of_the_same_key_count() {
        let history = history(&[(1, 0, Done), (2, 0, Unknown), (3, 0, NotDone), (2, 1, Done)]);
        assert_eq!(Claim.check(&history, &expecting(1)), Anomalies::default());
    }

    #[test]
    fn key_with_too_many_winners_counts_once_and_is_proved_by_one_too_many() {
        let history =
            history(&[(1, 0, Done), (1, 1, Done), (2, 0, Done), (2, 1, Done), (3, 1, Done), (4, 1, Done)]);
        let found = |winners| Claim.check(&history, &expecting(winners)).overclaimed;

        assert_eq!(found(1), Violations { count: 2, proof: vec![0, 2] });
        assert_eq!(found(2), Violations { count: 1, proof: vec![1, 3, 4] });
        assert_eq!(found(4), Violations::default());
    }

    #[test]
    fn only_full_keys_are_claimed_again_and_not_by_their_winners() {
        let history = history(&[(1, 0, Done), (2, 0, Done), (1, 1, Done), (2, 2, Done), (3, 2, Done)]);

        assert_eq!(final_claims(&history, &expecting(2), &[1, 2, 3]), [(3, vec![0]), (1, vec![2])].into());
        assert_eq!(final_claims(&history, &expecting(2), &[2]), BTreeMap::new());
    }

    #[test]
    fn listed_keys_are_spread_over_the_whole_run() {
        let mut now = Duration::ZERO;
        let mut seconds = Vec::new();
        for keys_left in (1..=3).rev() {
            now += spacing(keys_left, now, Some(Duration::from_secs(60)));
            seconds.push(now.as_secs());
        }
        assert_eq!(seconds, [15, 30, 45]);
    }

    #[test]
    fn claim_has_one_winner_and_new_keys_by_default() {
        let workload = parse("kind = 'claim'\nwrite = 'POST /users {key}'").unwrap();

        assert_eq!(workload.expect, Guarantees { writes_again: true, ..expecting(1) });
        assert!(workload.keys.is_empty());
    }

    #[test]
    fn claim_that_can_not_be_judged_is_refused() {
        let claim = "kind = 'claim'\nwrite = 'POST /{key}'\n";
        let set = "kind = 'set'\nwrite = 'POST / {value}'\nlist = 'GET /'\n";
        for (keys, words) in [
            ("kind = 'claim'\nwrite = 'POST / {value}'".to_owned(), "write: names nothing to claim"),
            (format!("{claim}read = 'GET /{{key}}'"), "read: is not for a claim"),
            (format!("{claim}list = 'GET /'"), "list: is not for a claim"),
            (format!("{claim}keys = 1"), "keys: needs two or more"),
            (format!("{claim}keys = 5\ncreate = 'PUT /{{key}}'"), "keep one of them"),
            (format!("{claim}create = 'PUT /{{value}}'"), "create: has the unknown variable {value}"),
            (format!("{claim}keys = 5\nexpect.writes_again = true"), "needs new keys"),
            (format!("{claim}expect.no_lost_writes = true"), "has a rule about reads"),
            (format!("{claim}expect.max_staleness = '1s'"), "has a rule about reads"),
            (format!("{claim}expect.winners = 6"), "clients: are too few"),
            (format!("{claim}expect.winners = 0"), "winners"),
            (format!("{set}expect.winners = 1"), "`winners` is for a claim"),
            (format!("{set}create = 'PUT /'"), "create: is for a claim"),
        ] {
            let message = parse(&keys).unwrap_err();
            assert!(message.contains(words), "{words}: {message}");
        }
    }
}
