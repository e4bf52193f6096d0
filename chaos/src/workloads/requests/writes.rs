//! Compares the writes that clients were told had succeeded with those that the app executed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skein_model::invariants::{Verdict, acknowledged_write_is_kept, executed_at_most_once};
use skein_model::{MachineId, RequestId};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::Sender;
use crate::client::{Endpoint, Problem};
use crate::record::Writes;
use crate::scenario::Load;

/// The path at which an app lists the ids of the writes that it executed.
const PATH: &str = "/writes";
/// How long a Machine is asked again after all faults are healed.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(15);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause between two questions to a Machine.
const PAUSE: Duration = Duration::from_millis(250);

/// The ids of the executed writes, by Machine.
pub(crate) type Executed = BTreeMap<MachineId, Vec<String>>;

/// Asks each Machine for the writes that it executed, for up to `timeout`.
///
/// # Errors
/// Which Machine does not list them, and why.
pub(crate) async fn fetch_executed(
    load: &Load,
    endpoint: &Endpoint,
    machines: &[MachineId],
    timeout: Duration,
) -> Result<Executed, String> {
    let deadline = Instant::now() + timeout;
    let mut questions = JoinSet::new();
    for machine in machines.iter().copied() {
        let headers = BTreeMap::from([("fly-force-instance-id".to_owned(), machine.to_string())]);
        let load = Load {
            method: "GET".into(),
            path: PATH.into(),
            headers,
            body: String::new(),
            statuses: Vec::new(),
            timeout: ANSWER_TIMEOUT,
            ..load.clone()
        };
        let client = Sender::new(&load, load.from[0], endpoint.clone()).map_err(|error| error.to_string())?;
        questions.spawn(async move {
            let answer = fetch_ids(&client, deadline).await;
            answer.map(|ids| (machine, ids)).map_err(|problem| {
                format!("Machine {machine} of {} does not answer GET {PATH}: {}", load.app, problem.text)
            })
        });
    }
    questions.join_all().await.into_iter().collect()
}

/// Asks a Machine until it lists its writes, or until the deadline.
async fn fetch_ids(client: &Sender, deadline: Instant) -> Result<Vec<String>, Problem> {
    loop {
        match client.json().await {
            Err(_) if Instant::now() < deadline => tokio::time::sleep(PAUSE).await,
            answer => return answer,
        }
    }
}

/// Reduces the lists of a user's app to what each of its stores has executed during the run, which began at `began_ms`.
///
/// Machines that share a database, or have replicas of one, list the same writes. Two lists are taken for one store if
/// most of the shorter one is in the other. A write then counts as often as one Machine lists it.
pub(crate) fn by_store(executed: Executed, acknowledged: &BTreeSet<String>, began_ms: u64) -> Executed {
    let is_of_run = |id: &String| {
        acknowledged.contains(id)
            || id.parse::<RequestId>().is_ok_and(|id| id.ulid.timestamp_ms() >= began_ms)
    };
    let mut stores: BTreeMap<MachineId, BTreeMap<String, usize>> = BTreeMap::new();
    for (machine, ids) in executed {
        let mut listed: BTreeMap<String, usize> = BTreeMap::new();
        ids.into_iter().filter(is_of_run).for_each(|id| *listed.entry(id).or_default() += 1);
        let is_same = |store: &BTreeMap<String, usize>| {
            listed.keys().filter(|id| store.contains_key(*id)).count() * 2 > listed.len().min(store.len())
        };
        let same: Vec<_> = stores.extract_if(.., |_, store| is_same(store)).collect();
        for (id, times) in same.into_iter().flat_map(|(_, store)| store) {
            let most = listed.entry(id).or_default();
            *most = times.max(*most);
        }
        stores.insert(machine, listed);
    }
    let list =
        |store: BTreeMap<String, usize>| store.into_iter().flat_map(|(id, times)| vec![id; times]).collect();
    stores.into_iter().map(|(machine, store)| (machine, list(store))).collect()
}

