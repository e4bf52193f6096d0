//! Releases: strategies under load, failures that undo themselves, and the verbs around them.

use std::collections::BTreeSet;
use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde_json::{Value, json};

use crate::images::App;
use crate::support::cluster::{COMMAND_TIMEOUT, json_string};
use crate::support::process::{ChildGuard, CommandResult, run};
use crate::support::rig::Rig;
use crate::support::{Cluster, Request, SetOnDrop, TIMEOUT, eventually, now, scale};

/// Answers with `VERSION` after `BOOT` seconds. `FAULT` names a way to fail.
const SERVER: &str = "import http.server, os, socketserver, sys, threading, time
fault, version = os.environ.get('FAULT'), os.environ.get('VERSION', '')
print('booting', version, flush=True)
if fault == 'at-once' or not all(map(os.environ.get, os.environ.get('NEEDS', '').split())): sys.exit('no database')
time.sleep(600 if fault == 'deaf' else float(os.environ.get('BOOT', 0)))
if fault == 'later': threading.Timer(1, os._exit, [3]).start()
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.rfile.read(int(self.headers.get('content-length', 0)))
        if self.path == '/slow': print('slow request', flush=True); time.sleep(8)
        if fault == 'dies-of-check': os._exit(4)
        body = (version + os.environ.get('KEY', '')).encode()
        self.send_response(500 if fault == 'check' else 200); self.send_header('content-length', len(body)); self.end_headers(); self.wfile.write(body)
    do_POST = do_GET
    def log_message(self, *_): pass
socketserver.ThreadingTCPServer.request_queue_size, socketserver.ThreadingTCPServer.allow_reuse_address = 128, True
socketserver.ThreadingTCPServer(('0.0.0.0', int(os.environ.get('PORT', 8080))), Handler).serve_forever()";
const CHECK: &str = "[[http_service.checks]]\npath = \"/\"\ninterval = \"1s\"\ntimeout = \"5s\"\n";

pub(crate) fn config(app: &str, more: &str) -> String {
    format!(
        "app = {app:?}\nprimary_region = \"iad\"\n[processes]\napp = \"python3 server.py\"\n{more}\n\
         [http_service]\ninternal_port = 8080\nprocesses = [\"app\"]\n{CHECK}"
    )
}

pub(crate) fn server(app: App) -> App {
    app.write("server.py", SERVER);
    app.write("fly.toml", config(app.name, ""));
    app
}

#[track_caller]
pub(crate) fn deploy(app: &App, options: &str) -> CommandResult {
    app.skein(&["deploy"].into_iter().chain(options.split(' ')).collect::<Vec<_>>())
}

#[track_caller]
pub(crate) fn json_of(app: &App, line: &str) -> Value {
    serde_json::from_str(&app.skein(&line.split(' ').chain(["--json"]).collect::<Vec<_>>()).expect_success())
        .unwrap()
}

/// The value of `VERSION` in each Machine, once the list has no others than `count` started ones.
#[track_caller]
pub(crate) fn versions(app: &App, count: usize) -> BTreeSet<String> {
    eventually("the Machines run", TIMEOUT, || {
        let machines = app.cluster.machines(app.name);
        let is_settled = machines.len() == count
            && machines.iter().all(|machine| machine["state"] == "started" && machine["cordoned"] == false);
        if is_settled {
            Ok(machines.iter().map(|machine| json_string(&machine["config"]["env"]["VERSION"])).collect())
        } else {
            Err(machines)
        }
    })
}

/// Runs `work` while each node gets `rate` requests a second, a tenth of them POSTs. None may fail. Returns the slowest.
pub(crate) fn under_load(app: &App, rate: u32, work: impl FnOnce()) -> Duration {
    let is_done = AtomicBool::new(false);
    let nodes = app.cluster.node_names();
    let client = |at| {
        let mut slowest = Duration::ZERO;
        let begin = now();
        for number in (1..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
            let request =
                if number % 10 == 0 { Request::post(at, "/", "order") } else { Request::get(at, "/") };
            let sent = now();
            request.expect_success();
            slowest = slowest.max(now() - sent);
            std::thread::sleep((begin + Duration::from_secs(number) / rate).saturating_duration_since(now()));
        }
        slowest
    };
    std::thread::scope(|scope| {
        let done = SetOnDrop(&is_done);
        let endpoints = nodes.iter().map(|node| app.cluster.dedicated_endpoint(app.name, node));
        let clients: Vec<_> = endpoints.map(|at| scope.spawn(move || client(at))).collect();
        work();
        drop(done);
        clients.into_iter().map(|client| client.join().unwrap()).max().unwrap()
    })
}

