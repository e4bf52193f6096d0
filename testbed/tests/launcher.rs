//! Tests of the launcher with real processes that replace the nodes.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod fake;

use std::time::Duration;

use axum::Router;
use axum::http::request::Builder;
use axum::http::{Request, Response};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper_util::client::legacy;
use hyper_util::rt::TokioExecutor;
use skein_testbed::{
    ApiProxy, Home, LaunchOptions, ProcessState, Progress, SpecError, Testbed, TestbedError,
};

#[test]
fn fake_node() {
    fake::serve();
}

async fn testbed(dir: &tempfile::TempDir, regions: &str) -> Testbed {
    let program = fake::program(dir.path(), "fake_node");
    fake::launch(dir.path(), &program, regions).await.unwrap()
}

fn alive(pid: u32) -> bool {
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid as i32), None).is_ok()
}

fn pids(testbed: &Testbed) -> Vec<u32> {
    testbed.describe().nodes.iter().map(|node| node.pid).collect()
}

/// Sends a request on a connection of its own, and reads the whole response.
async fn exchange(request: Builder, body: impl Into<Bytes>) -> Response<Bytes> {
    let client = legacy::Client::builder(TokioExecutor::new()).build_http();
    let response = client.request(request.body(Full::new(body.into())).unwrap()).await.unwrap();
    let (head, body) = response.into_parts();
    Response::from_parts(head, body.collect().await.unwrap().to_bytes())
}

async fn get(testbed: &Testbed, path: &str, token: &str) -> (u16, serde_json::Value) {
    let request = Request::get(format!("{}{path}", testbed.api_url()));
    let response = exchange(request.header("authorization", format!("Bearer {token}")), "").await;
    (response.status().as_u16(), serde_json::from_slice(response.body()).unwrap())
}

#[tokio::test]
async fn testbed_writes_its_description_and_down_removes_everything() {
    let dir = tempfile::tempdir().unwrap();
    let testbed = testbed(&dir, "iad:2,lhr").await;
    let description = testbed.dir().read_description().unwrap().unwrap();
    let authority = std::fs::read_to_string(description.ca.as_ref().unwrap()).unwrap();
    assert_eq!(authority, fake::AUTHORITY);
    assert_eq!(description, testbed.describe());
    let names: Vec<&str> = description.nodes.iter().map(|node| node.name.as_str()).collect();
    assert_eq!(names, ["iad-1", "iad-2", "lhr-1"]);
    assert_eq!(description.api.token, fake::TOKEN);
    let pids = pids(&testbed);
    assert!(pids.iter().all(|pid| alive(*pid)));
    testbed.down().await.unwrap();
    assert!(pids.iter().all(|pid| !alive(*pid)));
    assert!(!testbed.dir().path().exists());
}

#[tokio::test]
async fn dropped_testbed_leaves_no_process() {
    let dir = tempfile::tempdir().unwrap();
    let testbed = testbed(&dir, "iad,lhr").await;
    let pids = pids(&testbed);
    drop(testbed);
    assert!(pids.iter().all(|pid| !alive(*pid)));
}

#[tokio::test]
async fn idle_connection_to_its_api_does_not_keep_a_dropped_testbed_alive() {
    let dir = tempfile::tempdir().unwrap();
    let testbed = testbed(&dir, "iad").await;
    let api_proxy = ApiProxy::serve(&testbed, Router::new()).unwrap();
    let client = legacy::Client::builder(TokioExecutor::new()).build_http::<Full<Bytes>>();
    let response =
        client.get(format!("{}/skein/v1/testbed", testbed.api_url()).parse().unwrap()).await.unwrap();
    response.collect().await.unwrap();
    let pid = pids(&testbed)[0];
    drop((testbed, api_proxy));
    let ending = async {
        while alive(pid) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), ending).await.expect("the node still runs");
}

#[tokio::test]
async fn second_launch_with_the_same_name_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let first = testbed(&dir, "iad").await;
    let program = dir.path().join("program");
    let error = fake::launch(dir.path(), &program, "iad").await.unwrap_err().to_string();
    assert!(error.contains("skein down --name default"), "{error}");
    assert!(alive(pids(&first)[0]));
}

#[tokio::test]
async fn failed_start_is_reported_with_the_end_of_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let program = fake::script(dir.path(), "echo 'the region is full' >&2; exit 3");
    let error = fake::launch(dir.path(), &program, "iad,lhr").await.unwrap_err();
    assert!(matches!(error, TestbedError::Died { .. }), "{error}");
    let text = error.to_string();
    assert!(text.contains("iad-1 exited with status 3") && text.contains("the region is full"), "{text}");
}

