//! A minimal proxy built with pingora, with the same allocator as Skein. It is a separate package
//! (`bench/peers/pingora`), so that its dependencies are not part of this workspace.

use std::net::SocketAddr;
use std::path::Path;

use super::running::{free_port, loopback, version};
use super::{Program, Running, StartResult};
use crate::process::on_cores;
use crate::{Args, PROXY_CORE};

pub(crate) const PROXY: Program = Program { name: "pingora", start };

/// The path where `just bench-peers` builds the proxy.
const PROGRAM: &str = "target/peers/release/bench-pingora";

fn start(_: &Args, app: SocketAddr) -> anyhow::Result<StartResult> {
    let version = Path::new(PROGRAM).exists().then(|| version(PROGRAM, "--version")).flatten();
    let Some(version) = version else {
        return Ok(StartResult::Skipped("it is not built; `just bench-peers` builds it".to_owned()));
    };
    let address = loopback(free_port()?);
    let mut invocation = on_cores(&[PROXY_CORE], PROGRAM);
    invocation.args([address.to_string(), app.to_string()]);
    Running::start("pingora", version, address, &mut invocation).map(StartResult::Running)
}
