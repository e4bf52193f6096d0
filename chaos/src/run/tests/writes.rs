//! Tests of the comparison of acknowledged and executed writes.

use tokio::task::JoinSet;

use super::*;
use crate::client::Endpoint;
use crate::record::Writes;
use crate::run::checks::check_writes;
use crate::run::target::Targets;
use crate::run::traffic::TrafficLog;

#[test]
fn acknowledged_writes_of_two_apps_are_kept_apart() {
    let mut traffic = TrafficLog::default();
    traffic.on_request(acknowledged_write("shop", "a"));
    traffic.on_request(acknowledged_write("blog", "b"));
    assert_eq!(traffic.acknowledged_by(&"shop".parse().unwrap()), ["a".to_owned()].into());
}

/// Checks the writes of a run with these `methods` and acknowledged writes. Each app lists the ids `listed`. Returns
/// the sum of the writes, and what was seen of broken promises.
async fn checked_writes(
    methods: &[(&str, &str)],
    acknowledged: &[(&str, &str)],
    listed: &'static [&'static str],
    expect: &str,
) -> (Option<Writes>, Vec<String>) {
    let listener = tokio::net::TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let endpoint = Endpoint {
        address: listener.local_addr().unwrap(),
        host: "hello.localhost".into(),
        tls: None,
        is_sample: true,
        keeps_writes: true,
    };
    let router =
        axum::Router::new().route("/writes", axum::routing::get(move || async move { axum::Json(listed) }));
    let mut server = JoinSet::new();
    server.spawn(async move { axum::serve(listener, router).await.unwrap() });

    let load = |(app, method): &(&str, &str)| {
        format!("[[load]]\napp = \"{app}\"\nrate = \"1/s\"\nfrom = [\"lhr\"]\nmethod = \"{method}\"\n")
    };
    let Observed { mut state, scenario } =
        Observed::new(&(methods.iter().map(load).collect::<String>() + expect));
    let mut targets = Targets::default();
    for load in &scenario.loads {
        targets.endpoints.insert((load.app.clone(), load.from[0]), endpoint.clone());
        targets.machines.insert(load.app.clone(), vec![MachineId::from_bits(1)]);
    }
    for (app, id) in acknowledged {
        state.on_request(acknowledged_write(app, id));
    }
    let writes =
        check_writes(&mut state, at(9_000), &scenario, &targets, 0, async |_: String| Vec::new()).await;
    (writes, state.violations.into_iter().map(|violation| violation.seen).collect())
}

#[tokio::test]
async fn lost_write_is_found_in_each_app() {
    let apps = [("blog", "POST"), ("shop", "POST")];
    let (writes, seen) = checked_writes(&apps, &[("blog", "a"), ("shop", "b")], &["a"], "").await;
    assert_eq!(writes, Some(Writes { acknowledged: 2, executed: 2, repeated: Vec::new() }));
    assert_eq!(seen.len(), 1, "{seen:?}");
    assert!(seen[0].contains("request b"), "{seen:?}");
}

#[tokio::test]
async fn lost_write_is_found_beside_writes_that_may_be_repeated() {
    let methods = [("shop", "POST"), ("shop", "PUT")];
    let (_, seen) = checked_writes(&methods, &[("shop", "a"), ("shop", "b")], &["a", "put", "put"], "").await;
    assert_eq!(seen.len(), 1, "{seen:?}");
    assert!(seen[0].contains("request b"), "{seen:?}");
}

#[tokio::test]
async fn repeated_write_breaks_a_promise_unless_the_scenario_allows_repetitions() {
    for (most, broken_promises) in [(0, 1), (1, 0)] {
        let expect = format!("[expect]\nrepeated_requests = {most}\n");
        let (writes, seen) =
            checked_writes(&[("shop", "POST")], &[("shop", "a")], &["a", "a"], &expect).await;
        assert_eq!((writes.unwrap().repeated.len(), seen.len()), (1, broken_promises), "{seen:?}");
    }
}