/// `SKEIN_SCALE=10` makes ten deploys of each kind, and `--nocapture` shows the slowest request.
#[test]
fn strategies_and_broken_versions_fail_no_request() {
    require!(root);
    crate::support::run_with_load();
    let cluster = Cluster::up(&["--regions", "iad,lhr,nrt", "--no-demo", "--isolation", "netns"]);
    let app = server(App::of(Arc::new(cluster), "loaded"));
    deploy(&app, "--regions iad:2,lhr:2,nrt:2 -e VERSION=first").expect_success();
    let slowest = under_load(&app, 67, || {
        for round in 0..scale().ceil() as usize {
            let mut good = String::new();
            for strategy in ["rolling", "canary", "bluegreen"] {
                good = format!("{strategy}{round}");
                deploy(&app, &format!("--strategy {strategy} -e BOOT=2 -e VERSION={good}")).expect_success();
                assert_eq!(versions(&app, 6), [good.clone()].into());
            }
            let strategy = ["rolling", "canary", "bluegreen"][round % 3];
            let fault = ["at-once", "dies-of-check"][round % 2];
            deploy(&app, &format!("--strategy {strategy} -e VERSION=bad -e FAULT={fault}")).refused();
            assert_eq!(versions(&app, 6), [good].into());
        }
    });
    eprintln!("the slowest request took {slowest:?}");
}

#[test]
fn only_machine_is_replaced_without_a_gap_and_survives_each_kind_of_bad_version() {
    require!(root);
    let app = server(App::new("single"));
    deploy(&app, "-e VERSION=1").expect_success();
    let identity = || {
        app.cluster
            .machines("single")
            .iter()
            .map(|machine| (machine["id"].clone(), machine["private_ip"].clone()))
            .collect::<Vec<_>>()
    };
    let before = identity();
    let plan = deploy(&app, "--dry-run").expect_success();
    assert!(
        plan.starts_with("1. create a cordoned surge Machine of group app in iad\n2. send")
            && plan.contains("3. update Machine"),
        "{plan}"
    );
    under_load(&app, 20, || {
        deploy(&app, "-e VERSION=2 -e BOOT=1 --remote-only").expect_success();
        // A crash ends the wait, so it can have as much time as a busy host needs.
        for (fault, seconds, message) in [
            ("at-once", 60, "  no database"),
            ("later", 60, "code 3"),
            ("check", 10, "500"),
            ("deaf", 6, "is not healthy after 6 s"),
        ] {
            let options = format!("-e VERSION=bad -e FAULT={fault} --wait-timeout {seconds}s");
            let error = deploy(&app, &options).refused();
            assert!(
                [message, "booting bad", "runs v2 again", "--copy"].iter().all(|text| error.contains(text)),
                "{fault}: {error}"
            );
        }
    });
    assert_eq!((versions(&app, 1), identity()), (["2".to_owned()].into(), before));
    let events = app.cluster.machines("single")[0]["events"].as_array().unwrap().clone();
    assert_eq!(events.iter().filter(|event| event["type"] == "launch").count(), 2, "{events:?}");
}

