//! nginx (`proxy_protocol`) and haproxy (`accept-proxy`) as Machines behind the handler `proxy_proto`. Both
//! return and log the addresses and ports of the client and of the server that the client connected to. The
//! test covers both versions of the protocol, IPv4 and IPv6, and edges on the same and on another node.

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};

use crate::support::cluster::{allow_all_users, json_string};
use crate::support::process::program;
use crate::support::{Cluster, TIMEOUT, eventually, skipped};

const NGINX: &str = r#"daemon off; pid nginx.pid; error_log error.log;
events {}
http {
  log_format ends '$proxy_protocol_addr $proxy_protocol_port $proxy_protocol_server_addr $proxy_protocol_server_port';
  client_body_temp_path body; proxy_temp_path proxy; fastcgi_temp_path fastcgi; uwsgi_temp_path uwsgi; scgi_temp_path scgi;
  server {
    listen 127.0.0.1:@PORT@ proxy_protocol;
    access_log ends.log ends;
    default_type text/plain;
    return 200 '$proxy_protocol_addr $proxy_protocol_port $proxy_protocol_server_addr $proxy_protocol_server_port';
  }
}
"#;

const HAPROXY: &str = r#"global
  log stdout format raw local0
defaults
  mode http
  timeout client 10s
  timeout connect 10s
  timeout server 10s
frontend in
  bind 127.0.0.1:@PORT@ accept-proxy
  log global
  log-format "%ci %cp %fi %fp"
  http-request return status 200 content-type text/plain lf-string "%ci %cp %fi %fp"
"#;

/// Returns a server's command, which inserts the Machine's port into the configuration.
fn command(directory: &Path, configuration: &str, run: &str) -> Vec<String> {
    fs::create_dir_all(directory).unwrap();
    allow_all_users(directory);
    fs::write(directory.join("template"), configuration).unwrap();
    let script = format!(
        "cd {0} && sed \"s/@PORT@/$PORT/\" template > configuration.$$ && mkdir run.$$ && cd run.$$ && exec {run}",
        directory.display()
    );
    vec!["/bin/sh".into(), "-c".into(), script.replace("@CONF@", "../configuration.$$")]
}

/// Sends a request on a new connection. Returns the response body and the client's address.
fn fetch_addresses(edge: SocketAddr) -> Result<(String, SocketAddr), String> {
    let mut stream = TcpStream::connect(edge).map_err(|error| error.to_string())?;
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let request = b"GET / HTTP/1.1\r\nhost: a.test\r\nconnection: close\r\n\r\n";
    stream.write_all(request).map_err(|error| error.to_string())?;
    let mut answer = String::new();
    // A connection reset after the response counts as its end.
    let _ended = stream.read_to_string(&mut answer);
    let (head, body) = answer.split_once("\r\n\r\n").ok_or(format!("no answer: {answer:?}"))?;
    if !head.starts_with("HTTP/1.1 200") {
        return Err(answer);
    }
    Ok((body.to_owned(), stream.local_addr().unwrap()))
}

/// Returns everything that the Machines of a server have logged.
fn logged(directory: &Path) -> String {
    let runs = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path().join("ends.log"));
    runs.filter_map(|log| fs::read_to_string(log).ok()).collect()
}

#[test]
fn nginx_and_haproxy_receive_the_client_and_destination_addresses() {
    let (Some(nginx), Some(haproxy)) = (server("nginx"), server("haproxy")) else {
        return skipped("PROXY protocol", "nginx or haproxy is not installed");
    };
    let cluster = Cluster::up(&["--regions", "iad,lhr", "--no-demo"]);
    for (name, configuration, run) in [
        ("nginx", NGINX, format!("{} -e error.log -p $PWD -c $PWD/@CONF@", nginx.display())),
        ("haproxy", HAPROXY, format!("{} -db -f @CONF@ >ends.log", haproxy.display())),
    ] {
        let directory = cluster.environment.path().join(name);
        let command = command(&directory, configuration, &run);
        let toml = format!(
            "app = \"{name}\"\nprimary_region = \"lhr\"\n[[services]]\ninternal_port = 8080\nprotocol = \"tcp\"\n\
             [[services.ports]]\nport = 5001\nhandlers = [\"proxy_proto\"]\n\
             [[services.ports]]\nstart_port = 5002\nend_port = 5009\nhandlers = [\"proxy_proto\"]\n\
             proxy_proto_options = {{ version = \"v2\" }}\n"
        );
        let config = directory.join("fly.toml");
        fs::write(&config, toml).unwrap();
        let words: Vec<&str> = command.iter().map(String::as_str).collect();
        let deploy = ["deploy", "-c", config.to_str().unwrap(), "--regions", "lhr", "--"];
        cluster.skein(&[&deploy[..], &words].concat()).expect_success();
        cluster.skein(&["ips", "allocate-v4", "-a", name]).expect_success();
        for node in ["iad-1", "lhr-1"] {
            for port in ["5001", "5007"] {
                let list = cluster.skein_json(&["endpoint", name, "--port", port, "--node", node, "--json"]);
                let endpoints = list.as_array().unwrap();
                assert_eq!(endpoints.len(), 2, "an IPv4 and an IPv6: {list}");
                for endpoint in endpoints {
                    let public = json_string(&endpoint["public"]);
                    let edge = json_string(&endpoint["connect"]);
                    let fetch = || fetch_addresses(edge.parse().unwrap());
                    let (body, client) = eventually("the server answers", TIMEOUT, fetch);
                    let own = client.ip();
                    let source = match own.is_ipv4() && public.contains(':') {
                        true => format!("::ffff:{own}"),
                        false => own.to_string(),
                    };
                    let expected = format!("{source} {} {public} {port}", client.port());
                    assert_eq!(body, expected, "{name}, {node}");
                    eventually("the server logs the addresses", TIMEOUT, || {
                        let logged = logged(&directory);
                        if logged.contains(&expected) { Ok(()) } else { Err(logged) }
                    });
                }
            }
        }
    }
}

/// Finds a server program. Debian installs servers in `/usr/sbin`, which may be missing in `PATH`.
fn server(name: &str) -> Option<PathBuf> {
    let sbin = PathBuf::from("/usr/sbin").join(name);
    program(name).or_else(|| Some(sbin).filter(|path| path.exists()))
}
