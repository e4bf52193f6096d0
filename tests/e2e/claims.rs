//! The workload `claim`, with an app that keeps its seats in memory.

use std::fs;

use serde_json::Value;

use crate::support::cluster::{COMMAND_TIMEOUT, TestEnvironment, json_string};
use crate::support::process::{CommandResult, run};

const HEAD: &str = "title = 'Seats'\nduration = '4s'\ncluster = { regions = ['iad'], isolation = 'portable' }
    app = [{ config = 'fly.toml', command = 'python3 seats.py' }]\n";

fn workload(show: &str, rest: &str) -> String {
    format!(
        "[[workload]]\nname = '{show}'\nkind = 'claim'\nclients = 4\ntimeout = '20s'\nwrite = 'POST /{show}/{{key}}'\n{rest}\n"
    )
}

fn chaos_run(environment: &TestEnvironment, workloads: &[String]) -> CommandResult {
    let directory = environment.path().join("app");
    fs::create_dir(&directory).unwrap();
    fs::write(directory.join("seats.py"), include_str!("claims/seats.py")).unwrap();
    fs::write(directory.join("fly.toml"), "app = 'seats'\n[http_service]").unwrap();
    fs::write(directory.join("seats.toml"), format!("{HEAD}{}", workloads.concat())).unwrap();
    let args = "chaos run app/seats.toml --json --report a.html".split(' ');
    run(environment.command().current_dir(environment.path()).args(args), COMMAND_TIMEOUT)
}

#[test]
fn only_the_app_with_a_race_grants_a_seat_too_often() {
    let environment = TestEnvironment::new();
    let workloads = [
        workload("racy", ""),
        workload("atomic", "expect.answered_within = '15s'"),
        workload("double", "keys = ['a', 'b', 'c']\nexpect.winners = 2"),
    ];

    let result = chaos_run(&environment, &workloads);

    assert_eq!(result.status.code(), Some(1), "{result:#?}");
    let json: Value = serde_json::from_str(&result.stdout).unwrap();
    let verdicts = &json["runs"][0]["verdicts"];
    let findings = verdicts["survived"].as_array().unwrap();
    let finding = |id: &str| findings.iter().find(|finding| finding["id"] == id).expect(id);
    let broken = findings.iter().filter(|finding| finding["held"] == false);
    assert_eq!(Vec::from_iter(broken.map(|finding| &finding["id"])), ["workload.racy.winners"]);

    let proof = finding("workload.racy.winners")["proof"].as_array().unwrap();
    assert!(proof.len() == 2 && proof.iter().all(|step| json_string(&step["text"]).contains("won the key")));
    assert_eq!(finding("workload.double.winners")["observed"], "0 of 3 keys were won more than twice");
    assert_eq!(finding("workload.atomic.answered_within")["held"], true);
    assert!(verdicts["not_checked"].as_array().is_none_or(Vec::is_empty), "{verdicts:#}");
    let page = fs::read_to_string(environment.path().join("a.html")).unwrap();
    assert!(page.contains("racy: operations") && !page.contains("staleness"));
}

#[test]
fn app_that_answers_losers_like_winners_can_not_be_judged() {
    let result = chaos_run(&TestEnvironment::new(), &[workload("polite", "")]);

    assert_eq!(result.status.code(), Some(3), "{result:#?}");
    for words in ["can't judge", "claim number 2", "`success`", "{client}"] {
        assert!(result.stderr.contains(words), "{words}: {}", result.stderr);
    }
}
