//! Tests of `skein chaos run`: verdicts, exit codes, reports, and that nothing stays broken.

use std::fs;
use std::io::Write as _;
use std::net::TcpStream;
use std::path::Path;
use std::process::Stdio;

use serde_json::Value;

use crate::support::cluster::{COMMAND_TIMEOUT, TestEnvironment, json_string};
use crate::support::process::{ChildGuard, CommandResult, run, signal};
use crate::support::{Cluster, Request, TIMEOUT, eventually, run_with_load};

/// A scenario of five seconds in which a node dies.
const NODE_DIES: &str = "title = \"A server dies\"\n\
     cluster = { regions = [\"iad\", \"lhr\"], latency = \"none\", isolation = \"portable\" }\n\
     duration = \"5s\"\nexpect.agree_within = \"20s\"\n[[load]]\nrate = \"20/s\"\nfrom = [\"iad\"]\n\
     [[fault]]\nat = \"1s\"\nfor = \"2s\"\ninject = \"kill lhr-1\"\n";

fn write(directory: &Path, name: &str, text: &str) -> String {
    let path = directory.join(name);
    fs::write(&path, text).unwrap();
    path.to_str().unwrap().to_owned()
}

/// Runs `skein chaos run` with a scenario file, on a cluster of its own.
fn run_scenario(environment: &TestEnvironment, text: &str, args: &[&str]) -> CommandResult {
    let file = write(environment.path(), "scenario.toml", text);
    run(environment.command().args(["chaos", "run", &file]).args(args), COMMAND_TIMEOUT)
}

#[test]
fn app_survives_the_death_of_a_node() {
    run_with_load();
    let environment = TestEnvironment::new();
    let page = environment.path().join("report.html");
    let xml = environment.path().join("report.xml");
    let reports = ["--report", page.to_str().unwrap(), "--report", xml.to_str().unwrap()];
    let result = run_scenario(&environment, NODE_DIES, &[&["--json", "--seed", "7"], &reports[..]].concat());
    assert_eq!(result.status.code(), Some(0), "{result:#?}");
    let json: Value = serde_json::from_str(&result.stdout).unwrap();
    let record = &json["runs"][0];
    assert_eq!((&json["seed"], &record["traffic"]["failed"]), (&7.into(), &0.into()), "{record:#}");
    let sign = record["faults"][0]["seen"]["text"].as_str().unwrap();
    // A node that has suspected its peer before, as on a busy host, is no witness.
    assert!(["iad-1 got no answer from lhr-1", "the API of lhr-1 did not answer"].contains(&sign), "{sign}");
    assert!(result.stderr.contains("▶ kill lhr-1, for 2.0 s"), "the time line is live: {}", result.stderr);
    assert!(fs::read_to_string(page).unwrap().contains("<svg"));
    assert!(fs::read_to_string(xml).unwrap().contains("failures=\"0\""));
    let left = fs::read_dir(environment.path().join("state")).map_or(0, Iterator::count);
    assert_eq!(left, 0, "the cluster of the scenario is gone");
}

#[test]
fn app_that_answers_errors_fails_with_an_explanation() {
    let environment = TestEnvironment::new();
    let load = "title = \"The app is broken\"\ncluster = { regions = [\"iad\"], isolation = \"portable\" }\n\
                duration = \"2s\"\n[[load]]\nrate = \"10/s\"\npath = \"/status/500\"\n";
    let result = run_scenario(&environment, load, &["--seed", "3"]);
    assert_eq!(result.status.code(), Some(1), "{result:#?}");
    let output = &result.stdout;
    assert!(output.contains("20 × 500 from the app"), "{output}");
    assert!(
        output.contains("GET /status/500 for the app hello") && output.contains("answered 500"),
        "{output}"
    );
    let last = output.trim_end().lines().last().unwrap();
    assert!(
        last.starts_with("repeat it: skein chaos run ") && last.ends_with("scenario.toml --seed 3"),
        "{last}"
    );
}

