//! Servers in network namespaces of their own, and the processes on them.

use std::fs::File;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::Context as _;
use hyper::Request;
use nix::sched::{CloneFlags, setns, unshare};
use tempfile::TempDir;

use crate::http::Client;
use crate::line::Line;
use crate::process::{ChildGuard, command_line};

/// The name of the app in a cluster of such servers.
pub(crate) const HOST: &str = "bench.example.net";
const API: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 4280);

pub(crate) struct Server {
    namespace: File,
    address: IpAddr,
    interfaces: usize,
}

impl Server {
    /// Moves this thread to a new namespace.
    pub(crate) fn create(address: IpAddr) -> anyhow::Result<Self> {
        unshare(CloneFlags::CLONE_NEWNET).context("make a network namespace, which needs root")?;
        // Without the last setting, a lossy path would slow down the connections of the next measurement.
        sh("ip link set lo up; echo 1 > /proc/sys/net/ipv4/tcp_no_metrics_save")?;
        Ok(Self { namespace: File::open("/proc/thread-self/ns/net")?, address, interfaces: 0 })
    }

    /// Moves this thread to the server, with the sockets and processes that it makes from now on.
    pub(crate) fn enter(&self) -> anyhow::Result<()> {
        Ok(setns(&self.namespace, CloneFlags::CLONE_NEWNET)?)
    }

    /// Lays a path on which TCP uses this congestion control. Leaves the thread on this server.
    pub(crate) fn connect(&mut self, far: &mut Self, congestion: &str) -> anyhow::Result<Line> {
        let far_device = far.add_interface(self.address, congestion)?;
        Ok(Line::between(self.add_interface(far.address, congestion)?, far_device))
    }

    fn add_interface(&mut self, to: IpAddr, congestion: &str) -> anyhow::Result<File> {
        self.enter()?;
        let device = make_interface()?;
        let own = self.address;
        let name = format!("tun{}", self.interfaces);
        self.interfaces += 1;
        sh(&format!(
            "ip address add {own} dev {name}; ip link set {name} txqueuelen 9000 up
             ip route add {to} dev {name} congctl {congestion}"
        ))?;
        Ok(device)
    }
}

/// Processes and their files, which end with this value.
pub(crate) struct Processes {
    processes: Vec<ChildGuard>,
    directory: TempDir,
}

impl Processes {
    pub(crate) fn new() -> anyhow::Result<Self> {
        Ok(Self { processes: Vec::new(), directory: tempfile::tempdir()? })
    }

    fn write(&self, name: &str, text: &str) -> anyhow::Result<PathBuf> {
        let path = self.directory.path().join(name);
        std::fs::write(&path, text)?;
        Ok(path)
    }

    /// Starts nginx with this content of its `http` block.
    pub(crate) fn start_nginx(&mut self, http: &str) -> anyhow::Result<()> {
        let root = self.directory.path().display();
        let text = format!(
            "daemon off; master_process off; pid {root}/pid; events {{ worker_connections 4000; }}
http {{ access_log off; {http} }}"
        );
        let config = self.write("nginx.conf", &text)?;
        let log = self.directory.path().join("error.log");
        self.processes
            .push(ChildGuard::start(Command::new("nginx").arg("-c").arg(config).arg("-e").arg(log))?);
        Ok(())
    }

    pub(crate) fn start_haproxy(&mut self, config: &str) -> anyhow::Result<()> {
        let config = self.write("haproxy.cfg", config)?;
        self.processes
            .push(ChildGuard::start(Command::new("haproxy").args(["-q", "-db", "-f"]).arg(config))?);
        Ok(())
    }

