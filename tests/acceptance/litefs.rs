//! An Express app with the fly-replay middleware of `litefs-js`, on two Machines in two regions
//! (`examples/express`).

use serde_json::{Value, json};

use crate::install::notebook;
use crate::support::cluster::{TestEnvironment, json_string};
use crate::support::{Cluster, Reply, Request, TIMEOUT, eventually, skipped};

#[test]
fn litefs_write_at_a_replica_is_replayed_to_the_primary() {
    let environment = TestEnvironment::new();
    let directory = match notebook(environment.path()) {
        Ok(directory) => directory,
        Err(reason) => return skipped("LiteFS", &reason),
    };
    let args = ["--regions", "iad,lhr", "--config", "fly.toml", "--trace-sample", "1"];
    let cluster = Cluster::up_in_working_dir(environment, &directory, &args, &["node", "server.js"]);
    let machines = cluster.machines("notebook");
    assert_eq!(machines.len(), 2, "one per node: {machines:?}");
    let primary = cluster.machines_in("notebook", "iad")[0].clone();
    let replica = cluster.machines_in("notebook", "lhr")[0].clone();
    let edge = cluster.dedicated_endpoint("notebook", "lhr-1");

    // A read is answered by the replica.
    let read = eventually("the replica serves", TIMEOUT, || match Request::get(edge, "/").send() {
        Ok(reply) if reply.status == 200 && reply.field("machine") == replica => Ok(reply),
        other => Err(format!("{other:?}")),
    });
    assert_eq!(read.json()["primary"], false);
    assert_eq!(read.json()["notes"], json!([]));

    let note = json!({"text": "written in London"});
    let write = || {
        let request = Request::post(edge, "/notes", note.to_string());
        request.header("content-type", "application/json").header("x-client", "s3").reply()
    };
    let reply = write();
    assert_eq!(reply.status, 200, "the client sees no 409: {reply:?}");
    assert_no_replay_headers(&reply);
    let json = reply.json();
    assert_eq!(json["machine"], *primary);
    assert_eq!(json["method"], "POST");
    assert_eq!(json["body"], note, "the whole body was replayed");
    assert_eq!(json["headers"]["x-client"], "s3");
    let source = json_string(&json["headers"]["fly-replay-src"]);
    assert!(source.contains(&format!("instance={replica}")), "{source}");
    assert!(reply.header("set-cookie").is_some_and(|cookie| cookie.starts_with("txnum=")));

    // The replica has the data that the primary wrote. The client's cookie makes the replica wait for it.
    let cookie = reply.header("set-cookie").unwrap().split(';').next().unwrap().to_owned();
    let read = Request::get(edge, "/").header("cookie", &cookie).expect_success();
    assert_no_replay_headers(&read);
    assert_eq!(read.json()["notes"][0]["text"], note["text"]);
    assert_eq!(read.field("machine"), replica);

    // At the primary's own edge, nothing is replayed.
    let local = Request::post(cluster.dedicated_endpoint("notebook", "iad-1"), "/notes", note.to_string());
    let local = local.header("content-type", "application/json").expect_success();
    assert_eq!(local.field("machine"), primary);
    assert_eq!(local.json()["headers"].get("fly-replay-src"), None::<&Value>);

    // An error of the app is passed on without the proxy's error header.
    let app_error = Request::post(edge, "/notes", "{").header("content-type", "application/json").reply();
    assert_eq!(app_error.status, 400);
    assert_eq!(app_error.header("skein-error"), None);
}

#[track_caller]
fn assert_no_replay_headers(reply: &Reply) {
    let leaked: Vec<_> = reply.headers.iter().filter(|(name, _)| name.starts_with("fly-replay")).collect();
    assert!(leaked.is_empty(), "{leaked:?}");
}
