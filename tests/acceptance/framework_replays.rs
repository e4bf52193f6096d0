//! Replay responses of several frameworks. They differ in the status and in the case of the header name, and
//! some have headers that a client would act on. The client must receive none of them.

use std::fs;
use std::path::Path;

use crate::install::notebook;
use crate::support::cluster::{TestEnvironment, json_string};
use crate::support::{Cluster, Reply, Request, TIMEOUT, eventually, skipped};

/// Asserts which Machine answered, how its `fly-replay-src` header ends (`None`: no replay), and that the
/// client received no replay headers.
#[track_caller]
fn assert_answer(reply: &Reply, machine: &str, replayed: Option<&str>) {
    assert_eq!(reply.status, 200, "{reply:?}: {}", reply.text());
    let leaked = |name: &str| name.starts_with("fly-replay") || name == "location";
    let leaked: Vec<_> = reply.headers.iter().filter(|(name, _)| leaked(name)).collect();
    assert!(leaked.is_empty(), "{leaked:?}");
    let json = reply.json();
    assert_eq!(json["machine"], *machine);
    match replayed {
        Some(end) => {
            let source = json_string(&json["headers"]["fly-replay-src"]);
            assert!(source.ends_with(end), "{source} ends with {end}");
        }
        None => assert_eq!(json["headers"].get("fly-replay-src"), None),
    }
}

fn cookie(reply: &Reply) -> Option<&str> {
    reply.header("set-cookie")
}

#[test]
fn replay_responses_of_remix_fly_ruby_and_openstatus_are_followed() {
    let environment = TestEnvironment::new();
    let directory = match notebook(environment.path()) {
        Ok(directory) => directory,
        Err(reason) => return skipped("replays of frameworks", &reason),
    };
    let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/acceptance/node/frameworks.js");
    fs::copy(program, directory.join("frameworks.js")).unwrap();

    let args = ["--regions", "iad,lhr", "--config", "fly.toml"];
    let cluster = Cluster::up_in_working_dir(environment, &directory, &args, &["node", "frameworks.js"]);
    let [primary, replica] = ["iad", "lhr"].map(|region| cluster.machines_in("notebook", region)[0].clone());
    let edge = cluster.dedicated_endpoint("notebook", "lhr-1");
    eventually("the replica serves", TIMEOUT, || match Request::get(edge, "/ruby").send() {
        Ok(reply) if reply.status == 200 && reply.field("machine") == replica => Ok(()),
        other => Err(format!("{other:?}")),
    });

    // Remix answers 302 with `location: /`. A browser that received this would follow it and lose the
    // submitted form.
    assert_answer(&Request::post(edge, "/remix", "a form").reply(), &primary, Some(""));
    assert_answer(&Request::get(edge, "/remix").reply(), &primary, Some(""));

    // fly-ruby answers 409 with `Fly-Replay: region=…;state=…`. The state tells the primary why the request
    // was replayed.
    let read = Request::get(edge, "/ruby").reply();
    assert_answer(&read, &replica, None);
    assert_eq!(cookie(&read), None);
    let written = Request::post(edge, "/ruby", "a row").reply();
    assert_answer(&written, &primary, Some(";state=http_method"));
    let captured = Request::get(edge, "/ruby?writes").reply();
    assert_answer(&captured, &primary, Some(";state=captured_write"));
    for reply in [&written, &captured] {
        let cookie =
            cookie(reply).expect("a write sets a cookie that keeps the client at the primary").to_owned();
        assert!(cookie.starts_with("fly-replay-threshold="), "{cookie}");
        // The cookie must remain valid for the duration of the test, so it is set to the maximum.
        let max_threshold = format!("fly-replay-threshold={}", u32::MAX);
        let next = Request::get(edge, "/ruby").header("cookie", &max_threshold).reply();
        assert_answer(&next, &primary, Some(";state=threshold"));
        assert_eq!(next.header("set-cookie"), None, "a read does not extend the threshold");
    }

    // OpenStatus answers 202 with `fly-replay: region=…`, or its client sends `fly-prefer-region`.
    assert_answer(&Request::get(edge, "/openstatus?region=iad").reply(), &primary, Some(""));
    assert_answer(&Request::get(edge, "/openstatus?region=lhr").reply(), &replica, None);
    let direct = Request::post(edge, "/openstatus", "{}").header("fly-prefer-region", "iad").reply();
    assert_answer(&direct, &primary, None);
}
