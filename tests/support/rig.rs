//! Servers and a laptop on one switch. Each has its own network, processes and files, and only reads `/usr` and `/etc` of
//! this host. Nothing in the rig has a route to the outside. It needs root.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::Value;

use super::cluster::{COMMAND_TIMEOUT, SKEIN, TestEnvironment};
use super::process::{ChildGuard, CommandResult, alive, run};
use super::{TIMEOUT, eventually};

/// The first process of a host. Its arguments are the directory of its disk and the binary.
const INIT: &str = r#"
cd "$0"; mkdir -p usr etc proc sys dev run opt/bin root home var/lib var/log; mkdir -p -m 1777 tmp var/tmp
for name in bin sbin lib lib64; do ln -sfn usr/$name $name; done
mount --bind . .; cd "$0"
for name in usr etc; do mount --bind -o ro /$name $name; done
touch opt/bin/skein; mount --bind -o ro "$1" opt/bin/skein
mount -t proc proc proc; mount -t sysfs -o ro sys sys; mount -t tmpfs -o mode=755 run run; mount -t tmpfs -o mode=755 dev dev
mkdir dev/net dev/pts dev/shm; mount -t devpts -o ptmxmode=666 pts dev/pts; ln -s pts/ptmx dev/ptmx; ln -s /proc/self/fd dev/fd
for name in null zero full random urandom tty net/tun; do cp -a /dev/$name dev/$name; done
pivot_root . .; umount -l .; cd /; : > /var/log/booted
while :; do sleep 3600 & wait; done"#;

pub(crate) const BASE_DOMAIN: &str = "apps.example.net";

pub(crate) struct Rig {
    switch: ChildGuard,
    environment: TestEnvironment,
}

pub(crate) struct Host {
    /// Ends all processes of the host when it is dropped.
    power: Option<ChildGuard>,
    /// The first process.
    pid: u32,
    pub(crate) name: String,
    /// The last byte of its addresses.
    number: u8,
    pub(crate) disk: PathBuf,
}

fn shell_in(pid: u32, namespaces: &[&str], script: &str) -> Command {
    let mut command = Command::new("nsenter");
    command.args(["--target", &pid.to_string()]).args(namespaces).args(["sh", "-ec", script]);
    command
}

impl Rig {
    pub(crate) fn new() -> Self {
        let environment = TestEnvironment::new();
        let script = "ip link add switch up type bridge; touch \"$0/switch\"; exec sleep 3600";
        let switch = ChildGuard::start(
            Command::new("unshare").args(["--net", "sh", "-ec", script]).arg(environment.path()),
        );
        eventually("the switch exists", TIMEOUT, || fs::metadata(environment.path().join("switch")));
        Self { switch, environment }
    }

    /// Starts a host with an empty disk and the addresses 10.66.0.`number` and fd66::`number`.
    pub(crate) fn host(&self, name: &str, number: u8) -> Host {
        let disk = self.environment.path().join(name);
        fs::create_dir(&disk).unwrap();
        let mut host = Host { power: None, pid: 0, name: name.to_owned(), number, disk };
        self.power_on(&mut host);
        host
    }

    pub(crate) fn power_on(&self, host: &mut Host) {
        let mut unshare = Command::new("unshare");
        unshare.args([
            "--net",
            "--mount",
            "--uts",
            "--ipc",
            "--pid",
            "--fork",
            "--kill-child",
            "sh",
            "-ec",
            INIT,
        ]);
        let power = ChildGuard::start(unshare.arg(&host.disk).arg(SKEIN).stdin(Stdio::null()));
        eventually("the host boots", TIMEOUT, || fs::remove_file(host.path("/var/log/booted")));
        let children = fs::read_to_string(format!("/proc/{0}/task/{0}/children", power.pid())).unwrap();
        host.pid = children.trim().parse().unwrap();
        host.power = Some(power);
        let Host { pid, number, .. } = host;
        let cable = format!("ip link add port{pid} up master switch type veth peer name eth0 netns {pid}");
        run(&mut shell_in(self.switch.pid(), &["--net"], &cable), TIMEOUT).expect_success();
        // A fixed hardware address keeps the neighbours' caches right over a reboot.
        let network = format!(
            "ip link set lo up; ip link set eth0 address 02:66:00:00:00:{number:02x} up; \
             ip addr add 10.66.0.{number}/24 dev eth0; ip addr add fd66::{number}/64 dev eth0 nodad"
        );
        host.sh(&network).expect_success();
    }

