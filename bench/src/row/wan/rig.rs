//! Two network namespaces at the ends of a path: the clients and a proxy in the near one, the app in the far one.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use crate::app::App;
use crate::line::Line;
use crate::program::skein::FLY_TOML;
use crate::servers::{Processes, Server, until_served};

const NEAR: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 88, 0, 1));
const FAR: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 88, 0, 2));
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
    _processes: Processes,
}

impl Rig {
    /// Leaves the calling thread in the near namespace.
    pub(super) async fn start(proxy: &Proxy) -> anyhow::Result<Self> {
        let congestion = match proxy {
            Proxy::Skein(_) => "cubic",
            Proxy::Nginx(congestion) => congestion,
        };
        let mut far = Server::create(FAR)?;
        let app = App::at((Ipv4Addr::UNSPECIFIED, APP.port()).into()).await?;
        let mut near = Server::create(NEAR)?;
        let line = near.connect(&mut far, congestion)?;

        let mut processes = Processes::new()?;
        match proxy {
            Proxy::Skein(program) => {
                processes.start_skein(program, &[(&near, "iad"), (&far, "lhr")], FLY_TOML, APP.port()).await?
            }
            Proxy::Nginx(_) => processes.start_nginx(&format!(
                "upstream far {{ server {APP}; keepalive 200; }}
server {{ listen {PROXY}; location / {{
proxy_pass http://far; proxy_http_version 1.1; proxy_set_header connection \"\"; proxy_buffering off; }} }}"
            ))?,
        }
        until_served(PROXY, "/").await?;
        Ok(Self { line, _app: app, _processes: processes })
    }
}
