//! Tests of an app that is deployed from its directory: command, user, secrets, volumes, release command and
//! log.

use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use crate::support::cluster::{TestEnvironment, User, json_string};
use crate::support::node::Node;
use crate::support::process::{CommandResult, pids_with_env, program, run};
use crate::support::{Cluster, Request, TIMEOUT, eventually, skipped};

/// A Python server that reports its user, directory and secret, and counts its starts in a file on its volume.
const SERVER: &str = r#"
import http.server, json, os
data = "/data"
open(data + "/starts", "a").write("x")
print("started", flush=True)
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        told = {"user": os.getuid(), "folder": os.getcwd(), "key": os.environ.get("API_KEY"),
                "starts": len(open(data + "/starts").read())}
        self.send_response(200); self.end_headers(); self.wfile.write(json.dumps(told).encode())
    def log_message(self, *_): pass
http.server.HTTPServer(("0.0.0.0", 8080), Handler).serve_forever()
"#;

/// Creates a project with a `Procfile`. If the test runs as root, an ordinary user owns the directory.
fn project(environment: &TestEnvironment, release: &str) -> PathBuf {
    let directory = environment.path().join("project");
    fs::create_dir(&directory).unwrap();
    fs::write(directory.join("server.py"), SERVER).unwrap();
    fs::write(directory.join("Procfile"), "web: /usr/bin/python3 server.py\n").unwrap();
    write_config(&directory, release);
    if nix::unistd::geteuid().is_root() {
        chown(&directory, Some(12_345), Some(12_345)).unwrap();
    }
    directory
}

fn write_config(directory: &Path, release: &str) {
    let text = format!(
        "app = \"own\"\nprimary_region = \"iad\"\n[deploy]\nrelease_command = {release:?}\n[http_service]\n\
         internal_port = 8080\n[[mounts]]\nsource = \"data\"\ndestination = \"/data\"\n\
         snapshot_retention = 14\n"
    );
    fs::write(directory.join("fly.toml"), text).unwrap();
}

/// Runs `skein` in a directory.
fn skein_in(cluster: &Cluster, directory: &Path, args: &[&str]) -> CommandResult {
    let mut skein = cluster.environment.command();
    run(skein.current_dir(directory).args(["--cluster", cluster.name()]).args(args), TIMEOUT * 3)
}

