//! Runs Caddy with keep-alive connections to the app, and no log. It adds only its usual headers.

use std::net::SocketAddr;

use super::running::{free_port, loopback, missing, version, write_certificate};
use super::{Program, Running, StartResult};
use crate::PROXY_CORE;
use crate::process::on_cores;

const NAME: &str = "caddy";

pub(crate) const PROXY: Program = Program { name: NAME, start: |_, app| start(app, "http") };
pub(crate) const TLS: Program = Program { name: NAME, start: |_, app| start(app, "https") };

/// Caddy neither calls other hosts nor changes a trust store.
const GLOBAL_OPTIONS: &str = "{
admin off
auto_https off
ocsp_stapling off
persist_config off
skip_install_trust
default_bind 127.0.0.1
}";

fn start(app: SocketAddr, scheme: &str) -> anyhow::Result<StartResult> {
    let Some(version) = version(NAME, "version") else { return Ok(missing(NAME)) };
    let directory = tempfile::tempdir()?;
    let port = free_port()?;
    let tls = match scheme {
        "https" => format!("tls {0} {0}", write_certificate(directory.path())?.display()),
        _ => String::new(),
    };
    let config = format!(
        "{GLOBAL_OPTIONS}
        {scheme}://:{port} {{
            {tls}
            reverse_proxy {app} {{
                transport http {{
                    keepalive_idle_conns_per_host 256
                }}
            }}
        }}"
    );
    std::fs::write(directory.path().join("Caddyfile"), config)?;
    let mut command = on_cores(&[PROXY_CORE], NAME);
    command.arg("run").current_dir(&directory).stderr(std::process::Stdio::null());
    command.envs(["XDG_DATA_HOME", "XDG_CONFIG_HOME"].map(|name| (name, directory.path())));
    let running = Running::start(NAME, version, loopback(port), &mut command)?;
    Ok(StartResult::Running(running.with_directory(directory)))
}
