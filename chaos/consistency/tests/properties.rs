//! Histories of a correct store pass, each planted anomaly is found, and a general search agrees with the zones.

use std::collections::BTreeMap;

use proptest::prelude::*;
use skein_consistency::{Action, Anomalies, Operation, Outcome, Value, check_register, check_set};

/// What one operation is made from.
#[derive(Debug, Clone, Copy)]
struct Draw {
    client: u32,
    /// The time from its start to its effect, and from there to its end.
    times: [i64; 2],
    is_write: bool,
    outcome: Outcome,
    /// Selects a key, an item, and what becomes of an unknown write.
    choice: u32,
}

fn draws(most: usize) -> impl Strategy<Value = Vec<Draw>> {
    let outcome =
        prop_oneof![6 => Just(Outcome::Done), 1 => Just(Outcome::NotDone), 1 => Just(Outcome::Unknown)];
    let draw = (0..4_u32, [0..8_i64, 0..8_i64], any::<bool>(), outcome, 0..1_000_u32);
    let draw = draw.prop_map(|(client, times, is_write, outcome, choice)| Draw {
        client,
        times,
        is_write,
        outcome,
        choice,
    });
    prop::collection::vec(draw, 0..most)
}

fn done(client: u32, start_us: i64, action: Action) -> Operation {
    Operation {
        client,
        start_us,
        end_us: start_us + 1,
        outcome: Outcome::Done,
        action,
        repeated: false,
        is_final: false,
    }
}

/// The history of a correct store: of `keys` registers, or without any of a set. Some unknown writes take effect late, and
/// the proxy repeats some.
fn correct(draws: &[Draw], keys: u32) -> Vec<Operation> {
    let mut history = Vec::new();
    let mut effects = Vec::new();
    let mut clocks = [0; 4];
    for (index, Draw { client, times: [before, after], is_write, outcome, choice }) in
        draws.iter().copied().enumerate()
    {
        let start_us = clocks[client as usize] + 1;
        let end_us = start_us + before + after;
        clocks[client as usize] = end_us;
        let key = choice % keys.max(1);
        let action = match (is_write, keys, choice % 2) {
            (true, _, _) => Action::Write { key, value: index as Value },
            (false, 0, 0) => Action::list(Vec::new()),
            (false, 0, _) => Action::Find { value: choice % (index as Value + 1), found: false },
            (false, _, _) => Action::Read { key, value: None },
        };
        let repeated = is_write && outcome != Outcome::NotDone && choice % 7 == 0;
        if outcome == Outcome::Done {
            effects.push((start_us + before, index));
        }
        if repeated || (is_write && outcome == Outcome::Unknown && choice < 500) {
            effects.push((start_us + i64::from(choice % 50), index));
        }
        history.push(Operation { end_us, outcome, repeated, ..done(client, start_us, action) });
    }
    effects.sort_unstable();
    let mut stored: BTreeMap<u32, Vec<Value>> = BTreeMap::from([(0, Vec::new())]);
    for (_, index) in effects {
        match &mut history[index].action {
            Action::Write { key, value } => stored.entry(*key).or_default().push(*value),
            Action::Read { key, value } => *value = stored.get(key).and_then(|values| values.last().copied()),
            Action::Find { value, found } => *found = stored[&0].contains(value),
            list @ Action::List { .. } => *list = Action::list(stored[&0].clone()),
        }
    }
    history
}

/// Appends operations of new clients, one after the other. The last one is final.
fn followed_by(history: &[Operation], actions: &[(u32, Action)]) -> Vec<Operation> {
    let end_us = history.iter().map(|operation| operation.end_us).max().unwrap_or(0);
    let more = actions.iter().zip(1..).map(|((client, action), number)| Operation {
        is_final: number == actions.len() as i64,
        ..done(10 + client, end_us + 100 * number, action.clone())
    });
    history.iter().cloned().chain(more).collect()
}

#[derive(Clone)]
struct Oracle;

impl porcupine_rs::Model for Oracle {
    type State = Option<Value>;
    type Op = Action;
    type Metadata = ();

    fn init() -> Self::State {
        None
    }

    fn step(state: &Self::State, action: &Action) -> (bool, Self::State) {
        if let Action::Write { value, .. } = action {
            (true, Some(*value))
        } else {
            (*action == Action::Read { key: 0, value: *state }, *state)
        }
    }
}

