//! Runs the DNS server unbound with one thread. It answers the benchmark's queries from its local
//! data.

use std::path::Path;

use super::running::{free_port, loopback, missing, version};
use super::{Program, Running, StartResult};
use crate::PROXY_CORE;
use crate::process::{ChildGuard, command_line, on_cores};

pub(crate) const SERVER: Program = Program { name: "unbound", start: |_, _| start() };

fn start() -> anyhow::Result<StartResult> {
    let Some(version) = version("unbound", "-V") else { return Ok(missing("unbound")) };
    let dir = tempfile::tempdir()?;
    let port = free_port()?;
    let config = dir.path().join("unbound.conf");
    std::fs::write(&config, configuration(dir.path(), port))?;
    let mut invocation = on_cores(&[PROXY_CORE], "unbound");
    invocation.args(["-d", "-p", "-c"]).arg(&config);
    let command = command_line(&invocation);
    let process = ChildGuard::start(&mut invocation)?;
    let pids = vec![process.pid()];
    let name = "unbound".into();
    let address = loopback(port);
    let guard = Box::new((process, dir));
    Ok(StartResult::Running(Running { name, version, command, address, pids, guard }))
}

fn configuration(dir: &Path, port: u16) -> String {
    format!(
        "server:
  interface: 127.0.0.1@{port}
  num-threads: 1
  do-daemonize: no
  username: \"\"
  chroot: \"\"
  directory: \"{}\"
  pidfile: \"\"
  use-syslog: no
  module-config: \"iterator\"
  local-zone: \"internal.\" static
  local-data: \"bench.internal. 5 IN AAAA fdaa:0:1:0:1:0:1:2\"
  local-data: \"bench.internal. 5 IN AAAA fdaa:0:1:0:1:0:2:2\"
remote-control:
  control-enable: no
",
        dir.display()
    )
}