#[test]
fn wrong_scenario_or_option_is_refused_before_anything_starts() {
    let environment = TestEnvironment::new();
    let refused = |args: &[&str], words: &str| {
        let result = environment.run(&[&["chaos", "run"], args].concat());
        assert_eq!(result.status.code(), Some(3), "{result:#?}");
        assert!(result.stderr.contains(words), "{words}: {result:#?}");
        assert!(!environment.path().join("state").exists(), "nothing was started");
    };
    refused(&["node-dyes"], "did you mean \"node-dies\"");
    refused(&["node-dies", "--sed", "1"], "--seed");
    refused(&["no/such.toml"], "no/such.toml");
    refused(&["node-dies", "--report", "no/such/folder/a.html"], "no directory");
    refused(&["node-dies", "--app", "shop"], "--cluster");
    refused(&["rolling-upgrade", "--upgrade-from", "no/such/skein"], "--upgrade-from no/such/skein");
    refused(&["rolling-upgrade", "--upgrade-from", "/"], "not an executable file");
    for (name, text, words) in [
        ("field", "title = \"a\"\n[expect]\nfailed_request = 0\n", "field.toml:3:1"),
        (
            "fault",
            "title = \"a\"\n[[fault]]\nat = \"1s\"\nfor = \"1s\"\ninject = \"kil iad-1\"\n",
            "kill NODE",
        ),
        (
            "time",
            "title = \"a\"\nduration = \"2s\"\n[[load]]\nrate = \"1/s\"\nstart = \"3s\"\n",
            "after its end",
        ),
        ("step", "title = \"a\"\n[[step]]\nat = \"1s\"\nrun = \"node restrt iad-1\"\n", "restart"),
        ("app", "title = \"a\"\n[[load]]\nrate = \"1/s\"\napp = \"shop\"\n", "--config"),
    ] {
        let file = write(environment.path(), &format!("{name}.toml"), text);
        refused(&[&file], words);
    }
}

#[test]
fn running_cluster_is_whole_again_after_any_end_of_a_scenario() {
    let cluster = Cluster::up(&["--regions", "iad,lhr"]);
    let directory = cluster.environment.path();
    let elsewhere = write(directory, "elsewhere.toml", "title = \"a\"\ncluster = { regions = [\"syd\"] }\n");
    let result = cluster.skein(&["chaos", "run", &elsewhere]);
    assert_eq!(result.status.code(), Some(3), "{result:#?}");
    assert!(
        result.stderr.contains("needs syd-1") && result.stderr.contains("has iad-1, lhr-1"),
        "{result:#?}"
    );

    let long = "title = \"Much is broken for long\"\ncluster = { regions = [\"iad\", \"lhr\"] }\n\
                [[fault]]\nat = \"0s\"\nfor = \"10m\"\ninject = \"pause lhr-1\"\n\
                [[step]]\nat = \"0s\"\nrun = \"machines cordon hello iad\"\n";
    let long = write(directory, "long.toml", long);
    for end in ["INT", "KILL"] {
        let mut command = cluster.environment.command();
        command.args(["--cluster", cluster.name(), "chaos", "run", &long]);
        let mut running = ChildGuard::start(command.stdout(Stdio::null()).stderr(Stdio::null()));
        eventually("all is broken", TIMEOUT, || {
            let faults = cluster.skein_json(&["chaos", "list", "--json"])["faults"].clone();
            let is_cordoned = cluster.machines("hello").iter().any(|machine| machine["cordoned"] == true);
            if faults[0]["text"] == "pause lhr-1" && is_cordoned { Ok(()) } else { Err(faults) }
        });
        let second = cluster.skein(&["chaos", "run", &long]);
        assert_eq!(second.status.code(), Some(3), "{second:#?}");
        assert!(second.stderr.contains("the scenario long is running on this cluster"), "{second:#?}");
        signal(running.pid(), end);
        running.0.wait().unwrap();
        eventually("all is whole again", TIMEOUT, || {
            let faults = cluster.skein_json(&["chaos", "list", "--json"])["faults"].clone();
            let machines = cluster.machines("hello");
            let is_whole =
                machines.iter().all(|machine| machine["cordoned"] != true && machine["host_status"] == "ok");
            if faults == Value::Array(Vec::new()) && is_whole { Ok(()) } else { Err((faults, machines)) }
        });
    }
}

#[test]
fn scenario_does_not_replace_an_app_of_a_running_cluster() {
    let cluster = Cluster::up(&["--regions", "iad", "--no-demo"]);
    cluster.skein(&["apps", "create", "shop"]).expect_success();
    let text =
        "title = \"a\"\ncluster = { regions = [\"iad\"] }\nduration = \"1s\"\n[[app]]\nname = \"shop\"\n";
    let file = write(cluster.environment.path(), "shop.toml", text);

    let result = cluster.skein(&["chaos", "run", &file]);

    assert_eq!(result.status.code(), Some(3), "{result:#?}");
    assert!(result.stderr.contains("this cluster has an app of that name"), "{result:#?}");
    assert!(cluster.skein(&["apps", "list"]).expect_success().contains("shop"));
}

