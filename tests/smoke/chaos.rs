//! Faults and scenarios. These tests break their clusters, so they share none.

use std::fs;

use serde_json::Value;

use crate::support::cluster::TestEnvironment;
use crate::support::{Cluster, Request, TIMEOUT, eventually};

#[test]
fn other_region_answers_while_a_node_is_dead_and_the_node_returns() {
    let cluster = Cluster::up(&["--regions", "iad,lhr"]);
    let edge = cluster.dedicated_endpoint("hello", "iad-1");
    let region =
        || Request::get(edge, "/").header("fly-prefer-region", "lhr").expect_success().field("region");
    assert_eq!(region(), "lhr");

    cluster.skein(&["chaos", "inject", "kill", "lhr-1"]).expect_success();
    assert_eq!(region(), "iad");

    cluster.skein(&["chaos", "heal"]).expect_success();
    eventually("London answers again", TIMEOUT, || match region() {
        region if region == "lhr" => Ok(()),
        region => Err(region),
    });
}

#[test]
fn scenario_waits_for_its_probe_and_runs_each_part_after_the_one_before() {
    let environment = TestEnvironment::new();
    let file = environment.path().join("scenario.toml");
    // The probe succeeds at its third attempt. The step takes longer than the whole `duration`.
    let scenario = "title = 'In order'
        cluster = { regions = ['iad', 'lhr'], latency = 'none', isolation = 'portable' }
        duration = '3s'
        ready = [{ shell = 'echo >> attempts; test $(wc -l < attempts) = 3' }, { request = 'GET /health' }]
        step = [{ name = 'slow', at = '0s', shell = 'sleep 4' }]
        fault = [{ name = 'copies', after = 'slow', for = '2s', inject = 'duplicate iad lhr 100%' }]
        load = [{ rate = '10/s' }, { after = 'copies', end = '1s', rate = '10/s' }]
        expect = { agree_within = '20s' }";
    fs::write(&file, scenario).unwrap();

    let output = environment.run(&["chaos", "run", file.to_str().unwrap(), "--json"]).expect_success();

    let run = &serde_json::from_str::<Value>(&output).unwrap()["runs"][0];
    let number = |value: &Value| value.as_u64().unwrap_or_else(|| panic!("{run:#}"));
    assert_eq!(fs::read_to_string(environment.path().join("attempts")).unwrap().len(), 3);
    assert!(number(&run["faults"][0]["at_ms"]) >= number(&run["steps"][0]["ended_ms"]), "{run:#}");
    let healed_ms = number(&run["faults"][0]["healed_ms"]);
    assert!(healed_ms >= 6_000 && number(&run["length_ms"]) >= healed_ms + 999, "{run:#}");

    let steady = &run["loads"][0]["traffic"];
    assert!(number(&steady["sent"]) >= number(&run["length_ms"]) / 100, "{steady:#}");
    let waiting = &run["loads"][1]["traffic"];
    let first_second = waiting["seconds"].as_array().unwrap().iter().position(|second| second["sent"] != 0);
    assert!(first_second >= Some(healed_ms as usize / 1_000) && waiting["sent"] == 10, "{waiting:#}");
}