fn oracle_accepts<'h>(history: impl Iterator<Item = &'h Operation>) -> bool {
    let operations = history.filter_map(|operation| {
        let return_time = match operation.outcome {
            Outcome::Done => operation.end_us * 2 + 1,
            Outcome::Unknown if operation.action.is_write() => i64::MAX,
            Outcome::Unknown | Outcome::NotDone => return None,
        };
        let call_time = operation.start_us * 2;
        Some(porcupine_rs::Operation::<Oracle> {
            client_id: None,
            call_time,
            return_time,
            op: operation.action.clone(),
            metadata: None,
        })
    });
    porcupine_rs::check_operations(&operations.collect::<Vec<_>>())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    #[test]
    fn history_of_a_correct_store_has_no_anomaly(draws in draws(60)) {
        prop_assert_eq!(check_set(&correct(&draws, 0)), Anomalies::default());
        prop_assert_eq!(check_register(&correct(&draws, 2)), Anomalies::default());
    }

    #[test]
    fn zones_decide_as_a_general_search_does(draws in draws(20), swaps in prop::collection::vec([0..20_usize, 0..20], 0..4)) {
        let mut history = correct(&draws, 1);
        history.iter_mut().for_each(|operation| operation.repeated = false);
        let (writes, reads): (Vec<usize>, Vec<usize>) = (0..history.len()).partition(|index| draws[*index].is_write);
        for [read, write] in swaps.into_iter().take(reads.len()) {
            let value = writes.get(write % (writes.len() + 1)).map(|write| *write as Value);
            history[reads[read % reads.len()]].action = Action::Read { key: 0, value };
        }
        let anomalies = check_register(&history);
        if oracle_accepts(history.iter()) {
            prop_assert_eq!(anomalies, Anomalies::default());
        } else {
            let proof = anomalies.not_linearizable.proof;
            prop_assert!((1..=4).contains(&proof.len()));
            let is_read_in_proof = |write: usize| proof.iter().any(|read| history[*read].action == Action::Read { key: 0, value: Some(write as Value) });
            let named = (0..history.len()).filter(|index| proof.contains(index) || is_read_in_proof(*index));
            prop_assert!(!oracle_accepts(named.map(|index| &history[index])), "the proof alone is a violation");
        }
    }

    #[test]
    fn item_that_is_taken_out_of_the_final_list_or_doubled_is_found(draws in draws(40), chosen in 0..40_u32) {
        let history = correct(&draws, 0);
        let write = history.get(chosen as usize).filter(|operation| operation.action.is_write());
        let proof = vec![chosen as usize, history.len()];
        let judged = |values: Vec<Value>| check_set(&followed_by(&history, &[(0, Action::list(values))]));

        let lost = judged((0..40).filter(|value| *value != chosen).collect()).lost;
        let is_acknowledged = write.is_some_and(|write| write.outcome == Outcome::Done);
        prop_assert_eq!(lost.first().map(|missed| missed.proof()), is_acknowledged.then(|| proof.clone()));
        let doubled = judged((0..40).chain([chosen]).collect()).duplicates;
        prop_assert_eq!(doubled.proof == proof, write.is_some_and(|write| !write.repeated));

        let acknowledged = history.iter().filter(|write| write.action.is_write() && write.outcome == Outcome::Done);
        let oldest = judged(Vec::new()).stale.first().map(|missed| history[missed.write].end_us);
        prop_assert_eq!(oldest, acknowledged.map(|write| write.end_us).min());
    }

    #[test]
    fn stale_read_breaks_a_session_only_for_the_client_that_knew_better(draws in draws(30), is_set: bool, client in 0..3_u32) {
        let write = |value| Action::Write { key: 0, value };
        let read = |is_new: bool| match is_set {
            true => Action::Find { value: 101, found: is_new },
            false => Action::Read { key: 0, value: Some(100 + u32::from(is_new)) },
        };
        let planted = [(0, write(100)), (0, write(101)), (1, read(true)), (client, read(false))];
        let history = followed_by(&correct(&draws, u32::from(!is_set)), &planted);
        let anomalies = if is_set { check_set(&history) } else { check_register(&history) };
        prop_assert_eq!(Vec::from_iter(anomalies.stale.iter().map(|missed| missed.staleness_us)), [199]);
        prop_assert_eq!(anomalies.lost.len(), 1);
        prop_assert_eq!(anomalies.missed_own_writes.count, u64::from(client == 0));
        prop_assert_eq!(anomalies.steps_back.count, u64::from(client == 1));
        prop_assert_eq!(anomalies.not_linearizable.proof.len(), if is_set { 0 } else { 3 });
    }
}

