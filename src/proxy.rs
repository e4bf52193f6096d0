//! `skein proxy`: forwards a local port to a port on the private network, without WireGuard.

use std::net::{Ipv4Addr, SocketAddr};
use std::str::FromStr;

use anyhow::Context as _;
use clap::Args;
use skein_api_client::Client;
use skein_model::AppName;
use skein_splice::{Framed, Opaque, Stream as _, splice};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use super::app_arg::AppArg;
use super::ctx::Ctx;
use super::out;

/// The arguments of `skein proxy`.
#[derive(Debug, Args)]
pub(crate) struct ProxyArgs {
    /// The local port and the remote port, such as 15432:5432. A single number is used for both
    #[arg(value_name = "LOCAL:REMOTE")]
    ports: Ports,
    /// A name or address in the private network [default: APP.internal]
    host: Option<String>,
    #[command(flatten)]
    app: AppArg,
}

/// A port of this host, and one of the private network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Ports {
    local: u16,
    remote: u16,
}

impl FromStr for Ports {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        let (local, remote) = text.split_once(':').unwrap_or((text, text));
        let port = |text: &str| {
            text.parse::<u16>().map_err(|_| format!("{text:?} is not a port; write for example 15432:5432"))
        };
        match (port(local)?, port(remote)?) {
            (_, 0) => Err("the remote port is 0; write one from 1 to 65535".to_owned()),
            (local, remote) => Ok(Self { local, remote }),
        }
    }
}

/// Runs `skein proxy` until it is interrupted.
pub(crate) async fn run(args: ProxyArgs, ctx: &Ctx) -> anyhow::Result<()> {
    let ProxyArgs { ports, host, app } = args;
    let client = ctx.client()?;
    let app = app.name()?;
    let host = host.unwrap_or_else(|| format!("{app}.internal"));
    let bind = SocketAddr::from((Ipv4Addr::LOCALHOST, ports.local));
    let listener =
        TcpListener::bind(bind).await.with_context(|| format!("listen on {bind}; choose another port"))?;
    out::note(&format!("{} leads to {host}:{}; Ctrl-C ends it", listener.local_addr()?, ports.remote));
    let mut connections = JoinSet::new();
    let mut sweeps = tokio::time::interval(skein_tcp::SWEEP_INTERVAL);
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            Some(_) = connections.join_next() => continue,
            _ = sweeps.tick() => {
                if let Err(error) = skein_tcp::abort_dead_connections().await {
                    out::note(&format!("warning: a connection to a lost node may hang: {error}"));
                }
                continue;
            }
        };
        let (local, _) = accepted.context("accept a connection")?;
        let client = client.clone();
        let app = app.clone();
        let host = host.clone();
        connections.spawn(async move {
            if let Err(error) = relay(&client, &app, &host, ports.remote, local).await {
                out::note(&format!("a connection ended: {error:#}"));
            }
        });
    }
}

async fn relay(
    client: &Client,
    app: &AppName,
    host: &str,
    port: u16,
    mut local: TcpStream,
) -> anyhow::Result<()> {
    // If the connection is refused, the local program must not take its end for an empty response.
    local.set_reset_on_drop(true);
    let (remote, is_framed) = client.connect(app, host, port).await?;
    // Both ends see how the connection ends, so the result is not needed.
    let _ended = match is_framed {
        true => splice(local, Framed::new(remote)).await,
        false => splice(local, Opaque(remote)).await,
    };
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_two_numbers_or_one() {
        assert_eq!("15432:5432".parse(), Ok(Ports { local: 15432, remote: 5432 }));
        assert_eq!("5432".parse(), Ok(Ports { local: 5432, remote: 5432 }));
        assert_eq!("0:80".parse(), Ok(Ports { local: 0, remote: 80 }), "any free port");
        for wrong in ["", "x", "1:", "80:0", "1:2:3", "70000"] {
            assert!(wrong.parse::<Ports>().is_err(), "{wrong}");
        }
    }
}
