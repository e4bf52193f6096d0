//! A cluster over several days: its ports, `stop` and `up`, several apps, and a failed start.

use std::fs;
use std::net::TcpListener;
use std::process::Stdio;

use serde_json::Value;

use crate::support::cluster::{COMMAND_TIMEOUT, TestEnvironment, json_string};
use crate::support::process::{ChildGuard, alive, run, signal};
use crate::support::{Cluster, TIMEOUT, eventually, run_alone};

fn port_of(url: &Value) -> u16 {
    json_string(url).trim_end_matches('/').rsplit(':').next().unwrap().parse().unwrap()
}

fn json(text: &str) -> Value {
    serde_json::from_str(text).unwrap()
}

#[test]
fn ports_and_authority_outlast_the_cluster_unless_a_port_is_in_use() {
    // The cluster of another test could have one of the same ports.
    run_alone();
    let environment = TestEnvironment::new();
    let up = |args: &[&str]| environment.up(environment.path(), &[&["--regions", "iad"], args].concat(), &[]);
    let down = || environment.run(&["down", "--name", &environment.name]).expect_success();
    let addresses = |up: &Value| {
        (up["apps"].clone(), up["api"]["url"].clone(), fs::read_to_string(json_string(&up["ca"])).unwrap())
    };
    let first = addresses(&json(&up(&[]).expect_success()));
    assert_eq!(json(&environment.run(&["status", "--json"]).expect_success())["apps"], first.0);
    down();
    assert_eq!(addresses(&json(&up(&[]).expect_success())), first);
    down();

    let [shared, direct] = ["url", "direct"].map(|key| port_of(&first.0["hello"][key]));
    let taken = [shared, direct].map(|port| TcpListener::bind(("127.0.0.1", port)).unwrap());
    assert!(up(&["--http-port", &shared.to_string()]).refused().contains("choose another with --http-port"));
    let moved = up(&[]);
    assert!(moved.stderr.contains(&format!("its usual {shared} was in use")), "{moved:?}");
    assert!(moved.stderr.contains(&format!("its usual {direct} is in use")), "{moved:?}");
    down();
    drop(taken);
    let chosen = json(&up(&["--https-port", &shared.to_string()]).expect_success());
    assert_eq!(port_of(&chosen["apps"]["hello"]["https"]), shared);
}

#[test]
fn resumed_cluster_outlasts_ctrl_c_and_a_removed_node_and_is_deleted_by_down() {
    require!("curl");
    // The cluster of another test could have one of the same ports.
    run_alone();
    let cluster = Cluster::up(&["--regions", "iad,lhr,nrt,syd"]);
    let environment = &cluster.environment;
    let machines = cluster.machines_in("hello", "lhr");
    for line in ["node drain syd-1", "node remove syd-1 --yes", "stop", "stop"] {
        cluster.skein(&line.split(' ').collect::<Vec<_>>()).expect_success();
    }
    assert!(!alive(cluster.pid("iad-1")));
    let refused = environment.up(environment.path(), &["--regions", "iad"], &[]).refused();
    assert!(refused.contains("it has the nodes iad-1, lhr-1, nrt-1"), "{refused}");

    let mut up = environment.command();
    let mut foreground = ChildGuard::start(
        up.args(["up", "--name", cluster.name()]).stdout(Stdio::null()).stderr(Stdio::null()),
    );
    eventually("London answers", TIMEOUT, || {
        let reply = cluster.skein(&["curl", "--from", "cdg", "-a", "hello"]);
        if reply.stdout.contains(&machines[0]) { Ok(()) } else { Err(reply) }
    });
    signal(foreground.pid(), "INT");
    assert_eq!(foreground.0.wait().unwrap().code(), Some(130));

    let resumed = json(&environment.up(environment.path(), &[], &[]).expect_success());
    assert_eq!(
        (&resumed["apps"], resumed["nodes"].as_array().unwrap().len()),
        (&cluster.up_output["apps"], 3)
    );
    let explained = cluster.skein(&["curl", "-d", "a write", "/", "--from", "nrt", "--explain"]);
    assert!(
        json(&explained.stdout)["region"] == "iad" && explained.stderr.contains("replay 1 to"),
        "{explained:?}"
    );
    assert_eq!(cluster.skein(&["curl", "-fs", "/status/503"]).status.code(), Some(22));
    cluster.skein(&["down"]).expect_success();
    assert!(!cluster.data_dir("iad-1").exists());
    assert!(cluster.skein(&["stop"]).refused().contains("there is no cluster"));
}

#[test]
fn advised_command_completes_an_up_of_several_apps_whose_release_command_lacked_a_secret() {
    let environment = TestEnvironment::new();
    let directory = environment.path();
    for app in ["api", "web"] {
        fs::create_dir(directory.join(app)).unwrap();
        fs::write(directory.join(app).join("migrate.sh"), format!("test \"$DATABASE_URL\" = {app}")).unwrap();
        let text = format!(
            "app = {app:?}\n[processes]\napp = \"sleep 1000\"\n[deploy]\nrelease_command = \"sh migrate.sh\"\n"
        );
        fs::write(directory.join(app).join("fly.toml"), text).unwrap();
    }
    fs::write(directory.join("all.env"), "\u{feff}DATABASE_URL=api\r\n").unwrap();
    fs::write(directory.join("web.env"), "").unwrap();
    let options = "--regions iad,lhr -c api/fly.toml -c web/fly.toml --secrets all.env --secrets web=web.env";

    let error = environment.up(directory, &options.split(' ').collect::<Vec<_>>(), &[]).refused();
    assert!(error.contains("deploy web"), "{error}");
    fs::write(directory.join("web.env"), "DATABASE_URL=web").unwrap();
    let advised = error.split_once("fixed, `").unwrap().1.split('`').next().unwrap();
    let mut again = environment.command();
    let printed =
        run(again.current_dir(directory).args(advised.split(' ').skip(1)), COMMAND_TIMEOUT).expect_success();

    assert!(printed.contains("is ready"), "{printed}");
    let machines = json(&environment.run(&["machines", "list", "--json"]).expect_success());
    assert_eq!(machines.to_string().matches(r#""state":"started""#).count(), 4, "{machines}");
    assert!(run(&mut again, COMMAND_TIMEOUT).refused().contains("already running"));
}

#[test]
fn distances_apply_from_the_first_request() {
    let cluster = Cluster::up(&["--regions", "iad,nrt", "--latency", "real"]);
    let tokyo = cluster.dedicated_endpoint("hello", "nrt-1");
    let began = crate::support::now();
    let reply = crate::support::Request::post(tokyo, "/", "a write").expect_success();
    assert!(reply.field("region") == "iad" && (crate::support::now() - began).as_millis() > 140);
    assert!(cluster.skein_json(&["node", "list", "--json"])[1]["rtt_ms"].as_f64().unwrap() > 140.0);
}
