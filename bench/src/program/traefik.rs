//! Runs Traefik with keep-alive connections to the app, and no log. It adds only its usual headers.

use std::net::SocketAddr;

use serde_json::json;

use super::running::{free_port, loopback, version, write_certificate};
use super::{Program, Running, StartResult};
use crate::PROXY_CORE;
use crate::process::on_cores;

const NAME: &str = "traefik";

pub(crate) const PROXY: Program = Program { name: NAME, start: |_, app| start(app, "http") };
pub(crate) const TLS: Program = Program { name: NAME, start: |_, app| start(app, "https") };

fn start(app: SocketAddr, scheme: &str) -> anyhow::Result<StartResult> {
    let Some(version) = version(NAME, "version") else {
        return Ok(StartResult::Skipped("it is not on the PATH".to_owned()));
    };
    let directory = tempfile::tempdir()?;
    let address = loopback(free_port()?);
    let mut config = json!({ "http": {
        "routers": { "app": { "rule": "PathPrefix(`/`)", "service": "app" } },
        "services": { "app": { "loadBalancer": { "servers": [{ "url": format!("http://{app}") }] } } },
    }});
    if scheme == "https" {
        let file = write_certificate(directory.path())?;
        config["http"]["routers"]["app"]["tls"] = json!({});
        config["tls"] = json!({ "certificates": [{ "certFile": file, "keyFile": file }] });
    }
    // JSON is also YAML.
    std::fs::write(directory.path().join("routes.yaml"), config.to_string())?;
    let mut command = on_cores(&[PROXY_CORE], NAME);
    command.current_dir(&directory).args([
        "--global.checkNewVersion=false",
        "--global.sendAnonymousUsage=false",
        "--serversTransport.maxIdleConnsPerHost=256",
        "--providers.file.filename=routes.yaml",
        &format!("--entryPoints.clients.address={address}"),
    ]);
    let running = Running::start(NAME, version, address, &mut command)?;
    Ok(StartResult::Running(running.with_directory(directory)))
}
