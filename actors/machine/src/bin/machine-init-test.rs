//! A binary for the tests of this crate, which is never installed. Its first argument selects the role:
//! `machine-init` (as `skein machine-init`), a sample app (`hello`), a node that tests can kill (`node`), or
//! a check for namespaces (`probe`).

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use skein_cluster::local;
use skein_machine::{Machines, MachinesConfig, OWN_PROGRAM, isolation};
use skein_model::NodeNumber;
use skein_model::isolation::Isolation;
use skein_model::machine::MachineState;
use skein_storage::store::Store;
use tokio::io::AsyncBufReadExt as _;

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = args.iter().map(String::as_str).collect();
    match words.as_slice() {
        ["machine-init", ..] => skein_machine::machine_init_main(),
        ["hello", port @ ..] => hello(port.first().copied()),
        ["node", dir, grace_ms, isolation] => match (grace_ms.parse(), *isolation) {
            (Ok(grace_ms), "netns") => {
                node(Path::new(dir), Duration::from_millis(grace_ms), Isolation::Netns)
            }
            (Ok(grace_ms), _) => node(Path::new(dir), Duration::from_millis(grace_ms), Isolation::Portable),
            (Err(_), _) => ExitCode::from(64),
        },
        ["probe"] => probe(),
        _ => ExitCode::from(64),
    }
}

/// Answers requests with 200. Environment variables change this: the status is 500 while the file that `FAIL`
/// names exists, and alternates between 200 and 500 with `FLAP`. With `MUTE` no request is answered. The app
/// listens on the address `HOST`, which is loopback by default. With `AFTER` it first waits until the file of
/// that name exists.
fn hello(port: Option<&str>) -> ExitCode {
    let env = |key: &str| std::env::var_os(key).and_then(|value| value.into_string().ok());
    let port = env("PORT").or(port.map(str::to_owned)).and_then(|port| port.parse::<u16>().ok()).unwrap_or(0);
    while env("AFTER").is_some_and(|file| !Path::new(&file).exists()) {
        std::thread::sleep(Duration::from_millis(5));
    }
    let Ok(listener) = TcpListener::bind((env("HOST").as_deref().unwrap_or("127.0.0.1"), port)) else {
        return ExitCode::from(2);
    };
    let fail = env("FAIL").map(PathBuf::from);
    let flaps = env("FLAP").is_some();
    let mute = env("MUTE").is_some();
    let mut turn = 0;
    let mut open_connections = Vec::new();
    for mut stream in listener.incoming().flatten() {
        if mute {
            open_connections.push(stream);
            continue;
        }
        let failing = fail.as_ref().is_some_and(|file| file.exists()) || (flaps && turn % 2 == 1);
        let status = if failing { 500 } else { 200 };
        let mut line = String::new();
        // A client that closed its connection gets no answer.
        if !BufReader::new(&stream).read_line(&mut line).is_ok_and(|read| read > 0) {
            continue;
        }
        turn += 1;
        // Fails if the client has disconnected.
        let _ = write!(stream, "HTTP/1.1 {status} X\r\ncontent-length: 0\r\nconnection: close\r\n\r\n");
    }
    ExitCode::SUCCESS
}

/// Reports whether the current user can create namespaces, with the reason if not.
fn probe() -> ExitCode {
    let Ok(runtime) = tokio::runtime::Runtime::new() else { return ExitCode::FAILURE };
    let mut out = std::io::stdout();
    let written = match runtime.block_on(isolation::probe(Path::new(OWN_PROGRAM))) {
        Ok(()) => writeln!(out, "netns"),
        Err(error) => writeln!(out, "portable: {error}"),
    };
    if written.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs a node with the Machines that are stored in `dir`, until the process is killed. Suspends each Machine
/// whose id it reads from standard input, and then creates the file `suspended-ID` in `dir`.
fn node(dir: &Path, adopt_grace: Duration, isolation: Isolation) -> ExitCode {
    let Ok(runtime) = tokio::runtime::Runtime::new() else { return ExitCode::FAILURE };
    runtime.block_on(async {
        let Ok(store) = Store::open(&dir.join("machines.redb")) else { return ExitCode::from(3) };
        let (Ok(name), Ok(region)) = ("iad-1".parse(), "iad".parse()) else { return ExitCode::FAILURE };
        let config = MachinesConfig {
            adopt_grace,
            isolation,
            ..MachinesConfig::new(NodeNumber(1), name, region, dir.to_owned(), store)
        };
        let (publisher, _reader) = local::channel();
        let Ok(machines) = Machines::start(config, publisher).await else { return ExitCode::from(4) };
        let mut lines = tokio::io::BufReader::new(tokio::io::stdin()).lines();
        while let Ok(Some(line)) = lines.next_line().await {
            let Ok(id) = line.parse() else { return ExitCode::from(64) };
            let wait = |state| machines.wait(id, state, Duration::from_secs(60));
            let suspended = async {
                wait(MachineState::Started).await?;
                machines.suspend(id).await?;
                wait(MachineState::Suspended).await
            };
            let done = dir.join(format!("suspended-{id}"));
            if suspended.await.is_err() || std::fs::write(done, "").is_err() {
                return ExitCode::from(5);
            }
        }
        std::future::pending().await
    })
}