#[test]
fn failed_release_is_undone_or_kept_and_earlier_ones_can_return() {
    require!(root);
    let app = server(App::new("history"));
    app.write(
        "fly.toml",
        config("history", "[deploy]\nrelease_command = \"true\"\nstrategy = \"immediate\""),
    );
    deploy(&app, "--ha -e VERSION=1").expect_success();
    deploy(&app, "--copy -e VERSION=2").expect_success();
    let error = deploy(&app, "--copy -e VERSION=3 -e FAULT=at-once").refused();
    assert!(error.contains("the release command is not undone") && !error.contains("in place"), "{error}");
    assert_eq!(versions(&app, 2), ["2".to_owned()].into());
    app.skein(&["releases", "rollback"]).expect_success();
    assert_eq!(app.page(), "1");
    deploy(&app, "--no-rollback -e VERSION=5 -e FAULT=check --wait-timeout 2").refused();
    assert_eq!(versions(&app, 2), ["5".to_owned()].into());
    let statuses: Vec<_> = json_of(&app, "releases")
        .as_array()
        .unwrap()
        .iter()
        .map(|release| json_string(&release["status"]))
        .collect();
    assert_eq!(statuses, ["failed", "complete", "rolled_back", "complete", "complete"]);
    let digest = json_string(&json_of(&app, "images list")[0]["digest"]);
    assert!(app.skein(&["images", "remove", &digest]).refused().contains("a release that is kept needs it"));
    assert!(app.skein(&["releases", "rollback", "3"]).refused().contains("no such complete release"));
}

#[test]
fn machine_check_and_volumes_decide_whether_a_deploy_goes_on() {
    require!(root);
    let app = server(App::new("checked"));
    let check = "[[machine_checks]]\ncommand = [\"curl -sf http://[$FLY_TEST_MACHINE_IP]:8080 | grep good\"]";
    app.write(
        "server.py",
        SERVER.replace("'0.0.0.0'", "'::'").replace(
            "\nsocketserver.ThreadingTCPServer((",
            "\nsocketserver.ThreadingTCPServer.address_family = 10\nsocketserver.ThreadingTCPServer((",
        ),
    );
    app.write("fly.toml", config("checked", check));
    deploy(&app, "-e VERSION=good").expect_success();
    let error = deploy(&app, "-e VERSION=wrong").refused();
    assert!(error.contains("the machine check of"), "{error}");
    app.write("fly.toml", config("checked", &format!("{check}\nkill_signal = \"SIGDONUT\"")));
    let error = deploy(&app, "-e VERSION=good").refused();
    assert!(error.contains("SIGDONUT") && !error.contains("has begun"), "{error}");
    app.write("fly.toml", config("checked", "[mounts]\nsource = \"data\"\ndestination = \"/data\""));
    for strategy in ["canary", "bluegreen"] {
        assert!(deploy(&app, &format!("--strategy {strategy}")).refused().contains("volumes"));
    }
    assert_eq!(app.page(), "good");
}

#[test]
fn machine_check_that_takes_too_long_gets_its_kill_signal() {
    require!(root);
    let app = App::new("overdue");
    let check = "[[machine_checks]]\nkill_signal = \"SIGUSR1\"\nkill_timeout = \"20s\"\n\
                 command = [\"sh\", \"-c\", \"trap 'echo signal $((5 + 5)); exit' USR1; sleep 600 & wait\"]";
    app.write("fly.toml", format!("app = \"overdue\"\n[processes]\napp = \"sleep 600\"\n{check}"));
    let error = deploy(&app, "--wait-timeout 8s").refused();
    assert!(error.contains("was ended after 8 s") && error.contains("signal 10"), "{error}");
}

#[test]
fn command_that_loses_the_answer_about_its_release_begins_no_second_one() {
    let cluster = Cluster::up(&["--regions", "iad"]);
    let api = &cluster.up_output["api"];
    let (url, was_lost) = lose_one_answer(&json_string(&api["url"]), b"POST /skein/v1/apps/hello/releases");
    let mut scale = cluster.environment.command();
    scale.env("SKEIN_API_URL", url).env("SKEIN_API_TOKEN", json_string(&api["token"]));

    run(scale.args(["scale", "count", "2", "-a", "hello"]), COMMAND_TIMEOUT).expect_success();

    assert!(was_lost.load(Ordering::Relaxed));
    assert_eq!(cluster.skein_json(&["releases", "-a", "hello", "--json"])[0]["number"], 2);
    assert_eq!(cluster.machines("hello").len(), 2);
}