#[test]
fn last_of_a_million_operations_is_found_to_be_stale() {
    let history = |read: fn(Value) -> Action| {
        let pairs = (0..500_000)
            .flat_map(|value| [(value % 7, Action::Write { key: 0, value }), (value % 5, read(value))]);
        followed_by(&[], &Vec::from_iter(pairs.chain([(0, read(499_998))])))
    };
    let register = check_register(&history(|value| Action::Read { key: 0, value: Some(value) }));
    assert_eq!(register.not_linearizable.proof, [999_996, 999_998, 1_000_000]);
    let set = check_set(&history(|value| Action::List {
        ranges: vec![[0, value]],
        twice: Vec::new(),
        partial: false,
    }));
    assert_eq!(Vec::from_iter(set.stale.iter().map(|missed| missed.proof())), [[999_998, 1_000_000]]);
}

/// One operation after the other, by different clients. All reads are final.
fn in_turn(operations: &[(Outcome, Action)]) -> Vec<Operation> {
    let numbered = operations.iter().cloned().zip(0..);
    let operations = numbered.map(|((outcome, action), client)| Operation {
        outcome,
        is_final: !action.is_write(),
        ..done(client, i64::from(client) * 10, action)
    });
    operations.collect()
}

fn write(outcome: Outcome, value: Value) -> (Outcome, Action) {
    (outcome, Action::Write { key: 0, value })
}

fn read(key: u32, value: Value) -> (Outcome, Action) {
    (Outcome::Done, Action::Read { key, value: Some(value) })
}

fn list(values: &[Value]) -> (Outcome, Action) {
    (Outcome::Done, Action::list(values.to_vec()))
}

#[test]
fn refused_write_that_is_read_counts_once_unless_it_was_repeated() {
    let mut set =
        in_turn(&[write(Outcome::NotDone, 1), write(Outcome::Unknown, 2), list(&[1, 2]), list(&[1, 2])]);
    let mut register =
        in_turn(&[write(Outcome::NotDone, 1), write(Outcome::Unknown, 2), read(0, 1), read(0, 1)]);
    for found in [check_set(&set), check_register(&register)] {
        assert_eq!((found.visible_refusals.count, found.visible_refusals.proof), (1, vec![0, 2]));
    }

    set[0].repeated = true;
    register[0].repeated = true;
    assert_eq!(check_set(&set).visible_refusals.count + check_register(&register).visible_refusals.count, 0);
}

#[test]
fn value_of_another_key_is_found() {
    let found = check_register(&in_turn(&[write(Outcome::Done, 1), read(0, 1), read(1, 1)]));
    assert_eq!((found.foreign_values.count, found.foreign_values.proof), (1, vec![0, 2]));
}

#[test]
fn replicas_that_differ_are_told_from_a_write_that_takes_effect_late() {
    let unknown = |value| write(Outcome::Unknown, value);
    let set = |reads: [&[Value]; 3]| {
        check_set(&in_turn(&[unknown(1), list(reads[0]), list(reads[1]), list(reads[2])])).diverged.proof
    };
    let register = |values: [Value; 3]| {
        let [first, second, third] = values.map(|value| read(0, value));
        check_register(&in_turn(&[unknown(1), unknown(2), first, second, third])).diverged.proof
    };

    assert_eq!(set([&[], &[1], &[]]), [0, 2, 3]);
    assert_eq!(register([1, 2, 1]), [2, 3, 4]);
    assert!(set([&[], &[1], &[1]]).is_empty() && register([1, 2, 2]).is_empty());
}

#[test]
fn partial_list_proves_no_absence() {
    let partial = Action::List { ranges: vec![[2, 2]], twice: Vec::new(), partial: true };
    let history =
        in_turn(&[write(Outcome::Done, 1), write(Outcome::Done, 2), list(&[1, 2]), (Outcome::Done, partial)]);
    assert_eq!(check_set(&history), Anomalies::default());
}
