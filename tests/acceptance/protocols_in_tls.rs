//! Programs that use their own protocols inside TLS that terminates at the edge: Redis, and MQTT selected by
//! ALPN. Also the TLS settings that sslscan and OpenSSL find at an edge.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::install;
use crate::support::cluster::{allow_all_users, json_string};
use crate::support::process::{ChildGuard, CommandResult, program, run};
use crate::support::{Cluster, TIMEOUT, eventually, skipped};

/// Deploys a server in lhr whose TLS terminates at the edge, on the shared address. Returns the address of
/// each node's edge for it. `script` runs in the app's own directory.
fn deploy(cluster: &Cluster, app: &str, port: &str, options: &str, script: &str) -> [SocketAddr; 2] {
    let directory = cluster.environment.path().join(app);
    fs::create_dir_all(&directory).unwrap();
    allow_all_users(&directory);
    let config = directory.join("fly.toml");
    let toml = format!(
        "app = \"{app}\"\nprimary_region = \"lhr\"\n[[services]]\ninternal_port = 8080\nprotocol = \"tcp\"\n\
         [[services.ports]]\nport = {port}\nhandlers = [\"tls\"]\n{options}"
    );
    fs::write(&config, toml).unwrap();
    let script = format!("cd {} && {script}", directory.display());
    cluster
        .skein(&["deploy", "-c", config.to_str().unwrap(), "--", "/bin/sh", "-c", &script])
        .expect_success();
    cluster.skein(&["ips", "allocate-v4", "--shared", "-a", app]).expect_success();
    ["iad-1", "lhr-1"].map(|node| edge(cluster, app, port, node))
}

fn edge(cluster: &Cluster, app: &str, port: &str, node: &str) -> SocketAddr {
    let list = cluster.skein_json(&["endpoint", app, "--port", port, "--node", node, "--json"]);
    json_string(&list[0]["connect"]).parse().unwrap()
}

fn authority(cluster: &Cluster) -> PathBuf {
    json_string(&cluster.up_output["ca"]).into()
}

#[test]
fn redis_cli_connects_with_tls_but_not_without_it() {
    let (Some(server), Some(client)) = (program("redis-server"), program("redis-cli")) else {
        return skipped("Redis over TLS", "redis-server or redis-cli is not installed");
    };
    let cluster = Cluster::up(&["--regions", "iad,lhr", "--no-demo"]);
    let script = format!("exec {} --port $PORT --bind 127.0.0.1 --save '' --dir .", server.display());
    let edges = deploy(&cluster, "redis", "6379", "", &script);
    let root = authority(&cluster);
    let redis_cli = |edge: SocketAddr, tls: &[&str], words: &[&str]| -> CommandResult {
        let host = edge.ip().to_string();
        let port = edge.port().to_string();
        let mut command = Command::new(&client);
        run(command.args(["-e", "-h", &host, "-p", &port]).args(tls).args(words), TIMEOUT)
    };
    let verified = ["--tls", "--cacert", root.to_str().unwrap(), "--sni", "redis.localhost"];
    eventually("Redis answers", TIMEOUT, || {
        let result = redis_cli(edges[0], &verified, &["ping"]);
        if result.status.success() && result.stdout.trim() == "PONG" { Ok(()) } else { Err(result) }
    });
    let value = "0123456789".repeat(10_000);
    redis_cli(edges[0], &verified, &["set", "key", &value]).expect_success();
    assert_eq!(
        redis_cli(edges[1], &verified, &["get", "key"]).expect_success().trim(),
        value,
        "the other edge reaches the same server"
    );
    let other = ["--tls", "--cacert", root.to_str().unwrap(), "--sni", "nobody.localhost"];
    let refused = redis_cli(edges[0], &other, &["ping"]);
    assert!(!refused.status.success() && refused.stderr.contains("unrecognized name"), "{refused:?}");
    let clear = redis_cli(edges[0], &[], &["ping"]);
    assert!(!clear.status.success() && !clear.stdout.contains("PONG"), "{clear:?}");
}