/// Starts a proxy to `url` that closes the connection instead of answering the first request that begins with `request`.
/// Returns its URL, and whether that has happened.
fn lose_one_answer(url: &str, request: &'static [u8]) -> (String, Arc<AtomicBool>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let was_lost = Arc::new(AtomicBool::new(false));
    let result = (format!("http://{}", listener.local_addr().unwrap()), Arc::clone(&was_lost));
    let address = url.trim_start_matches("http://").to_owned();
    std::thread::spawn(move || {
        for client in listener.incoming() {
            let sockets = Arc::new((client.unwrap(), TcpStream::connect(&address).unwrap()));
            let answers = Arc::clone(&sockets);
            let was_lost = Arc::clone(&was_lost);
            std::thread::spawn(move || std::io::copy(&mut &answers.1, &mut &answers.0));
            std::thread::spawn(move || {
                let mut bytes = [0; 4_096];
                while let Ok(count @ 1..) = (&sockets.0).read(&mut bytes) {
                    if bytes.starts_with(request) && !was_lost.swap(true, Ordering::Relaxed) {
                        sockets.0.shutdown(Shutdown::Write).unwrap();
                    }
                    (&sockets.1).write_all(&bytes[..count]).unwrap();
                }
            });
        }
    });
    result
}

#[test]
fn verbs_scale_and_change_an_app() {
    require!(root);
    let app = server(App::new("verbs"));
    app.write("fly.toml", config("verbs", "[deploy]\nstrategy = \"immediate\""));
    deploy(&app, "--copy -e VERSION=1").expect_success();
    let first = app.machine();
    let text = |line: &str| app.skein(&line.split(' ').collect::<Vec<_>>()).expect_success();
    assert_eq!(
        json_of(&app, "scale count 3 --region iad,lhr")["app"]["regions"],
        json!({"iad": 2, "lhr": 1})
    );
    assert!(app.skein(&["scale", "count", "10000"]).refused().contains("at most 500"));
    assert_eq!(json_of(&app, "scale count app=1")["app"]["regions"], json!({"iad": 1}));
    assert_eq!(json_of(&app, "scale vm shared-cpu-2x --vm-memory 1gb")["app"]["guest"]["memory_mb"], 1024);
    assert!(
        text("services list").contains("443 => 8080")
            && text("config env").contains("VERSION")
            && text("version").starts_with("skein ")
    );
    assert!(text("status --all").contains("destroyed"));

    let bytes: Vec<u8> = (0..600_000_u32).map(|number| (number % 251) as u8).collect();
    app.write("sent", &bytes);
    app.skein(&["ssh", "sftp", "put", "sent", "/tmp/a b;"]).expect_success();
    app.skein(&["ssh", "sftp", "get", "/tmp/a b;", "received"]).expect_success();
    assert!(fs::read(app.directory.join("received")).unwrap() == bytes);
    assert!(app.skein(&["ssh", "sftp", "get", "/missing"]).refused().contains("no file"));
    assert_eq!(
        app.skein(&["ssh", "console", "--pty=false", "-C", "printenv FLY_VM_MEMORY_MB"]).expect_success(),
        "1024\n"
    );
    let console = app.skein(&["console", "-C", "sh -c 'echo $VERSION $FLY_MACHINE_ID'"]).expect_success();
    assert!(console.starts_with("1 ") && !console.contains(&first), "{console}");

    let clone = json_string(&json_of(&app, &format!("m clone {} -r lhr", app.machine()))["id"]);
    text(&format!("m update {clone} -e VERSION=own"));
    text(&format!("m kill {clone}"));
    eventually("the process is killed", TIMEOUT, || {
        Some(text(&format!("m status {clone}")))
            .filter(|status| !status.contains("signal 9"))
            .map_or(Ok(()), Err)
    });
    assert_eq!(versions(&app, 2), ["1", "own"].map(str::to_owned).into());
    assert_eq!(app.skein(&["apps", "restart"]).stderr.matches("was restarted").count(), 2);
    assert_eq!(json_of(&app, "scale count 0")["app"]["count"], 0);
}