#[test]
fn app_runs_from_its_directory_with_secrets_and_a_volume() {
    require!(root);
    let environment = TestEnvironment::new();
    let directory = project(&environment, "sh -c 'echo $RELEASE_COMMAND migrated'");
    let cluster = Cluster::up_as_user(User::Root, &["--regions", "iad", "--no-demo"]);
    let run_skein = |args: &[&str]| skein_in(&cluster, &directory, args);
    let app_state = || Request::get(cluster.dedicated_endpoint("own", "iad-1"), "/").expect_success().json();

    let deployed = run_skein(&["deploy"]);
    assert!(deployed.status.success(), "{}", deployed.stderr);
    assert!(
        deployed.stderr.contains("as Procfile says") && deployed.stderr.contains("1 migrated"),
        "{}",
        deployed.stderr
    );
    let first = app_state();
    assert_eq!(json_string(&first["folder"]), directory.canonicalize().unwrap().to_str().unwrap());
    assert_eq!(first["user"], fs::metadata(&directory).unwrap().uid());
    assert_eq!((&first["starts"], &first["key"]), (&json!(1), &Value::Null));

    let volumes = cluster.api("GET", "/v1/apps/own/volumes").expect_success().json();
    assert_eq!(volumes[0]["snapshot_retention"], 14, "{volumes}");

    run_skein(&["secrets", "set", "API_KEY=hunter2"]).expect_success();
    let second = app_state();
    assert_eq!((&second["starts"], &second["key"]), (&json!(2), &json!("hunter2")));
    let listed = run_skein(&["secrets", "list"]).expect_success();
    assert!(listed.contains("API_KEY") && !listed.contains("hunter2"), "{listed}");
    // A section without effect is also named if it was added after the first deploy.
    let config = directory.join("fly.toml");
    let metrics = "[metrics]\nport = 9091\npath = \"/metrics\"\n";
    fs::write(&config, fs::read_to_string(&config).unwrap() + metrics).unwrap();
    let deployed = run_skein(&["deploy"]);
    assert!(
        deployed.status.success() && deployed.stderr.contains("without effect here: metrics"),
        "{}",
        deployed.stderr
    );
    assert_eq!(app_state()["starts"], 3, "the file is on a volume");

    // A failing release command changes nothing.
    write_config(&directory, "sh -c 'echo no database; exit 3'");
    let failed = run_skein(&["deploy"]).refused();
    assert!(failed.contains("exited with code 3") && failed.contains("no database"), "{failed}");
    assert_eq!(app_state()["starts"], 3);
    assert_eq!(cluster.machines("own").len(), 1, "the Machine of the release command is removed");

    let log = run_skein(&["logs"]).expect_success();
    assert_eq!(log.matches("started").count(), 3, "{log}");
    assert!(log.contains("no database"), "the log of the removed Machine is kept: {log}");
    let lines: Vec<Value> = run_skein(&["logs", "--json"])
        .expect_success()
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    assert!(lines.iter().all(|line| line["region"] == "iad" && line["app"] == "own"), "{lines:?}");

    // No file of the cluster contains the secret in plain text.
    let state = cluster.environment.path().join("state");
    let found = run(std::process::Command::new("grep").args(["-rl", "hunter2"]).arg(state), TIMEOUT);
    assert_eq!(found.stdout, "", "no file contains the secret");
}

#[test]
fn app_runs_in_the_directory_whose_files_its_dockerfile_copies_to_workdir_one_by_one() {
    require!("python3");
    let cluster = Cluster::up(&["--regions", "iad", "--no-demo"]);
    let directory = cluster.environment.path().join("project");
    fs::create_dir_all(directory.join("backend")).unwrap();
    let dockerfile = "FROM a\nWORKDIR /code\nCOPY backend/main.py .\nCOPY backend/greeting .\n\
                      CMD [\"python3\", \"main.py\"]";
    for (name, text) in [
        ("fly.toml", "app = 'own'"),
        ("Dockerfile", dockerfile),
        ("backend/main.py", "import signal; print(open('greeting').read(), flush=True); signal.pause()"),
        ("backend/greeting", "hello from the backend"),
    ] {
        fs::write(directory.join(name), text).unwrap();
    }

    skein_in(&cluster, &directory, &["deploy"]).expect_success();

    eventually("the app has read its file", TIMEOUT, || {
        let logs = cluster.skein(&["logs", "-a", "own"]).expect_success();
        if logs.contains("hello from the backend") { Ok(()) } else { Err(logs) }
    });
}

#[test]
fn ssh_console_works_and_streams_to_outside_addresses_are_refused() {
    if program("tty").is_none() {
        return skipped("terminal", "there is no tty");
    }
    let cluster = Cluster::up(&["--regions", "iad,lhr"]);
    let run_in_console = |command: &str| {
        let mut skein = cluster.environment.command();
        skein.args([
            "--cluster",
            cluster.name(),
            "ssh",
            "console",
            "-a",
            "hello",
            "-r",
            "lhr",
            "--pty",
            "-C",
            command,
        ]);
        run(skein.stdin(std::process::Stdio::null()), TIMEOUT)
    };
    let result = run_in_console("sh -c 'tty; echo $FLY_REGION; exit 7'");
    assert_eq!(result.status.code(), Some(7), "{result:?}");
    assert!(result.stdout.contains("/dev/pts/") && result.stdout.contains("lhr"), "{result:?}");
    let missing = run_in_console("no-such-program");
    assert!(missing.status.code() == Some(127) && missing.stderr.contains("no-such-program"), "{missing:?}");

    // The stream API needs an HTTP upgrade and refuses addresses outside the private network.
    let path = "/skein/v1/connect?app=hello&port=8080";
    let plain = cluster.api("POST", path).reply();
    assert_eq!(plain.status, 426, "{plain:?}");
    let outside = cluster.api("POST", "/skein/v1/connect?app=hello&port=80&host=::1");
    let outside = outside.header("connection", "upgrade").header("upgrade", "skein-stream").reply();
    assert_eq!(outside.status, 422, "only the private network is reached: {outside:?}");
}

