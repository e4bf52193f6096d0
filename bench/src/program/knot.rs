//! Runs the name server Knot with one thread for UDP, and a zone that has the benchmark's name.

use super::running::{free_port, loopback, missing, version};
use super::{Program, Running, StartResult};
use crate::PROXY_CORE;
use crate::process::{ChildGuard, command_line, on_cores};

pub(crate) const SERVER: Program = Program { name: "knot", start: |_, _| start() };

const ZONE: &str =
    "@ 3600 SOA ns hostmaster 1 3600 600 86400 5\n@ 3600 NS ns\nns 3600 A 192.0.2.1\nbench 10 A 192.0.2.1\n";

fn start() -> anyhow::Result<StartResult> {
    let Some(version) = version("knotd", "-V") else { return Ok(missing("knot")) };
    let dir = tempfile::tempdir()?;
    let port = free_port()?;
    let config = dir.path().join("knot.conf");
    let directory = dir.path().display();
    std::fs::write(dir.path().join("apps.example.net.zone"), ZONE)?;
    let text = format!(
        "server:\n  listen: 127.0.0.1@{port}\n  rundir: {directory}\n  udp-workers: 1\ndatabase:\n  storage: {directory}\n\
         zone:\n  - domain: apps.example.net\n    storage: {directory}\n"
    );
    std::fs::write(&config, text)?;
    let mut invocation = on_cores(&[PROXY_CORE], "knotd");
    let command = command_line(invocation.arg("-c").arg(&config));
    let process = ChildGuard::start(&mut invocation)?;
    let pids = vec![process.pid()];
    let name = "knot".into();
    let address = loopback(port);
    let guard = Box::new((process, dir));
    Ok(StartResult::Running(Running { name, version, command, address, pids, guard }))
}
