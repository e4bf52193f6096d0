//! The edge: the nearest Machine, replays, addresses and TLS.

use std::path::Path;

use serde_json::Value;

use crate::clusters::{three_regions, two_regions};
use crate::support::cluster::json_string;
use crate::support::tls::{client_trusting, send_over_tls, shared_endpoint};
use crate::support::{Reply, Request};

#[test]
fn each_edge_answers_from_its_own_region() {
    let cluster = three_regions();
    for region in ["iad", "lhr", "nrt"] {
        assert_eq!(cluster.get("hello", &format!("{region}-1"), "/").field("region"), region);
    }
}

#[test]
fn write_outside_the_primary_region_is_replayed_there() {
    let cluster = three_regions();
    let replica = cluster.machines_in("hello", "nrt")[0].clone();
    let primary = cluster.machines_in("hello", "iad")[0].clone();
    let endpoint = cluster.dedicated_endpoint("hello", "nrt-1");
    let reply = Request::post(endpoint, "/", "what I wrote").expect_success();
    assert_eq!(reply.field("machine"), primary);
    assert_eq!(reply.field("region"), "iad");
    assert_eq!(reply.field("edge_region"), "nrt", "the client stays connected to its edge");
    let source = json_string(&reply.json()["headers"]["fly-replay-src"]);
    assert!(source.contains(&format!("instance={replica}")), "{source}");
    assert!(source.contains("region=nrt"), "{source}");
    assert_no_replay_headers(&reply);

    let local = Request::post(cluster.dedicated_endpoint("hello", "iad-1"), "/", "here").expect_success();
    assert_eq!(
        local.json()["headers"].get("fly-replay-src"),
        None,
        "a write in the primary region is not replayed"
    );
}

#[test]
fn replay_instruction_selects_region_instance_or_elsewhere() {
    let cluster = three_regions();
    let endpoint = cluster.dedicated_endpoint("hello", "iad-1");
    let far = cluster.machines_in("hello", "nrt")[0].clone();
    let replay = |to: &str| {
        let reply = Request::get(endpoint, &format!("/replay?to={to}")).expect_success();
        assert_no_replay_headers(&reply);
        reply.json()
    };
    assert_eq!(replay("region%3Dlhr")["region"], "lhr");
    assert_eq!(replay(&format!("instance%3D{far}"))["machine"], *far);
    let elsewhere = replay("elsewhere%3Dtrue");
    assert_ne!(elsewhere["region"], "iad", "the only Machine in iad requested the replay");
    let with_state = replay("region%3Dlhr%3Bstate%3Dkept");
    assert!(header(&with_state, "fly-replay-src").contains("state=kept"), "{with_state}");
    assert!(header(&with_state, "fly-replay-src").contains("region=iad"), "{with_state}");

    let nowhere = Request::get(endpoint, "/replay?to=app%3Dno-such-app").reply();
    assert!(nowhere.status >= 400, "{nowhere:?}");
    assert!(nowhere.header("skein-error").is_some(), "the response is an error of the proxy: {nowhere:?}");
    assert_no_replay_headers(&nowhere);
}

#[test]
fn client_can_prefer_a_region_and_large_bodies_arrive_complete() {
    let cluster = two_regions();
    let endpoint = cluster.dedicated_endpoint("hello", "iad-1");
    for region in ["iad", "lhr"] {
        let reply = Request::get(endpoint, "/").header("fly-prefer-region", region).expect_success();
        assert_eq!(reply.field("region"), region);
    }
    let large: Vec<u8> = (0..3_000_000u32).map(|n| (n % 251) as u8).collect();
    let far =
        Request::post(endpoint, "/echo", large.clone()).header("fly-prefer-region", "lhr").expect_success();
    assert!(far.body == large, "{} bytes of {} came back", far.body.len(), large.len());
    let down = Request::get(endpoint, "/bytes/5000000").header("fly-prefer-region", "lhr").expect_success();
    assert_eq!(down.body.len(), 5_000_000);
    let head = Request::new("HEAD", endpoint, "/").reply();
    assert_eq!((head.status, head.body.len()), (200, 0));
}

#[test]
fn replay_of_a_body_above_the_limit_is_refused() {
    let cluster = two_regions();
    let limits = cluster.skein_json(&["node", "limits", "lhr-1", "--json"]);
    let limit = limits["replay_buffer_bytes"].as_u64().unwrap() as usize;
    let printed = cluster.skein(&["node", "limits", "lhr-1"]).expect_success();
    assert!(printed.starts_with("[edge]\n"), "{printed}");
    assert!(printed.contains(&format!("\nreplay_buffer_bytes = {limit}\n")), "{printed}");

    let edge = cluster.dedicated_endpoint("hello", "lhr-1");
    let replayed = |length| Request::post(edge, "/replay?to=region%3Diad", vec![b'a'; length]).reply();
    assert_eq!(replayed(limit).field("region"), "iad");
    let refused = replayed(limit + 1);
    assert_eq!((refused.status, refused.header("skein-error")), (413, Some("PA01")), "{refused:?}");
    assert!(refused.text().contains(&format!("the limit is {limit} bytes")), "{}", refused.text());
}

#[test]
fn shared_address_routes_by_host_and_dedicated_address_by_ip() {
    let cluster = two_regions();
    let shared = cluster.shared_endpoint("hello", "iad-1");
    let by_name = Request::get(shared, "/").header("host", "hello.localhost").expect_success();
    assert_eq!(by_name.field("app"), "hello");
    assert_eq!(
        json_string(&by_name.json()["headers"]["host"]),
        "hello.localhost",
        "the app sees the client's host"
    );
    for host in ["nobody.localhost", "hello.example.com", "localhost"] {
        let refused = Request::get(shared, "/").header("host", host).reply();
        assert!((400..500).contains(&refused.status), "{host}: {refused:?}");
        assert!(refused.header("skein-error").is_some(), "{host}: {refused:?}");
    }
    let own = cluster.dedicated_endpoint("hello", "iad-1");
    assert_eq!(
        Request::get(own, "/").header("host", "anything.example.com").expect_success().field("app"),
        "hello"
    );
}

#[test]
fn edge_has_a_trusted_certificate_only_for_the_names_of_apps() {
    let cluster = two_regions();
    let client = client_trusting(Path::new(&json_string(&cluster.up_output["ca"])));
    let edge = shared_endpoint(&cluster, "hello", "443", "lhr-1");
    let get = |host: &str| send_over_tls(edge, host, &format!("GET / HTTP/1.1\r\nhost: {host}\r\n"), &client);

    let (answer, _) = get("hello.localhost").unwrap();

    assert!(answer.starts_with("HTTP/1.1 200 OK"), "{answer}");
    assert!(answer.contains(r#""x-forwarded-proto":"https""#), "{answer}");
    assert!(get("nobody.localhost").is_err());
}

fn header(json: &Value, name: &str) -> String {
    json["headers"][name].as_str().unwrap_or_default().to_owned()
}

#[track_caller]
fn assert_no_replay_headers(reply: &Reply) {
    let leaked: Vec<_> = reply.headers.iter().filter(|(name, _)| name.starts_with("fly-replay")).collect();
    assert!(leaked.is_empty(), "{leaked:?}");
}