/// On servers, each API usually listens on loopback only, so the command line cannot connect to the Machine's node.
#[test]
fn terminal_in_a_machine_of_another_node_needs_only_one_api() {
    let environment = TestEnvironment::new();
    let directory = |region: &str| {
        let directory = environment.path().join(region);
        fs::create_dir(&directory).unwrap();
        directory
    };
    let first = Node::start(&environment, &directory("iad"), "bootstrap = true");
    let token =
        json_string(&first.call_as_operator("POST", "/skein/v1/join_tokens", json!({"uses": 1}))["token"]);
    let _second = Node::start_in(&environment, &directory("lhr"), "lhr", &format!("join = {token:?}"));
    first.call_as_operator("POST", "/v1/apps", json!({"app_name": "remote", "org_slug": "personal"}));
    let machine = json!({"region": "lhr", "config": {"image": "skein/hello"}}).to_string();
    let id = eventually("the second node has a Machine", TIMEOUT, || {
        let create = first.call(&first.operator, "POST", "/v1/apps/remote/machines");
        let reply = create.body(machine.as_str()).reply();
        if reply.status == 200 { Ok(reply.field("id")) } else { Err(reply.text()) }
    });
    let path = format!("/v1/apps/remote/machines/{id}");
    first.call_as_operator("GET", &format!("{path}/wait?state=started&timeout=30"), Value::Null);

    let mut skein = environment.command();
    skein.env("SKEIN_API_URL", format!("http://{}", first.api)).env("SKEIN_API_TOKEN", &first.operator);
    skein.args(["ssh", "console", "-a", "remote", "-C", "sh -c 'echo region $FLY_REGION; exit 7'"]);
    let result = run(skein.stdin(std::process::Stdio::null()), TIMEOUT);
    assert_eq!(result.status.code(), Some(7), "{result:?}");
    assert!(result.stdout.contains("region lhr"), "{result:?}");

    // The response is the output of the command and then its exit code.
    let terminal = format!("/skein/v1/machines/{id}/terminal?command=sh&command=-c&command=exit%207");
    let open = first.call(&first.operator, "POST", &terminal);
    let open = open.header("connection", "upgrade").header("upgrade", "skein-stream");
    let reply = open.reply();
    assert!(reply.status == 101 && reply.text().ends_with('7'), "{reply:?}");

    first.call_as_operator("POST", &format!("{path}/stop"), json!({}));
    eventually("the Machine's node refuses a terminal", TIMEOUT, || match open.reply() {
        reply if reply.status == 412 && reply.text().contains("failed_precondition") => Ok(()),
        reply => Err(reply),
    });
}

