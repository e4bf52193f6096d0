//! Two network namespaces at the ends of a path: the clients and a proxy in the near one, the app in the far one.

use std::fs::File;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::Context as _;
use nix::sched::{CloneFlags, setns, unshare};
use tempfile::TempDir;

use super::clients;
use super::line::Line;
use crate::app::App;
use crate::process::{ChildGuard, command_line};
use crate::program::skein::FLY_TOML;

const NEAR: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 88, 0, 1));
const FAR: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 88, 0, 2));
const API: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 4280);
pub(super) const PROXY: SocketAddr = SocketAddr::new(NEAR, 80);
pub(super) const APP: SocketAddr = SocketAddr::new(FAR, 8080);

pub(super) enum Proxy {
    /// A node at each end, of this binary.
    Skein(PathBuf),
    /// nginx at the near end, with this congestion control of the kernel.
    Nginx(&'static str),
}

pub(super) struct Rig {
    pub(super) line: Line,
    _app: App,
    processes: Vec<ChildGuard>,
    directory: TempDir,
}

impl Rig {
    /// Leaves the calling thread in the near namespace.
    pub(super) async fn start(proxy: &Proxy) -> anyhow::Result<Self> {
        let congestion = match proxy {
            Proxy::Skein(_) => "cubic",
            Proxy::Nginx(congestion) => congestion,
        };
        let (far, far_device) = enter_new_namespace(FAR, NEAR, congestion)?;
        let app = App::at((Ipv4Addr::UNSPECIFIED, APP.port()).into()).await?;
        let (near, near_device) = enter_new_namespace(NEAR, FAR, congestion)?;
        let line = Line::between(near_device, far_device);
        let mut rig = Self { line, _app: app, processes: Vec::new(), directory: tempfile::tempdir()? };
        match proxy {
            Proxy::Skein(program) => rig.start_skein(program, &near, &far).await?,
            Proxy::Nginx(_) => rig.start_nginx()?,
        }
        until_served(PROXY, "/").await?;
        Ok(rig)
    }

    fn write(&self, name: &str, text: &str) -> anyhow::Result<PathBuf> {
        let path = self.directory.path().join(name);
        std::fs::write(&path, text)?;
        Ok(path)
    }

    fn start_nginx(&mut self) -> anyhow::Result<()> {
        let root = self.directory.path().display();
        let text = format!(
            "daemon off; master_process off; pid {root}/pid; events {{ worker_connections 4000; }}
http {{ access_log off; upstream far {{ server {APP}; keepalive 200; }}
server {{ listen {PROXY}; location / {{
proxy_pass http://far; proxy_http_version 1.1; proxy_set_header connection \"\"; proxy_buffering off; }} }} }}"
        );
        let config = self.write("nginx.conf", &text)?;
        let log = self.directory.path().join("error.log");
        self.processes
            .push(ChildGuard::start(Command::new("nginx").arg("-c").arg(config).arg("-e").arg(log))?);
        Ok(())
    }

    async fn start_skein(&mut self, program: &Path, near: &File, far: &File) -> anyhow::Result<()> {
        self.start_node(program, "iad", NEAR, "bootstrap = true\nbase_domain = \"example.net\"").await?;
        let home = self.directory.path().to_owned();
        let token = std::fs::read_to_string(home.join("iad/operator.token"))?;
        let skein = |args: &[&str]| {
            let mut command = Command::new(program);
            command.env("SKEIN_API_URL", format!("http://{API}")).env("SKEIN_API_TOKEN", token.trim());
            output(command.env("SKEIN_HOME", &home).args(args))
        };
        let join = format!("join = {:?}", skein(&["node", "token"])?.trim());
        setns(far, CloneFlags::CLONE_NEWNET)?;
        self.start_node(program, "lhr", FAR, &join).await?;
        let toml = self.write("fly.toml", FLY_TOML)?;
        let app = format!("127.0.0.1:{}", APP.port());
        skein(&["deploy", "-c", &toml.to_string_lossy(), "--regions", "lhr", "--external", &app])?;
        Ok(setns(near, CloneFlags::CLONE_NEWNET)?)
    }

    async fn start_node(
        &mut self,
        program: &Path,
        region: &str,
        address: IpAddr,
        membership: &str,
    ) -> anyhow::Result<()> {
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

/// Moves this thread to a new namespace. Returns that, and the device of its end of the path.
fn enter_new_namespace(own: IpAddr, other: IpAddr, congestion: &str) -> anyhow::Result<(File, File)> {
    unshare(CloneFlags::CLONE_NEWNET).context("make a network namespace, which needs root")?;
    let device = make_interface()?;
    // Without the last setting, a lossy path would slow down the connections of the next measurement.
    let script = format!(
        "ip link set lo up; ip address add {own} dev tun0; ip link set tun0 txqueuelen 9000 up
         ip route add {other} dev tun0 congctl {congestion}; echo 1 > /proc/sys/net/ipv4/tcp_no_metrics_save"
    );
    output(Command::new("sh").args(["-ec", &script]))?;
    Ok((File::open("/proc/thread-self/ns/net")?, device))
}

/// The kernel names the first one of a namespace `tun0`.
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

async fn until_served(address: SocketAddr, path: &str) -> anyhow::Result<()> {
    for _ in 0..300 {
        if clients::get(address, path).await.is_ok() {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    clients::get(address, path).await.map(drop).with_context(|| format!("{address} does not serve {path}"))
}