#[test]
fn organization_gets_nothing_of_the_operators_release() {
    require!(root);
    let app = server(App::new("guarded"));
    app.skein(&["orgs", "create", "guarded"]).expect_success();
    let token = app.skein(&["tokens", "create", "-o", "guarded"]).expect_success();
    deploy(&app, "-o guarded -e VERSION=1").expect_success();
    deploy(&app, "--strategy immediate -e VERSION=2").expect_success();
    let call = |path: &str, body: Value| {
        app.cluster.api("POST", path).with_token(token.trim()).body(body.to_string()).reply()
    };
    let machines = "/v1/apps/guarded/machines";
    let releases = "/skein/v1/apps/guarded/releases";
    let metadata = json!({"fly_platform_version": "v2", "skein_release": "1"});
    let forged =
        call(machines, json!({"config": {"init": {"exec": ["sleep", "600"]}, "metadata": metadata}}))
            .field("id");
    assert_eq!(
        call(&format!("{machines}/{forged}/metadata/skein_role"), json!({"value": "deputy"})).status,
        400
    );
    let forged_config =
        || app.cluster.api("GET", &format!("{machines}/{forged}")).expect_success().json()["config"].take();
    assert_eq!(call(releases, json!({"kind": "count", "counts": {"app": 3}, "regions": []})).status, 200);
    let error = eventually("the release fails", TIMEOUT, || {
        let latest = json_of(&app, "releases")[0].take();
        if latest["status"] == "rolled_back" { Ok(json_string(&latest["error"])) } else { Err(latest) }
    });
    assert!(error.contains("the directory and the PATH"), "{error}");
    assert_eq!(forged_config()["init"]["exec"][0], "sleep");
}

#[test]
fn deploys_do_not_interleave_and_outlive_their_client() {
    require!(root);
    let app = server(App::new("orphan"));
    deploy(&app, "--regions iad,lhr -e VERSION=1").expect_success();
    let client = ChildGuard::start(
        app.command(&["deploy", "-e", "VERSION=2"]).stdout(Stdio::null()).stderr(Stdio::null()),
    );
    eventually("the release has begun", TIMEOUT, || {
        Some(json_of(&app, "releases")).filter(|all| all[0]["number"] != 2).map_or(Ok(()), Err)
    });
    drop(client);
    let third = deploy(&app, "-e VERSION=3 -e FAULT=at-once").refused();
    assert!(third.contains("runs v2 again"), "{third}");
    assert_eq!(versions(&app, 2), ["2".to_owned()].into());
}

#[test]
fn release_waits_for_a_node_that_is_alive_but_answers_slowly() {
    require!(root);
    let cluster = Cluster::up(&["--regions", "iad,lhr", "--no-demo", "--isolation", "netns"]);
    let app = server(App::of(Arc::new(cluster), "distant"));
    // Each answer about the Machine has its environment, and so takes about 5 s.
    let version = "x".repeat(60_000);
    app.skein(&["chaos", "inject", "--one-way", "rate", "lhr", "iad", "100kbit"]).expect_success();

    let mut command = app.command(&["deploy", "--regions", "lhr", "-e", &format!("VERSION={version}")]);
    run(&mut command, COMMAND_TIMEOUT * 2).expect_success();

    app.skein(&["chaos", "heal"]).expect_success();
    assert_eq!(versions(&app, 1), [version].into());
}

#[test]
fn machines_of_one_region_are_spread_over_its_nodes() {
    let cluster = Cluster::up(&["--regions", "iad,iad,iad"]);
    let nodes: BTreeSet<_> =
        cluster.machines("hello").iter().map(|machine| json_string(&machine["node"])).collect();
    assert_eq!(nodes.len(), 3, "{nodes:?}");
}

#[test]
fn machines_of_an_earlier_deploy_get_a_first_release_without_a_restart() {
    let app = App::of(Cluster::shared(&["--regions", "iad", "--no-demo"]), "earlier");
    app.skein(&["apps", "create", "earlier"]).expect_success();
    let machine = json_of(&app, "machines run -m fly_platform_version=v2 --image skein/hello");
    eventually("the app has a release", TIMEOUT, || {
        Some(json_of(&app, "releases")).filter(|all| all[0]["is_current"] != true).map_or(Ok(()), Err)
    });
    assert_eq!(json_of(&app, "scale count 2")["app"]["count"], 2);
    assert_eq!(
        json_of(&app, &format!("machines status {}", json_string(&machine["id"])))["events"],
        machine["events"]
    );
}

