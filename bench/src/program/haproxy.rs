//! Runs HAProxy with one thread, keep-alive connections to the app, and no log. It adds the same headers as
//! Skein.

use std::net::SocketAddr;

use super::running::{free_port, loopback, missing, version, write_certificate};
use super::{Program, Running, StartResult};
use crate::PROXY_CORE;
use crate::process::on_cores;

pub(crate) const PROXY: Program = Program { name: "haproxy", start: |_, app| start(app, Mode::Http) };
pub(crate) const TLS: Program = Program { name: "haproxy", start: |_, app| start(app, Mode::Https) };
pub(crate) const RAW_TCP: Program = Program { name: "haproxy", start: |_, app| start(app, Mode::Tcp) };

#[derive(Clone, Copy)]
enum Mode {
    Http,
    Https,
    Tcp,
}

fn start(app: SocketAddr, mode: Mode) -> anyhow::Result<StartResult> {
    let Some(version) = version("haproxy", "-v") else { return Ok(missing("haproxy")) };
    let dir = tempfile::tempdir()?;
    let address = loopback(free_port()?);
    let config = dir.path().join("haproxy.cfg");
    let settings = match mode {
        Mode::Http => format!("  bind {address} backlog 4096\n{HTTP}"),
        Mode::Https => {
            let certificate = write_certificate(dir.path())?;
            format!(
                "  bind {address} backlog 4096 ssl crt {} alpn h2,http/1.1\n{HTTP}",
                certificate.display()
            )
        }
        Mode::Tcp => format!("  bind {address} backlog 4096\n  mode tcp\n"),
    };
    std::fs::write(
        &config,
        format!("{GENERAL}listen clients\n{settings}  server app {app} pool-max-conn 256\n"),
    )?;
    let mut invocation = on_cores(&[PROXY_CORE], "haproxy");
    invocation.args(["-q", "-db", "-f"]).arg(&config);
    Ok(StartResult::Running(
        Running::start("haproxy", version, address, &mut invocation)?.with_directory(dir),
    ))
}

const GENERAL: &str = "global
  nbthread 1
  no strict-limits
  ulimit-n 20000
  maxconn 11000
defaults
  timeout connect 3s
  timeout client 75s
  timeout server 75s
  timeout http-keep-alive 75s
";

const HTTP: &str = "  mode http
  option http-keep-alive
  # No 400 for a connection that is closed without a request.
  option http-ignore-probes
  option forwardfor
  http-reuse always
  unique-id-format %[uuid()]
  http-request set-header Fly-Client-IP %[src]
  http-request set-header Fly-Forwarded-Port %[dst_port]
  http-request set-header Fly-Region iad
  http-request set-header Fly-Request-Id %[unique-id]
  http-request set-header X-Forwarded-Proto http
  http-request set-header X-Forwarded-Port %[dst_port]
  http-request set-header X-Forwarded-Ssl off
  http-request set-header Via \"1.1 haproxy\"
  http-request set-header X-Request-Start t=%[date(0,ms)]
  http-response set-header Server haproxy
  http-response set-header Via \"1.1 haproxy\"
  http-response set-header Fly-Request-Id %[unique-id]
";