/// The node is terminated and started again, as `systemctl restart` does.
#[test]
fn machines_keep_running_while_their_node_restarts() {
    let environment = TestEnvironment::new();
    let directory = environment.path().join("node");
    fs::create_dir(&directory).unwrap();
    let settings = "bootstrap = true\nadopt_grace_ms = 20000";
    let node = Node::start(&environment, &directory, settings);
    node.call_as_operator("POST", "/v1/apps", json!({"app_name": "kept", "org_slug": "personal"}));
    let machine =
        node.call_as_operator("POST", "/v1/apps/kept/machines", json!({"config": {"image": "skein/hello"}}));
    let id = json_string(&machine["id"]);
    let path = format!("/v1/apps/kept/machines/{id}");
    node.call_as_operator("GET", &format!("{path}/wait?state=started&timeout=30"), Value::Null);
    let process = pids_with_env("FLY_MACHINE_ID", &id);
    node.terminate();
    assert_eq!(pids_with_env("FLY_MACHINE_ID", &id), process, "the Machine runs without its node");
    let node = Node::start(&environment, &directory, settings);
    node.call_as_operator("GET", &format!("{path}/wait?state=started&timeout=30"), Value::Null);
    assert_eq!(pids_with_env("FLY_MACHINE_ID", &id), process, "the restarted node has adopted the Machine");
    node.call_as_operator("DELETE", &format!("{path}?force=true"), Value::Null);
    node.stop();
}

/// Reports its variables, and needs some time to end after a signal.
const GRACEFUL_APP: &str = "
import os, signal, sys, time
def end(number, _):
    print('got', signal.Signals(number).name, flush=True); time.sleep(0.3); print('saved', flush=True); sys.exit(0)
for number in signal.SIGINT, signal.SIGTERM: signal.signal(number, end)
print('runs', os.environ['MODE'], os.environ['FLY_IMAGE_REF'], flush=True)
while True: time.sleep(60)";

#[test]
fn app_behind_a_shell_gets_the_variables_and_the_stop_signal_of_its_dockerfile() {
    require!("python3");
    let cluster = Cluster::up(&["--regions", "iad,lhr", "--no-demo"]);
    let directory = cluster.environment.path().join("project");
    fs::create_dir(&directory).unwrap();
    // `npm start` puts a shell of its own in front of the script.
    let npm = "#!/usr/bin/env python3\nimport os; os.execv('/usr/bin/python3', ['npm start', '-c', \
               'import subprocess; subprocess.run(\"python3 app.py; echo next\", shell=True)'])";
    for (name, text) in [
        ("fly.toml", "app = \"own\"\n[deploy]\nrelease_command = \"sh /app/release.sh\"\n"),
        ("release.sh", "echo release in $MODE"),
        ("app.py", GRACEFUL_APP),
        ("npm", npm),
    ] {
        crate::support::process::write_program(&directory.join(name), text);
    }
    let mut images = std::collections::BTreeSet::new();
    for (signal, command) in [("SIGTERM", "A=1 python3 /app/app.py; echo next"), ("SIGINT", "./npm start")] {
        let dockerfile =
            format!("FROM a\nWORKDIR /app\nENV MODE=for-{signal}\nSTOPSIGNAL {signal}\nCMD {command}\n");
        fs::write(directory.join("Dockerfile"), dockerfile).unwrap();
        let deployed = skein_in(&cluster, &directory, &["deploy", "--regions", "iad,lhr"]);
        assert!(deployed.stderr.contains(&format!("release in for-{signal}")), "{deployed:?}");
        let lines_with = |text: &str| {
            let logs = cluster.skein(&["logs", "-a", "own"]).expect_success();
            logs.lines().filter_map(|line| Some(line.split_once(text)?.1.to_owned())).collect::<Vec<_>>()
        };
        let started = eventually("both Machines run", TIMEOUT, || {
            let lines = lines_with(&format!("runs for-{signal} skein/command:deployment-"));
            if lines.len() == 2 { Ok(lines) } else { Err(lines) }
        });
        assert!(
            started[0] == started[1] && images.insert(started[0].clone()),
            "one id per deploy: {started:?}"
        );
        for machine in cluster.machines("own") {
            cluster.skein(&["machines", "stop", &json_string(&machine["id"])]).expect_success();
        }
        let counts = [&format!("got {signal}"), "saved", "next"].map(|text| lines_with(text).len());
        assert_eq!(counts, [2, 2 * images.len(), 0], "{:?}", lines_with(""));
    }
}
