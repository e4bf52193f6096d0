//! Three servers: the proxy and its clients on one, and the app on a near one and on a backup.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use std::{fmt, fs};

use anyhow::Context as _;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use super::app::{BROKEN, PORT, POSTS, PROBES};
use crate::line::{Line, Shape};
use crate::process::ChildGuard;
use crate::servers::{Processes, Server, until_served};

const EDGE: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 88, 0, 1));
const NEAR: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 88, 0, 2));
const BACKUP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 88, 0, 3));
pub(super) const PROXY: SocketAddr = SocketAddr::new(EDGE, 80);
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(2);

const FLY_TOML: &str = r#"app = "bench"
[http_service]
internal_port = 8080
[[http_service.checks]]
path = "/health"
interval = "2s"
timeout = "2s"
"#;

/// In seconds.
#[derive(Clone, Copy)]
pub(super) struct Timeouts {
    connect: u32,
    answer: u32,
}

impl Timeouts {
    pub(super) const USUAL: Self = Self { connect: 5, answer: 60 };
    pub(super) const TIGHT: Self = Self { connect: 2, answer: 5 };
}

/// The peers leave a server after three errors, repeat a GET after any error or 5xx, and a POST only if it was not sent.
pub(super) enum Proxy {
    Skein(PathBuf),
    Haproxy(Timeouts),
    Nginx(Timeouts),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    Crash,
    Hang,
    Errors,
    Silence,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Crash => "the app crashes",
            Self::Hang => "the app hangs",
            Self::Errors => "the app answers 500",
            Self::Silence => "the server is silent",
        })
    }
}

pub(super) struct Rig {
    edge: Server,
    near: Server,
    /// The paths of the near server, with their round trips in milliseconds.
    near_paths: [(Line, u64); 2],
    _backup_path: Line,
    near_app: Option<ChildGuard>,
    _backup_app: ChildGuard,
    _proxy: Processes,
    has_checks: bool,
    directory: TempDir,
}

impl Rig {
    /// Leaves the calling thread on the proxy's server.
    pub(super) async fn start(proxy: &Proxy) -> anyhow::Result<Self> {
        let mut edge = Server::create(EDGE)?;
        let mut near = Server::create(NEAR)?;
        let mut backup = Server::create(BACKUP)?;
        let near_paths = [(edge.connect(&mut near, "cubic")?, 20), (backup.connect(&mut near, "cubic")?, 80)];
        let backup_path = edge.connect(&mut backup, "cubic")?;
        backup_path.set(shape(90, false));
        for (path, rtt_ms) in &near_paths {
            path.set(shape(*rtt_ms, false));
        }

        let directory = tempfile::tempdir()?;
        let near_app = Some(start_app(&near, &directory.path().join("near"))?);
        let backup_app = start_app(&backup, &directory.path().join("backup"))?;
        edge.enter()?;
        until_served((NEAR, PORT).into(), "/").await?;
        until_served((BACKUP, PORT).into(), "/").await?;

        let mut processes = Processes::new()?;
        match proxy {
            Proxy::Skein(program) => {
                let servers = [(&edge, "ord"), (&near, "iad"), (&backup, "lhr")];
                processes.start_skein(program, &servers, FLY_TOML, PORT).await?;
            }
            Proxy::Haproxy(timeouts) => processes.start_haproxy(&haproxy_config(*timeouts))?,
            Proxy::Nginx(timeouts) => processes.start_nginx(&nginx_config(*timeouts))?,
        }
        until_served(PROXY, "/").await?;
        let has_checks = !matches!(proxy, Proxy::Nginx(_));
        Ok(Self {
            edge,
            near,
            near_paths,
            _backup_path: backup_path,
            near_app,
            _backup_app: backup_app,
            _proxy: processes,
            has_checks,
            directory,
        })
    }