    /// Starts a laptop, and a server in each region. The laptop has the operator's token. `settings` are further lines
    /// of each `node.toml`.
    pub(crate) fn cluster<const N: usize>(&self, regions: [&str; N], settings: &str) -> (Host, [Host; N]) {
        let laptop = self.host("laptop", 100);
        let mut number = 0;
        let servers = regions.map(|region| {
            number += 10;
            let server = self.host(region, number);
            if number > 10 {
                server.join(&laptop.sh("skein node token").expect_success(), settings);
                return server;
            }
            server.configure(&format!("bootstrap = true\nbase_domain = {BASE_DOMAIN:?}"), settings);
            server.start_node();
            let token = fs::read_to_string(server.path("/var/lib/skein/operator.token")).unwrap();
            laptop.write(
                "/root/profile",
                format!("SKEIN_API_URL=http://{}:4280\nSKEIN_API_TOKEN={token}", server.ip()),
            );
            server
        });
        (laptop, servers)
    }
}

impl Host {
    pub(crate) fn ip(&self) -> String {
        format!("10.66.0.{}", self.number)
    }

    /// The place of one of its files, for the test.
    pub(crate) fn path(&self, path: &str) -> PathBuf {
        self.disk.join(path.trim_start_matches('/'))
    }

    pub(crate) fn write(&self, path: &str, content: impl AsRef<[u8]>) {
        let path = self.path(path);
        fs::create_dir_all(path.parent().unwrap_or(Path::new("/"))).unwrap();
        fs::write(path, content).unwrap();
    }

    /// Runs a script as root, with the variables of `/root/profile`.
    #[track_caller]
    pub(crate) fn sh(&self, script: &str) -> CommandResult {
        let script = format!("set -a; [ ! -e /root/profile ] || . /root/profile; set +a\n{script}");
        let mut command = shell_in(self.pid, &["--net", "--mount", "--uts", "--ipc", "--pid"], &script);
        run(
            command.env_clear().env("HOME", "/root").env("PATH", "/opt/bin:/usr/sbin:/usr/bin"),
            COMMAND_TIMEOUT,
        )
    }

    #[track_caller]
    pub(crate) fn json(&self, script: &str) -> Value {
        let text = self.sh(script).expect_success();
        serde_json::from_str(&text).unwrap_or_else(|error| panic!("{script}: {error}: {text}"))
    }

    /// Repeats a script until it succeeds, and returns its output.
    #[track_caller]
    pub(crate) fn until(&self, script: &str) -> String {
        eventually(script, TIMEOUT, || {
            let result = self.sh(script);
            if result.status.success() { Ok(result.stdout) } else { Err(result) }
        })
    }

    /// Starts a command that outlives the call. Its output goes to `/var/log/NAME`, and its id to `/run/NAME.pid`.
    pub(crate) fn daemon(&self, name: &str, command: &str) {
        self.sh(&format!("setsid {command} >> /var/log/{name} 2>&1 & echo $! > /run/{name}.pid"))
            .expect_success();
    }

    /// Its region is its name. `OWN_IP` in the settings stands for its address.
    pub(crate) fn configure(&self, membership: &str, settings: &str) {
        let region = &self.name;
        let ip = self.ip();
        let settings = settings.replace("OWN_IP", &ip);
        let config = format!(
            "name = \"{region}-1\"\nregion = {region:?}\ndata_dir = \"/var/lib/skein\"\n{membership}\npublic_bind = \"::\"\n\
             api_bind = \"[::]:4280\"\nbackhaul_bind = \"{ip}:4281\"\nwireguard_bind = \"{ip}:51820\"\n\
             dns.upstreams = []\nacme.resolvers = [\"127.0.0.1:9\"]\n{settings}\n"
        );
        self.write("/root/node.toml", config);
    }

    pub(crate) fn join(&self, token: &str, settings: &str) {
        self.configure(&format!("join = {:?}", token.trim()), settings);
        self.start_node();
    }

    #[track_caller]
    pub(crate) fn start_node(&self) {
        self.daemon("skein", "skein node run --config /root/node.toml");
        eventually("the node is ready", TIMEOUT, || {
            let is_ready = self.sh("curl -sf http://127.0.0.1:4280/ready").status.success();
            if is_ready { Ok(()) } else { Err(fs::read_to_string(self.path("/var/log/skein"))) }
        });
    }

    /// Ends all its processes at once. The disk stays.
    pub(crate) fn power_off(&mut self) {
        if self.power.take().is_some() {
            eventually("the host is off", TIMEOUT, || if alive(self.pid) { Err(self.pid) } else { Ok(()) });
        }
    }

    /// Waits until a request from this host to an app at `server` is answered with `expected`.
    #[track_caller]
    pub(crate) fn expect_page(&self, server: &Self, app: &str, path: &str, expected: &str) {
        let request = format!("curl -sS -m 10 -H 'host: {app}.{BASE_DOMAIN}' http://{}{path}", server.ip());
        eventually(&format!("{} serves {expected:?}", server.name), TIMEOUT, || {
            Some(self.sh(&request)).filter(|reply| reply.stdout.trim() != expected).map_or(Ok(()), Err)
        });
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.power_off();
    }
}