#[tokio::test]
async fn node_runs_the_earlier_release_until_its_first_restart() {
    let dir = tempfile::tempdir().unwrap();
    let earlier_dir = tempfile::tempdir().unwrap();
    let program = fake::program(dir.path(), "fake_node");
    // The earlier version refuses a key that it does not know, and counts its starts.
    let starts = earlier_dir.path().join("starts");
    let script = format!(
        "grep egress_addresses \"$4\" && exit 1; echo >>'{}'; exec '{}' \"$@\"",
        starts.display(),
        program.display()
    );
    let upgrade_from = Some(fake::script(earlier_dir.path(), &script));
    let options = LaunchOptions { upgrade_from, ..fake::options(&program, "iad,lhr") };
    let testbed =
        Testbed::launch(&Home::new(dir.path().join("state")), options, Progress::new(|_| {})).await.unwrap();
    let earlier_starts = || std::fs::read_to_string(&starts).unwrap().lines().count();
    assert_eq!(earlier_starts(), 2);

    testbed.restart("lhr-1").await.unwrap();

    assert_eq!(earlier_starts(), 2);
}

#[tokio::test]
async fn launch_without_nodes_is_refused_with_the_permitted_numbers() {
    let dir = tempfile::tempdir().unwrap();
    let options = LaunchOptions { nodes: Vec::new(), ..fake::options(&dir.path().join("program"), "iad") };
    let launched = Testbed::launch(&Home::new(dir.path()), options, Progress::new(|_| {})).await;
    let error = launched.unwrap_err();
    assert!(matches!(error, TestbedError::Spec(SpecError::Count(0))), "{error}");
}

#[tokio::test]
async fn second_api_api_proxy_of_a_testbed_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let testbed = testbed(&dir, "iad").await;
    let _api_proxy = ApiProxy::serve(&testbed, Router::new()).unwrap();
    let error = ApiProxy::serve(&testbed, Router::new()).unwrap_err();
    assert!(matches!(error, TestbedError::AlreadyServed), "{error}");
}

#[tokio::test]
async fn api_api_proxy_answers_while_any_node_is_alive() {
    let dir = tempfile::tempdir().unwrap();
    let testbed = testbed(&dir, "iad,lhr").await;
    let _api_proxy = ApiProxy::serve(&testbed, Router::new()).unwrap();
    assert_eq!(get(&testbed, "/skein/v1/nodes", fake::TOKEN).await.1.as_array().unwrap().len(), 2);
    let body = "x".repeat(1 << 20);
    let echo = Request::post(format!("{}/v1/echo", testbed.api_url()));
    assert_eq!(exchange(echo, body.clone()).await.into_body(), body);

    testbed.kill("iad-1").await.unwrap();
    assert_eq!(get(&testbed, "/skein/v1/nodes", fake::TOKEN).await.0, 200);
    testbed.pause("lhr-1").await.unwrap();
    let (status, body) = get(&testbed, "/skein/v1/nodes", fake::TOKEN).await;
    assert_eq!(status, 503);
    let error = body["error"].as_str().unwrap();
    assert!(error.contains("iad-1 was killed by SIGKILL") && error.contains("lhr-1 is paused"), "{error}");
    testbed.resume("lhr-1").await.unwrap();
    assert_eq!(get(&testbed, "/skein/v1/nodes", fake::TOKEN).await.0, 200);
}

