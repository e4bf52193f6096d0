//! Runs nginx with one worker, keep-alive connections to the app and no access log. It adds the same headers as
//! Skein, except where a comment says otherwise.

use std::net::SocketAddr;
use std::path::Path;

use super::running::{free_port, loopback, missing, version, write_certificate};
use super::{Program, Running, StartResult};
use crate::process::{ChildGuard, command_line, on_cores};
use crate::{Args, PROXY_CORE};

pub(crate) const PROXY: Program = Program { name: "nginx", start: start_one };
/// Two nginx in a row on the same core, without TLS between them. They add only `X-Forwarded-For`.
pub(crate) const TWO_HOPS: Program = Program { name: "nginx", start: start_two };

/// nginx with TLS. Its certificate is like Skein's: ECDSA P-256, without intermediate certificates. Session
/// tickets are enabled by default.
pub(crate) const TLS: Program = Program { name: "nginx", start: start_with_tls };

pub(crate) const DATAGRAMS: Program = Program { name: "nginx", start: |_, app| start_stream(app, " udp") };
pub(crate) const RAW_TCP: Program = Program { name: "nginx", start: |_, app| start_stream(app, "") };

/// The module with which Debian's nginx forwards datagrams and bytes.
const STREAM_MODULE: &str = "/usr/lib/nginx/modules/ngx_stream_module.so";

/// nginx in its usual configuration, which adds only `X-Forwarded-For`.
pub(crate) const FEW_HEADERS: Program = Program { name: "nginx", start: start_with_few_headers };

fn start_one(_: &Args, app: SocketAddr) -> anyhow::Result<StartResult> {
    start_chain("nginx", app, 1, "", HEADERS)
}

fn start_with_few_headers(_: &Args, app: SocketAddr) -> anyhow::Result<StartResult> {
    start_chain("nginx, few headers", app, 1, "", FORWARDED_FOR_HEADER)
}

fn start_with_tls(_: &Args, app: SocketAddr) -> anyhow::Result<StartResult> {
    let directory = tempfile::tempdir()?;
    let file = write_certificate(directory.path())?;
    let settings = format!(
        "ssl_protocols TLSv1.2 TLSv1.3; ssl_certificate {0}; ssl_certificate_key {0};",
        file.display()
    );
    // nginx reads the file while it starts, so its directory must outlive this function.
    let started = start_chain("nginx, TLS", app, 1, &settings, HEADERS)?;
    Ok(match started {
        StartResult::Running(running) => StartResult::Running(running.with_directory(directory)),
        skipped @ StartResult::Skipped(_) => skipped,
    })
}

fn start_stream(app: SocketAddr, protocol: &str) -> anyhow::Result<StartResult> {
    let Some(version) = version("nginx", "-v") else { return Ok(missing("nginx-light")) };
    if !Path::new(STREAM_MODULE).exists() {
        return Ok(missing("libnginx-mod-stream"));
    }
    let directory = tempfile::tempdir()?;
    let root = directory.path().display();
    let address = loopback(free_port()?);
    let config = directory.path().join("nginx.conf");
    let text = format!(
        "load_module {STREAM_MODULE};
daemon off; master_process off; worker_processes 1; worker_rlimit_nofile 20000; pid {root}/pid;
events {{ worker_connections 19000; }}
stream {{ server {{ listen {address}{protocol}; proxy_pass {app}; }} }}
"
    );
    std::fs::write(&config, text)?;
    let mut invocation = on_cores(&[PROXY_CORE], "nginx");
    invocation.arg("-c").arg(&config).arg("-e").arg(directory.path().join("error.log"));
    let command = command_line(&invocation);
    let process = ChildGuard::start(&mut invocation)?;
    let name = "nginx".into();
    let pids = vec![process.pid()];
    let guard = Box::new((process, directory));
    Ok(StartResult::Running(Running { name, version, command, address, pids, guard }))
}

fn start_two(_: &Args, app: SocketAddr) -> anyhow::Result<StartResult> {
    start_chain("nginx twice, plain", app, 2, "", FORWARDED_FOR_HEADER)
}

/// Starts this number of nginx processes in a row in front of the app. `tls` holds the TLS settings of the server and
/// `headers` the settings of the added headers.
fn start_chain(
    name: &str,
    app: SocketAddr,
    hops: usize,
    tls: &str,
    headers: &str,
) -> anyhow::Result<StartResult> {
    let Some(version) = version("nginx", "-v") else { return Ok(missing("nginx-light")) };
    let dir = tempfile::tempdir()?;
    let mut address = app;
    let mut processes = Vec::new();
    let mut command = String::new();
    for hop in 0..hops {
        let listen = loopback(free_port()?);
        let root = dir.path().join(hop.to_string());
        std::fs::create_dir(&root)?;
        let config = root.join("nginx.conf");
        std::fs::write(&config, configuration(&root, listen, address, tls, headers))?;
        let mut invocation = on_cores(&[PROXY_CORE], "nginx");
        invocation.arg("-c").arg(&config).arg("-e").arg(root.join("error.log"));
        command = command_line(&invocation);
        processes.push(ChildGuard::start(&mut invocation)?);
        address = listen;
    }
    let pids = processes.iter().map(ChildGuard::pid).collect();
    let guard = Box::new((processes, dir));
    Ok(StartResult::Running(Running { name: name.into(), version, command, address, pids, guard }))
}

/// The headers that Skein adds to each request and response.
const HEADERS: &str = "      proxy_set_header Fly-Client-IP $remote_addr;
      proxy_set_header Fly-Forwarded-Port $server_port;
      proxy_set_header Fly-Region iad;
      proxy_set_header Fly-Request-Id $request_id;
      proxy_set_header X-Forwarded-For \"$proxy_add_x_forwarded_for, $server_addr\";
      proxy_set_header X-Forwarded-Proto $scheme;
      proxy_set_header X-Forwarded-Port $server_port;
      proxy_set_header X-Forwarded-Ssl off;
      proxy_set_header Via \"1.1 nginx\";
      proxy_set_header X-Request-Start t=$msec;
      add_header Via \"1.1 nginx\";
      add_header Fly-Request-Id $request_id;
";
/// The header with the client's address, for an nginx that adds no other header to requests.
const FORWARDED_FOR_HEADER: &str = "      proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;\n";

fn configuration(root: &Path, listen: SocketAddr, app: SocketAddr, tls: &str, headers: &str) -> String {
    let root = root.display();
    let ssl = if tls.is_empty() { "" } else { " ssl http2" };
    format!(
        "daemon off; master_process off; worker_processes 1; worker_rlimit_nofile 20000; pid {root}/pid;
events {{ worker_connections 19000; }}
http {{
  access_log off;
  client_body_temp_path {root}/b; proxy_temp_path {root}/p; fastcgi_temp_path {root}/f;
  uwsgi_temp_path {root}/u; scgi_temp_path {root}/s;
  upstream app {{ server {app}; keepalive 256; keepalive_requests 100000000; }}
  server {{
    listen {listen}{ssl} backlog=4096;
    {tls}
    keepalive_requests 100000000;
    location /upgrade {{
      proxy_pass http://app;
      proxy_http_version 1.1;
      proxy_set_header Connection upgrade;
      proxy_set_header Upgrade $http_upgrade;
    }}
    location / {{
      proxy_pass http://app;
      proxy_max_temp_file_size 0;
      proxy_http_version 1.1;
      proxy_set_header Connection \"\";
      proxy_set_header Host $host;
{headers}    }}
  }}
}}
"
    )
}