/// Sums up the writes, and returns a verdict on each with the id of its request. `acknowledged` has the ids of the
/// writes that the app has confirmed.
pub(crate) fn compare(
    acknowledged: &BTreeSet<String>,
    executed: &Executed,
) -> (Writes, Vec<(String, Verdict)>) {
    let mut times: BTreeMap<&str, u32> = BTreeMap::new();
    for id in executed.values().flatten() {
        *times.entry(id).or_default() += 1;
    }
    let repeated: Vec<String> =
        times.iter().filter(|(_, times)| **times > 1).map(|(id, _)| (*id).to_owned()).collect();
    let repetitions =
        times.iter().map(|(id, times)| ((*id).to_owned(), executed_at_most_once(id, false, *times)));
    let losses = acknowledged.iter().map(|id| {
        let is_there = times.contains_key(id.as_str());
        (id.clone(), acknowledged_write_is_kept(format_args!("the write of request {id}"), is_there))
    });
    let verdicts = repetitions.chain(losses).collect();
    let writes = Writes { acknowledged: acknowledged.len() as u64, executed: times.len() as u64, repeated };
    (writes, verdicts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn machine_that_does_not_list_its_writes_is_named_with_the_reason() {
        let listener = tokio::net::TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let endpoint = Endpoint {
            address: listener.local_addr().unwrap(),
            host: "hello.localhost".into(),
            tls: None,
            is_sample: true,
            keeps_writes: true,
        };
        let mut server = JoinSet::new();
        server.spawn(async move { axum::serve(listener, axum::Router::new()).await.unwrap() });
        let load = crate::scenario::parse("title = \"A test\"\n").unwrap().loads.remove(0);
        let machine = MachineId::from_bits(1);
        let problem = fetch_executed(&load, &endpoint, &[machine], Duration::ZERO).await.unwrap_err();
        let expected = format!("Machine {machine} of hello does not answer GET /writes: 404 from the app");
        assert_eq!(problem, expected);
    }

    #[test]
    fn repeated_and_lost_writes_are_found() {
        let ids = |ids: &[&str]| ids.iter().map(|id| (*id).to_owned()).collect::<Vec<_>>();
        let machine = MachineId::from_bits;
        let executed = BTreeMap::from([(machine(1), ids(&["a", "b"])), (machine(2), ids(&["b", "c"]))]);
        let acknowledged = ids(&["a", "b", "d"]).into_iter().collect();
        let (writes, verdicts) = compare(&acknowledged, &executed);
        assert_eq!(writes, Writes { acknowledged: 3, executed: 3, repeated: ids(&["b"]) });
        let seen: Vec<String> =
            verdicts.into_iter().filter_map(|(_, verdict)| Some(verdict.err()?.seen)).collect();
        assert_eq!(seen.len(), 2, "{seen:?}");
        assert!(seen[0].contains("b was executed 2 times") && seen[1].contains("request d"), "{seen:?}");
    }

    /// Each letter of a list is a write, and `x` one of an earlier run.
    fn repeated(lists: &[&str]) -> Vec<String> {
        let ids = |list: &str| list.chars().map(String::from).collect::<Vec<_>>();
        let executed = (1..).map(MachineId::from_bits).zip(lists.iter().map(|list| ids(list))).collect();
        let acknowledged = ids("abcde").into_iter().collect();
        compare(&acknowledged, &by_store(executed, &acknowledged, 0)).0.repeated
    }

    #[test]
    fn writes_of_a_shared_database_or_an_earlier_run_are_no_repetitions() {
        assert_eq!(repeated(&["xxabcde", "xxabcde", "xxab", ""]), [""; 0]);
    }

    #[test]
    fn repetition_is_found_in_a_shared_database_and_across_separate_ones() {
        assert_eq!(repeated(&["abbcde", "abbcde"]), ["b"]);
        assert_eq!(repeated(&["abc", "cde"]), ["c"]);
    }
}