#[tokio::test]
async fn clients_avoid_the_nearest_edge_until_it_has_started() {
    let dir = tempfile::tempdir().unwrap();
    let testbed = testbed(&dir, "iad,lhr").await;
    let refusing = testbed.describe().nodes[1].data_dir.join(fake::REFUSING);
    std::fs::write(&refusing, "").unwrap();
    let _api_proxy = ApiProxy::serve(&testbed, Router::new()).unwrap();
    let edge = async || {
        let request = Request::post(format!("{}/skein/v1/endpoints", testbed.api_url()));
        let body = r#"{"app": "hello", "port": 53, "protocol": "udp", "from": "lhr"}"#;
        exchange(request, body).await.into_body()
    };
    assert_eq!(edge().await, r#""iad-1""#);

    std::fs::remove_file(refusing).unwrap();

    let nearest = async { while edge().await != r#""lhr-1""# {} };
    tokio::time::timeout(Duration::from_secs(30), nearest).await.unwrap();
}

#[tokio::test]
async fn dashboard_loads_without_a_token_even_while_no_node_lives() {
    let dir = tempfile::tempdir().unwrap();
    let testbed = testbed(&dir, "iad").await;
    let _api_proxy = ApiProxy::serve(&testbed, Router::new()).unwrap();
    testbed.kill("iad-1").await.unwrap();
    let url = testbed.describe().dashboard.unwrap();
    let (page, token) = url.split_once("#token=").unwrap();
    assert_eq!(token, fake::TOKEN);
    let response = exchange(Request::get(page), "").await;
    assert_eq!(response.status(), 200);
    let policy = response.headers()["content-security-policy"].to_str().unwrap().to_owned();
    assert!(policy.starts_with("default-src 'none'"), "{policy}");
    assert!(!str::from_utf8(response.body()).unwrap().contains(fake::TOKEN));
}

#[tokio::test]
async fn testbed_routes_require_the_operators_token() {
    let dir = tempfile::tempdir().unwrap();
    let testbed = testbed(&dir, "iad").await;
    let _api_proxy = ApiProxy::serve(&testbed, Router::new()).unwrap();
    let (status, description) = get(&testbed, "/skein/v1/testbed", fake::TOKEN).await;
    assert_eq!((status, description["name"].as_str()), (200, Some("default")));
    for path in ["/skein/v1/testbed", "/skein/v1/testbed/traces/x", "/skein/v1/testbed/nothing"] {
        assert_eq!(get(&testbed, path, "skt_other").await.0, 401, "{path}");
    }
    assert_eq!(get(&testbed, "/skein/v1/testbed/nothing", fake::TOKEN).await.0, 404);
    assert_eq!(get(&testbed, "/skein/v1/testbed/traces/x", fake::TOKEN).await.0, 404);
}

#[tokio::test]
async fn dead_node_is_not_restarted_automatically() {
    let dir = tempfile::tempdir().unwrap();
    let testbed = testbed(&dir, "iad,lhr").await;
    testbed.kill("lhr-1").await.unwrap();
    let node = |testbed: &Testbed| testbed.nodes().into_iter().nth(1).unwrap();
    assert_eq!(node(&testbed).process_state, ProcessState::Exited("was killed by SIGKILL".into()));
    for refused in [testbed.kill("lhr-1").await, testbed.pause("lhr-1").await] {
        assert!(refused.unwrap_err().to_string().contains("skein node restart lhr-1"));
    }
    let old_pid = pids(&testbed)[1];
    testbed.restart("lhr-1").await.unwrap();
    assert_ne!(pids(&testbed)[1], old_pid);
    assert!(node(&testbed).ready);
    assert_eq!(
        testbed.dir().read_description().unwrap().unwrap(),
        testbed.describe(),
        "cluster.json contains the new process"
    );
    let error = testbed.restart("syd-1").await.unwrap_err().to_string();
    assert!(error.contains("iad-1, lhr-1"), "{error}");
}

#[tokio::test]
async fn running_and_paused_nodes_can_be_restarted() {
    let dir = tempfile::tempdir().unwrap();
    let testbed = testbed(&dir, "iad").await;
    for round in 0..2 {
        let old_pid = pids(&testbed)[0];
        if round == 1 {
            testbed.pause("iad-1").await.unwrap();
        }
        testbed.restart("iad-1").await.unwrap();
        assert!(!alive(old_pid), "round {round}");
    }
}

#[tokio::test]
async fn node_restarts_while_another_node_stays_drained() {
    let dir = tempfile::tempdir().unwrap();
    let testbed = testbed(&dir, "iad,lhr").await;
    let _api_proxy = ApiProxy::serve(&testbed, Router::new()).unwrap();
    testbed.drain("lhr-1").await.unwrap();
    testbed.restart("iad-1").await.unwrap();
    let nodes = get(&testbed, "/skein/v1/nodes", fake::TOKEN).await.1;
    let draining = |name: &str| {
        nodes.as_array().unwrap().iter().find(|node| node["name"] == name).unwrap()["draining"] == true
    };
    assert!(draining("lhr-1") && !draining("iad-1"), "{nodes}");
}

#[tokio::test]
async fn shutdown_request_over_the_api_reaches_the_launcher() {
    let dir = tempfile::tempdir().unwrap();
    let testbed = testbed(&dir, "iad").await;
    let _api_proxy = ApiProxy::serve(&testbed, Router::new()).unwrap();
    let down = Request::post(format!("{}/skein/v1/testbed/down", testbed.api_url()));
    let down = down.header("authorization", format!("Bearer {}", fake::TOKEN));
    assert_eq!(exchange(down, "").await.status(), 202);
    tokio::time::timeout(Duration::from_secs(30), testbed.until_shutdown_requested()).await.unwrap();
}
