//! Deploys `streams_app.py` as the app `web`, with one Machine. It has a slow check, and no request starts it.

use super::images::fly_toml;
use super::rig::Host;

const SERVICES: &str = "processes = ['app']
auto_start_machines = false
checks = [{ path = '/health', interval = '10s', timeout = '9s' }]
concurrency = { type = 'requests', soft_limit = 2000, hard_limit = 2000 }
[[services]]
processes = ['app']
protocol = 'udp'
internal_port = 5000
ports = [{ port = 5000 }]";

pub(crate) const CURL: &str = "curl -sSf -m 60 -H 'host: web.apps.example.net'";

pub(crate) fn deploy(laptop: &Host, options: &str) {
    laptop.write("/home/web/app.py", include_str!("streams_app.py"));
    laptop.write("/home/web/fly.toml", fly_toml("web", "[processes]\napp = 'python3 app.py'") + SERVICES);
    laptop.sh(&format!("cd /home/web; skein deploy {options}")).expect_success();
}
