//! WebSockets with `websockets` (PyPI) as client and server: messages of all sizes through two nodes, and the
//! close code when the Machine or the edge stops.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::install;
use crate::support::process::{ChildGuard, run};
use crate::support::{Cluster, TIMEOUT, eventually, skipped};

/// A client that exchanges messages and then waits until its connection is closed.
struct WebSocketClient {
    process: ChildGuard,
    output: PathBuf,
}

impl WebSocketClient {
    fn start(python: &Path, client: &Path, edge: &str, output: PathBuf) -> Self {
        let mut command = Command::new(python);
        command.arg(client).args([edge, "wait"]).stdin(Stdio::null()).stderr(Stdio::inherit());
        let process = ChildGuard::start(command.stdout(File::create(&output).unwrap()));
        Self { process, output }
    }

    fn wait_for_output(&mut self, expected: &str) {
        eventually(expected, TIMEOUT * 4, || {
            let text = fs::read_to_string(&self.output).unwrap();
            let ended = self.process.0.try_wait().unwrap();
            assert!(
                text.contains(expected) || ended.is_none(),
                "the client ended with {ended:?} and printed {text:?}"
            );
            if text.contains(expected) { Ok(()) } else { Err(text) }
        });
    }
}

#[test]
fn websockets_close_with_1012_when_their_machine_or_edge_stops() {
    let cluster = Cluster::up(&["--regions", "iad,lhr", "--no-demo"]);
    let directory = cluster.environment.path();
    let python = match install::python_packages(&["websockets==17.4"], &directory.join("venv")) {
        Ok(python) => python,
        Err(reason) => return skipped("WebSockets", &reason),
    };
    let server = install::python_program("ws_machine.py", directory);
    let client = install::python_program("ws_client.py", directory);
    cluster.skein(&["apps", "create", "talk"]).expect_success();
    let run_args = ["machine", "run", "-a", "talk", "--region", "lhr", "--port", "80:8080/tcp:http", "--"];
    let command = [python.to_str().unwrap(), server.to_str().unwrap()];
    cluster.skein(&[&run_args[..], &command].concat()).expect_success();
    cluster.skein(&["ips", "allocate-v6", "-a", "talk"]).expect_success();
    let edges = ["iad-1", "lhr-1"].map(|node| cluster.dedicated_endpoint("talk", node).to_string());
    eventually("the Machine listens", TIMEOUT, || {
        let result = run(Command::new(&python).arg(&client).arg(&edges[0]), TIMEOUT * 4);
        if result.status.success() { Ok(()) } else { Err(result.stderr) }
    });

    let mut clients = edges.each_ref().map(|edge| {
        WebSocketClient::start(
            &python,
            &client,
            edge,
            directory.join(format!("said-{}", edge.replace(':', "-"))),
        )
    });
    clients.iter_mut().for_each(|client| client.wait_for_output("talked"));
    cluster.skein(&["node", "drain", "iad-1"]).expect_success();
    clients[0].wait_for_output("closed 1012");
    assert!(
        !fs::read_to_string(&clients[1].output).unwrap().contains("closed"),
        "clients of the other edge stay connected"
    );
    cluster.skein(&["node", "undrain", "iad-1"]).expect_success();

    let mut new_client = WebSocketClient::start(&python, &client, &edges[0], directory.join("said-again"));
    new_client.wait_for_output("talked");
    let id = cluster.machines_in("talk", "lhr")[0].clone();
    cluster.skein(&["machines", "stop", &id]).expect_success();
    new_client.wait_for_output("closed 1012");
    clients[1].wait_for_output("closed 1012");
}