#[test]
fn standby_steps_in_and_a_schedule_starts_a_machine() {
    let cluster = Cluster::up(&["--regions", "iad,lhr,nrt", "--no-demo"]);
    cluster.skein(&["apps", "create", "jobs"]).expect_success();
    let create = |region: &str, mut config: Value| {
        config["init"] = json!({"exec": ["sleep", "600"]});
        let body = json!({"region": region, "skip_launch": config["schedule"].is_string(), "config": config});
        cluster.api("POST", "/v1/apps/jobs/machines").body(body.to_string()).reply()
    };
    assert_eq!(
        [json!({"schedule": "often"}), json!({"standbys": ["?"]})].map(|config| create("iad", config).status),
        [422, 422]
    );
    let watched = create("nrt", json!({})).field("id");
    let [standby, hourly] = [("iad", json!({"standbys": [watched]})), ("lhr", json!({"schedule": "hourly"}))]
        .map(|(region, config)| create(region, config).field("id"));
    let path = |id: &str| format!("/v1/apps/jobs/machines/{id}");
    let expect_start = |id: &str| {
        cluster
            .api("GET", &format!("{}/wait?state=started&timeout=30", path(id)))
            .timeout(TIMEOUT * 2)
            .expect_success()
    };
    assert_eq!(cluster.api("GET", &path(&standby)).expect_success().field("state"), "created");
    cluster.kill("nrt-1");
    expect_start(&standby);
    assert_eq!(cluster.api("GET", &path(&hourly)).expect_success().field("state"), "created");
    cluster.skein(&["chaos", "inject", "skew lhr-1 +61m"]).expect_success();
    expect_start(&hourly);
}

#[test]
fn server_that_was_away_gets_the_release_and_the_secrets_although_all_others_have_restarted() {
    require!(root);
    let rig = Rig::new();
    let (laptop, mut servers) = rig.cluster(["iad", "lhr", "nrt"], "");
    laptop.write("/home/shop/server.py", SERVER);
    laptop.write("/home/shop/fly.toml", config("shop", "[deploy]\nstrategy = \"immediate\""));
    laptop.sh("cd /home/shop; skein deploy --regions iad,lhr,nrt -e VERSION=1").expect_success();
    let watched = &laptop
        .json("skein apps create jobs; skein machines run -a jobs -r nrt --json --image skein/hello")["id"];
    let standby =
        &laptop.json(&format!("skein machines clone {watched} -r iad --standby-for {watched} --json"))["id"];
    servers.iter_mut().for_each(|server| server.power_off());
    servers[..2].iter_mut().for_each(|server| rig.power_on(server));
    std::thread::scope(|scope| {
        servers[..2].iter().for_each(|server| drop(scope.spawn(|| server.start_node())))
    });
    eventually("the cluster store works", TIMEOUT, || {
        Some(laptop.sh("skein apps create probe"))
            .filter(|result| !result.status.success())
            .map_or(Ok(()), Err)
    });
    let listed = laptop.json("skein machines list -a shop --json");
    let absent: Vec<_> =
        listed.as_array().unwrap().iter().filter(|machine| machine["host_status"] == "unreachable").collect();
    assert!(absent.len() == 1 && absent[0]["node"] == "nrt-1", "{listed}");
    let deployed = laptop.json("cd /home/shop; skein deploy -e VERSION=2 --json");
    assert_eq!(deployed["skipped"], json!([{"machine": absent[0]["id"], "node": "nrt-1", "deferred": true}]));
    laptop.sh("skein secrets set -a shop KEY=secret").expect_success();
    eventually("the standby of a Machine on the absent server runs", TIMEOUT, || {
        let machine = laptop.json(&format!("skein machines status {standby} -a jobs --json"));
        if machine["state"] == "started" { Ok(()) } else { Err(machine) }
    });
    rig.power_on(&mut servers[2]);
    servers[2].start_node();
    eventually("the release has reached all nodes", TIMEOUT, || {
        Some(laptop.json("skein releases -a shop --json"))
            .filter(|all| all[0]["behind"] != json!({}))
            .map_or(Ok(()), Err)
    });
    eventually("the Machine has the release and the secret", TIMEOUT, || {
        let variables =
            laptop.sh(&format!("skein machines exec {} -a shop -- printenv VERSION KEY", absent[0]["id"]));
        if variables.stdout == "2\nsecret\n" { Ok(()) } else { Err(variables) }
    });
}