    /// Starts a node on each server, with its region. The first is only an edge, and the thread stays there. Each other
    /// one gets a Machine for the app that listens on its `app_port`.
    pub(crate) async fn start_skein(
        &mut self,
        program: &Path,
        servers: &[(&Server, &str)],
        fly_toml: &str,
        app_port: u16,
    ) -> anyhow::Result<()> {
        let ((edge, edge_region), workers) = servers.split_first().context("a cluster needs a server")?;
        self.start_node(program, edge_region, edge, "bootstrap = true\nbase_domain = \"example.net\"")
            .await?;
        let home = self.directory.path().to_owned();
        let token = std::fs::read_to_string(home.join(edge_region).join("operator.token"))?;
        let skein = |args: &[&str]| {
            let mut command = Command::new(program);
            command.env("SKEIN_API_URL", format!("http://{API}")).env("SKEIN_API_TOKEN", token.trim());
            output(command.env("SKEIN_HOME", &home).args(args))
        };

        for (worker, region) in workers {
            edge.enter()?;
            let join = format!("join = {:?}", skein(&["node", "token"])?.trim());
            self.start_node(program, region, worker, &join).await?;
        }

        let toml = self.write("fly.toml", fly_toml)?;
        let regions = Vec::from_iter(workers.iter().map(|(_, region)| *region)).join(",");
        let app = format!("127.0.0.1:{app_port}");
        skein(&["deploy", "-c", &toml.to_string_lossy(), "--regions", &regions, "--external", &app])?;
        edge.enter()
    }

    async fn start_node(
        &mut self,
        program: &Path,
        region: &str,
        server: &Server,
        membership: &str,
    ) -> anyhow::Result<()> {
        server.enter()?;
        let address = server.address;
        let data_dir = self.directory.path().join(region);
        let text = format!(
            r#"name = "{region}-1"
region = "{region}"
data_dir = {data_dir:?}
{membership}
isolation = "portable"
public_bind = "{address}"
backhaul_bind = "{address}:4281"
wireguard_bind = "{address}:51820"
api_bind = "{API}"
dns.upstreams = ["127.0.0.1:9"]
acme.resolvers = ["127.0.0.1:9"]"#
        );
        let config = self.write(&format!("{region}.toml"), &text)?;
        let log = data_dir.with_extension("log");
        let mut command = Command::new(program);
        command.args(["node", "run", "--config"]).arg(config).stderr(File::create(&log)?);
        self.processes.push(ChildGuard::start(&mut command)?);
        let ready = until_served(API, "/ready").await;
        ready.context(std::fs::read_to_string(log)?)
    }
}

/// The kernel names those of a namespace `tun0`, `tun1` and so on.
fn make_interface() -> anyhow::Result<File> {
    let device =
        File::options().read(true).write(true).custom_flags(libc::O_NONBLOCK).open("/dev/net/tun")?;
    let ifru_flags = (libc::IFF_TUN | libc::IFF_NO_PI) as libc::c_short;
    let mut request =
        libc::ifreq { ifr_name: [0; libc::IFNAMSIZ], ifr_ifru: libc::__c_anonymous_ifr_ifru { ifru_flags } };
    #[allow(
        unsafe_code,
        reason = "the request is of the type that the call reads and writes, and outlives it"
    )]
    let result = unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETIFF, &raw mut request) };
    nix::errno::Errno::result(result).context("make a TUN interface")?;
    Ok(device)
}

fn output(command: &mut Command) -> anyhow::Result<String> {
    let output = command.output()?;
    anyhow::ensure!(
        output.status.success(),
        "{}: {}",
        command_line(command),
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8(output.stdout)?)
}

fn sh(script: &str) -> anyhow::Result<String> {
    output(Command::new("sh").args(["-ec", script]))
}

pub(crate) async fn until_served(address: SocketAddr, path: &str) -> anyhow::Result<()> {
    let client = Client::new();
    let get = || client.send(Request::get(format!("http://{address}{path}")).header("host", HOST));
    for _ in 0..300 {
        if get().await.is_ok() {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    get().await.map(drop).with_context(|| format!("{address} does not serve {path}"))
}
