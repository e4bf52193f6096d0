//! The helper, which runs as root on a server and answers the requests of the command line.

use std::fs::{self, File};
use std::io::{self, BufRead as _, Write as _};
use std::net::{Ipv6Addr, SocketAddr};
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context as _, bail, ensure};
use nix::fcntl::{Flock, FlockArg};
use nix::sys::stat::{Mode, umask};
use serde_json::{Value, json};
use skein_api_client::{Client, Target};
use skein_clock as clock;
use skein_cluster::identity::{Identity, certificate_pem};
use skein_cluster::{echo, join};
use skein_machine::OWN_PROGRAM;
use skein_node::{NodeConfig, OPERATOR_TOKEN};
use tokio::net::{TcpListener, UdpSocket};
use tokio::task::JoinSet;

use super::protocol::{CONFIG, DATA_DIR, GREETING, HEADING, Member, Request};
use super::units::Units;
use super::{changes, service};
use crate::{local_node, out, runtime};

/// Held by a helper, so that a repeated command waits for the helper of a connection that broke.
const LOCK: &str = "/run/skein-server.lock";

pub(crate) fn main() -> ExitCode {
    match serve() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            out::error(&error);
            ExitCode::FAILURE
        }
    }
}

fn serve() -> anyhow::Result<()> {
    // The mask of the login would reach the node's directories, which Machines have to enter.
    umask(Mode::S_IWGRP | Mode::S_IWOTH);
    let runtime = runtime::multi_thread()?;
    let mut listeners = JoinSet::new();
    let mut inspected_pid = None;
    let mut lock = None;
    writeln!(io::stdout(), "\n{GREETING}")?;
    for line in io::stdin().lock().lines() {
        let request: Request = serde_json::from_slice(line?.as_bytes()).context("read the request")?;
        // A helper that only looks must not hold the lock: it can outlive a broken connection for hours.
        let changes = matches!(
            request,
            Request::Install { .. } | Request::Start { .. } | Request::Upgrade | Request::Uninstall { .. }
        );
        if changes || matches!(request, Request::Inspect) {
            let file = File::create(LOCK).with_context(|| format!("create {LOCK}"))?;
            lock = Some(Flock::lock(file, FlockArg::LockExclusive).map_err(|(_, error)| error)?);
        }
        let answer = runtime.block_on(async {
            if changes {
                listeners.shutdown().await;
            }
            answer(request, &mut listeners, &mut inspected_pid).await.map_err(|error| format!("{error:#}"))
        });
        drop(lock.take());
        writeln!(io::stdout(), "{}", serde_json::to_string(&answer)?)?;
    }
    Ok(())
}

async fn answer(
    request: Request,
    listeners: &mut JoinSet<()>,
    inspected_pid: &mut Option<u32>,
) -> anyhow::Result<Value> {
    Ok(match request {
        Request::Inspect => json!(inspect()?.inspect(|member| *inspected_pid = member.pid)),
        Request::Clock => json!(clock::unix_ms()),
        Request::Listen { tcp, udp, name_server, probes } => {
            let tcp = tcp.into_iter().map(|port| (Ipv6Addr::UNSPECIFIED, port).into()).chain(name_server);
            listen(tcp, udp.into_iter().chain(name_server), listeners).await?;
            json!(unreached(probes).await)
        }
        Request::LocalAddress(ip) => {
            let socket = UdpSocket::bind((super::config::any_like(ip), 0)).await?;
            // It sends nothing.
            socket
                .connect((ip, 9))
                .await
                .with_context(|| format!("find a route to {ip}, the server's own address"))?;
            json!(socket.local_addr()?.ip())
        }
        Request::Reach { node, authority_sha256 } => json!(join::reach(node, authority_sha256).await.err()),
        Request::Terms { directory, root } => terms(&directory, root).await?,
        Request::Install { config, acme_root } => {
            ensure!(
                inspect()?.is_none(),
                "another command has set this server up in the meantime; repeat this one"
            );
            changes::install(&config, acme_root.as_deref()).await.map(|()| Value::Null)?
        }
        Request::Start { config } => {
            changes::ensure_started(config.as_deref()).await.map(|()| Value::Null)?
        }
        Request::Upgrade => {
            ensure!(
                inspect()?.and_then(|member| member.pid) == *inspected_pid,
                "the node was restarted in the meantime, perhaps by another upgrade; repeat this one when that has ended"
            );
            changes::upgrade().await.map(|()| Value::Null)?
        }
        Request::Uninstall { purge } => changes::uninstall(purge).await.map(|()| Value::Null)?,
    })
}