#[test]
fn mqtt_clients_connect_with_alpn_and_exchange_a_message() {
    let sbin = Some(PathBuf::from("/usr/sbin/mosquitto")).filter(|path| path.exists());
    let Some(server) = program("mosquitto").or(sbin) else {
        return skipped("MQTT", "mosquitto is not installed");
    };
    let cluster = Cluster::up(&["--regions", "iad,lhr", "--no-demo"]);
    let directory = cluster.environment.path();
    let python = match install::python_packages(&["paho-mqtt==2.2.0"], &directory.join("venv")) {
        Ok(python) => python,
        Err(reason) => return skipped("MQTT", &reason),
    };
    let client = install::python_program("mqtt_client.py", directory);
    let script = format!(
        "printf 'listener %s 127.0.0.1\\nallow_anonymous true\\n' $PORT >conf.$$ && exec {} -c conf.$$",
        server.display()
    );
    let options = "tls_options = { alpn = [\"mqtt\"] }\n";
    let edges = deploy(&cluster, "mqtt", "8883", options, &script).map(|edge| edge.port().to_string());
    let root = authority(&cluster);
    let run_client = |alpn: &str| {
        let mut command = Command::new(&python);
        run(command.arg(&client).arg("mqtt.localhost").arg(&root).arg(alpn).args(&edges), TIMEOUT * 4)
    };
    let output = eventually("the broker passes a message on", TIMEOUT * 2, || {
        let result = run_client("mqtt");
        if result.status.success() { Ok(result.stdout) } else { Err(result) }
    });
    assert_eq!(output, "mqtt\nreceived\n");
    let refused = run_client("h2");
    assert!(!refused.status.success() && refused.stderr.contains("no application protocol"), "{refused:?}");
}

/// Returns the TLS versions and cipher suites that sslscan finds, with OpenSSL's names.
fn scan_cipher_suites(scanner: &Path, edge: SocketAddr) -> BTreeSet<(String, String)> {
    let mut command = Command::new(scanner);
    let result =
        run(command.args(["--no-colour", "--sni-name=hello.localhost"]).arg(edge.to_string()), TIMEOUT * 4);
    let lines = result.stdout.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    let suites = lines.filter_map(|words| match words[..] {
        ["Preferred" | "Accepted", version, _, "bits", suite, ..] => {
            Some((version.to_owned(), suite.to_owned()))
        }
        _ => None,
    });
    suites.collect()
}

#[test]
fn edge_offers_six_cipher_suites_and_refuses_renegotiation() {
    let (Some(scanner), Some(openssl)) = (program("sslscan"), program("openssl")) else {
        return skipped("TLS scanners", "sslscan or openssl is not installed");
    };
    let cluster = Cluster::up(&["--regions", "iad"]);
    let edge = edge(&cluster, "hello", "443", "iad-1");
    let expected = [
        ("TLSv1.2", "ECDHE-ECDSA-AES128-GCM-SHA256"),
        ("TLSv1.2", "ECDHE-ECDSA-AES256-GCM-SHA384"),
        ("TLSv1.2", "ECDHE-ECDSA-CHACHA20-POLY1305"),
        ("TLSv1.3", "TLS_AES_128_GCM_SHA256"),
        ("TLSv1.3", "TLS_AES_256_GCM_SHA384"),
        ("TLSv1.3", "TLS_CHACHA20_POLY1305_SHA256"),
    ];
    let expected = expected.map(|(version, suite)| (version.to_owned(), suite.to_owned()));
    assert_eq!(scan_cipher_suites(&scanner, edge), expected.into());

    // `openssl s_client` renegotiates when it reads a line with `R`, and exits when the server refuses.
    let errors = cluster.environment.path().join("errors");
    let mut client = Command::new(openssl);
    client.args(["s_client", "-tls1_2", "-servername", "hello.localhost", "-connect", &edge.to_string()]);
    client.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(File::create(&errors).unwrap());
    let mut client = ChildGuard::start(&mut client);
    client.0.stdin.as_mut().unwrap().write_all(b"R\n").unwrap();
    let client_errors = || fs::read_to_string(&errors).unwrap();
    let ended =
        eventually("the client exits", TIMEOUT, || client.0.try_wait().unwrap().ok_or_else(client_errors));
    assert!(!ended.success() && client_errors().contains("no renegotiation"), "{}", client_errors());
}
