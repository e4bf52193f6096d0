//! Runs one node as the public name server of its base domain, without a limit of responses.

use std::process::Command;
use std::time::Duration;

use anyhow::Context as _;

use super::running::{free_port, loopback, version};
use super::{Program, Running, START_TIMEOUT, StartResult};
use crate::process::{ChildGuard, command_line, on_cores};
use crate::{Args, PROXY_CORE};

pub(crate) const SKEIN: Program = Program { name: "skein", start: |args, _| start(args) };

const START_INTERVAL: Duration = Duration::from_millis(100);

fn start(args: &Args) -> anyhow::Result<StartResult> {
    let dir = tempfile::tempdir()?;
    let port = free_port()?;
    let api = loopback(free_port()?);
    let config = dir.path().join("node.toml");
    let data_dir = dir.path().join("data");
    let text = format!(
        "name = \"iad-1\"\nregion = \"iad\"\ndata_dir = {data_dir:?}\nbootstrap = true\nbase_domain = \"apps.example.net\"\n\
         api_bind = \"{api}\"\npublic_bind = \"127.0.0.1\"\npublic_addresses = [\"192.0.2.1\"]\nlog = \"error\"\n\
         [dns]\npublic_bind = \"127.0.0.1:{port}\"\nresponses_per_second = 0\nupstreams = []\n"
    );
    std::fs::write(&config, text)?;
    let program = args.skein.to_string_lossy();
    let mut invocation = on_cores(&[PROXY_CORE], &program);
    let command = command_line(invocation.args(["node", "run", "--config"]).arg(&config));
    let process = ChildGuard::start(&mut invocation)?;
    let mut tries = 0..START_TIMEOUT.as_millis() / START_INTERVAL.as_millis();
    while !data_dir.join("bound.json").exists() {
        tries.next().context("the node does not start")?;
        std::thread::sleep(START_INTERVAL);
    }
    let token = std::fs::read_to_string(data_dir.join("operator.token"))?;
    for line in ["apps create bench", "ips allocate-v4 --shared -a bench"] {
        let mut skein = Command::new(&args.skein);
        skein.env("SKEIN_API_URL", format!("http://{api}")).env("SKEIN_API_TOKEN", token.trim());
        let output = skein.args(line.split(' ')).output()?;
        anyhow::ensure!(output.status.success(), "skein {line}: {}", String::from_utf8_lossy(&output.stderr));
    }
    let version = version(&program, "--version").context("skein has no version")?;
    let pids = vec![process.pid()];
    let name = "skein".into();
    let address = loopback(port);
    let guard = Box::new((process, dir));
    Ok(StartResult::Running(Running { name, version, command, address, pids, guard }))
}