fn inspect() -> anyhow::Result<Option<Member>> {
    const BY_HAND: &str = "the server has a node that was set up by hand; stop it and remove that first";
    if !Path::new(CONFIG).exists() {
        ensure!(Identity::load(Path::new(DATA_DIR))?.is_none(), "{DATA_DIR} belongs to a cluster: {BY_HAND}");
        return Ok(None);
    }
    let text = fs::read_to_string(CONFIG).context(CONFIG)?;
    let config = NodeConfig::load(Path::new(CONFIG))?;
    let Some(identity) = Identity::load(&config.data_dir)? else {
        // The server lost its power during the set-up, or its data was removed.
        ensure!(text.starts_with(HEADING), "{CONFIG} exists: {BY_HAND}");
        return Ok(None);
    };
    let token = config.data_dir.join(OPERATOR_TOKEN);
    Ok(Some(Member {
        name: identity.name().clone(),
        number: Some(identity.number()),
        region: config.region,
        config: text,
        authority: certificate_pem(&identity.authority_certificate()),
        token: token
            .exists()
            .then(|| fs::read_to_string(&token))
            .transpose()
            .context("read the operator's token")?,
        runs_helper_program: service::runs_this_binary(&config.data_dir)? && Units::are_current()?,
        hands_over: changes::hands_over(&config),
        pid: local_node::running(&config.data_dir)?.map(|node| node.pid),
    }))
}

/// How long the ports stay open if the connection breaks without a notice.
const LISTEN_TIME: std::time::Duration = std::time::Duration::from_secs(60);

async fn listen(
    tcp: impl Iterator<Item = SocketAddr>,
    udp: impl Iterator<Item = SocketAddr>,
    listeners: &mut JoinSet<()>,
) -> anyhow::Result<()> {
    if let Err(error) = skein_machine::isolation::probe(OWN_PROGRAM.as_ref()).await {
        bail!("Machines can't have namespaces here: {error}; {}", error.remedy());
    }
    let mut unusable = Vec::new();
    let mut note = |kind: &str, port: u16, error: io::Error| {
        let flag = kind[..1].to_lowercase();
        unusable.push(format!(
            "{kind} port {port} can't be used: {error}; stop the program that `ss -lnp{flag} sport = {port}` shows"
        ));
    };
    for address in tcp {
        let Ok(listener) =
            TcpListener::bind(address).await.map_err(|error| note("TCP", address.port(), error))
        else {
            continue;
        };
        listeners.spawn(async move {
            // The kernel completes the handshakes.
            tokio::time::sleep(LISTEN_TIME).await;
            drop(listener);
        });
    }
    for address in udp {
        let Ok(socket) = UdpSocket::bind(address).await.map_err(|error| note("UDP", address.port(), error))
        else {
            continue;
        };
        listeners.spawn(async move {
            let deadline = tokio::time::Instant::now() + LISTEN_TIME;
            let mut buffer = [0; 2_048];
            while let Ok(Ok((length, from))) =
                tokio::time::timeout_at(deadline, socket.recv_from(&mut buffer)).await
            {
                if let Some(answer) = echo::answer(&buffer[..length]) {
                    // A lost answer shows as a port that is not reached.
                    socket.send_to(&answer, from).await.unwrap_or_default();
                }
            }
        });
    }
    ensure!(unusable.is_empty(), "{}", unusable.join("\n"));
    Ok(())
}

async fn unreached(ports: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let probe = |port| async move { (!matches!(echo::path_mtu(port).await, Ok(Some(_)))).then_some(port) };
    JoinSet::from_iter(ports.into_iter().map(probe)).join_all().await.into_iter().flatten().collect()
}

/// Reads `meta.termsOfService` from the directory (RFC 8555 section 7.1.1).
async fn terms(directory: &str, root: Option<String>) -> anyhow::Result<Value> {
    let url: http::Uri = directory.parse()?;
    let origin = format!("https://{}", url.authority().context("the directory has no host")?);
    let client = Client::new(Target { authority: root, ..Target::new(&origin, "") })?;
    let answer = client.get::<Value>(url.path_and_query().map_or("/", |path| path.as_str())).await.map_err(|error| {
        let cause = anyhow::Error::new(error).root_cause().to_string();
        anyhow::anyhow!("the certificate authority at {directory} does not answer: {cause}; check --acme-directory and --acme-root, or pass --no-acme")
    })?;
    Ok(answer["meta"]["termsOfService"].clone())
}