    /// Begins or ends a fault of the near server.
    pub(super) fn set(&mut self, fault: Fault, is_on: bool) -> anyhow::Result<()> {
        let files = self.directory.path().join("near");
        match (fault, is_on) {
            (Fault::Crash, true) => self.near_app = None,
            (Fault::Crash, false) => {
                self.near_app = Some(start_app(&self.near, &files)?);
                self.edge.enter()?;
            }
            (Fault::Hang, _) => {
                let pid = self.near_app.as_ref().context("the app does not run")?.pid();
                kill(
                    Pid::from_raw(pid.cast_signed()),
                    if is_on { Signal::SIGSTOP } else { Signal::SIGCONT },
                )?;
            }
            (Fault::Errors, true) => fs::write(files.join(BROKEN), "")?,
            (Fault::Errors, false) => fs::remove_file(files.join(BROKEN))?,
            (Fault::Silence, _) => {
                for (path, rtt_ms) in &self.near_paths {
                    path.set(shape(*rtt_ms, is_on));
                }
            }
        }
        Ok(())
    }

    /// Waits for the next probe of the near app, so that a fault meets the checks of all proxies in the same phase.
    pub(super) async fn until_probed(&self) -> anyhow::Result<()> {
        let log = self.directory.path().join("near").join(PROBES);
        let before = log.metadata()?.len();
        let deadline = Instant::now() + CHECK_INTERVAL * 5;
        while self.has_checks && log.metadata()?.len() == before {
            anyhow::ensure!(Instant::now() < deadline, "the proxy does not check the near server");
            sleep(Duration::from_millis(5)).await;
        }
        Ok(())
    }

    /// The number of times that an app has got a POST again, since the last call.
    pub(super) fn take_repeated_posts(&self) -> anyhow::Result<usize> {
        let mut posts = String::new();
        for app in ["near", "backup"] {
            let log = self.directory.path().join(app).join(POSTS);
            posts += &fs::read_to_string(&log)?;
            fs::write(log, "")?;
        }
        anyhow::ensure!(!posts.is_empty(), "the apps have logged no POST");
        Ok(posts.lines().count() - BTreeSet::from_iter(posts.lines()).len())
    }
}

fn shape(rtt_ms: u64, is_cut: bool) -> Shape {
    Shape {
        rtt: Duration::from_millis(rtt_ms),
        loss_percent: if is_cut { 100.0 } else { 0.0 },
        ..Shape::default()
    }
}

fn start_app(server: &Server, directory: &Path) -> anyhow::Result<ChildGuard> {
    fs::create_dir_all(directory)?;
    for log in [PROBES, POSTS] {
        fs::File::options().create(true).append(true).open(directory.join(log))?;
    }
    server.enter()?;
    ChildGuard::start(Command::new(std::env::current_exe()?).arg("--serve-with-faults").arg(directory))
}

fn haproxy_config(Timeouts { connect, answer }: Timeouts) -> String {
    format!(
        "global
    nbthread 1
    maxconn 4000
listen app
    mode http
    bind {PROXY}
    timeout client 60s
    timeout connect {connect}s
    timeout server {answer}s
    timeout check 2s
    http-reuse always
    retries 3
    option redispatch 1
    retry-on all-retryable-errors
    http-request disable-l7-retry if METH_POST
    option httpchk GET /health
    default-server check inter 2s fall 1 rise 1 observe layer7 error-limit 3 on-error mark-down
    server near {NEAR}:{PORT}
    server backup {BACKUP}:{PORT} backup
"
    )
}

fn nginx_config(Timeouts { connect, answer }: Timeouts) -> String {
    format!(
        "upstream app {{ server {NEAR}:{PORT} max_fails=3; server {BACKUP}:{PORT} backup; keepalive 200; }}
server {{ listen {PROXY}; location / {{
proxy_pass http://app; proxy_http_version 1.1; proxy_set_header connection \"\";
proxy_connect_timeout {connect}s; proxy_read_timeout {answer}s;
proxy_next_upstream error timeout http_500 http_502 http_503 http_504; }} }}"
    )
}