#[test]
fn operator_starts_and_stops_a_built_in_scenario_through_the_api() {
    const RUN: &str = "/skein/v1/testbed/scenarios/run";
    // The test has to see the fault and stop the run within the 5 s that the fault lasts.
    crate::support::run_alone();
    let cluster = Cluster::up(&["--regions", "iad,lhr"]);
    let start = |scenario: &str| {
        let body = serde_json::json!({ "scenario": scenario }).to_string();
        cluster.api("POST", RUN).header("content-type", "application/json").body(body)
    };
    let refused = |request: Request, status: u16, words: &str| {
        let reply = request.send().unwrap();
        assert!(reply.status == status && reply.field("error").contains(words), "{}", reply.text());
    };
    let faults = || cluster.skein_json(&["chaos", "list", "--json"])["faults"].as_array().unwrap().len();
    let file = write(cluster.environment.path(), "file.toml", NODE_DIES);
    refused(start("slow-cable").with_token("skt_wrong"), 401, "operator's token");
    refused(start(&file), 422, "there is no scenario");
    refused(start("region-cut-off"), 422, "needs iad-1, iad-2");
    refused(cluster.api("DELETE", RUN), 404, "no scenario is running");

    assert_eq!(start("slow-cable").send().unwrap().status, 202);
    let run = || cluster.api("GET", RUN).send().unwrap().json();
    eventually("the fault is injected", TIMEOUT, || if faults() == 1 { Ok(()) } else { Err(run()) });
    refused(start("slow-cable"), 409, "a scenario is running");
    assert_eq!(cluster.api("DELETE", RUN).send().unwrap().status, 202);

    eventually("the run has stopped", TIMEOUT, || {
        let run = run();
        if run["state"] == "stopped" { Ok(()) } else { Err(run) }
    });
    assert_eq!(faults(), 0);
    refused(cluster.api("GET", &format!("{RUN}/report")), 404, "no run has finished");
}

#[test]
fn node_comes_back_although_the_client_that_restarts_it_disconnects() {
    let cluster = Cluster::up(&["--regions", "iad,lhr"]);
    let url = json_string(&cluster.up_output["api"]["url"]);
    let token = json_string(&cluster.up_output["api"]["token"]);
    let pid_of_lhr = || {
        let testbed = cluster.api("GET", "/skein/v1/testbed").reply().json();
        let mut nodes = testbed["nodes"].as_array().unwrap().iter();
        nodes.find(|node| node["name"] == "lhr-1").map(|node| node["pid"].clone())
    };
    for (path, body) in [("faults", r#"{"fault":"restart lhr-1"}"#), ("nodes/lhr-1/restart", "")] {
        let before = pid_of_lhr();
        let mut client = TcpStream::connect(url.trim_start_matches("http://")).unwrap();
        let request = format!(
            "POST /skein/v1/testbed/{path} HTTP/1.1\r\nhost: a\r\nauthorization: Bearer {token}\r\n\
             content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        client.write_all(request.as_bytes()).unwrap();
        eventually("the old process has ended", TIMEOUT, || {
            if pid_of_lhr() == before { Err("it runs") } else { Ok(()) }
        });

        drop(client);

        eventually("the node is back in service", TIMEOUT, || {
            let nodes = cluster.skein_json(&["node", "list", "--json"]);
            let is_back = nodes[1]["alive"] == true && nodes[1]["draining"] == false;
            if is_back && pid_of_lhr().is_some() { Ok(()) } else { Err(nodes) }
        });
    }
}

/// Runs only some scenarios, because `skein chaos run all` takes a quarter of an hour. Other tests cover the faults of
/// the remaining ones.
mod scenario_of_the_library_survives {
    use super::*;

    macro_rules! tests {
        ($($name:ident)*) => { $(#[test] fn $name() { assert_survives(stringify!($name)); })* };
    }
    tests!(node_dies half_an_answer missed_deploy two_tenants lasting_deadlock cloned_server bad_deploy);
    tests!(death_in_a_deploy stale_edge);

    /// This one limits the time of a restart.
    #[test]
    fn database_restarts() {
        crate::support::run_alone();
        assert_survives("database_restarts");
    }

    /// This one needs its deploy to begin within the 3 s after which it is killed.
    #[test]
    fn closed_laptop() {
        crate::support::run_alone();
        assert_survives("closed_laptop");
    }

    fn assert_survives(test: &str) {
        // A scenario sends at a fixed rate. On a full host its requests queue until they time out.
        crate::support::run_beside_one_other();
        let environment = TestEnvironment::new();
        let name = test.replace('_', "-");
        let result = run(environment.command().args(["chaos", "run", &name, "--seed", "1"]), COMMAND_TIMEOUT);
        assert_eq!(result.status.code(), Some(0), "{name}: {result:#?}");
    }
}
