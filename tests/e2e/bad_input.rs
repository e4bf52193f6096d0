//! Tests of invalid input: the program prints an error that names the next step and exits with a failure
//! code, and the cluster keeps running.

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::Path;
use std::time::Duration;

use crate::support::cluster::{TestEnvironment, json_string};
use crate::support::process::run;
use crate::support::{Cluster, Request, TIMEOUT, eventually};

#[test]
fn unknown_region_is_refused_with_similar_names() {
    let environment = TestEnvironment::new();
    for (regions, wrong) in [("iad,lrh", "lrh"), ("IAD", "IAD"), ("iad:0", "iad:0"), ("", "region")] {
        let output = environment.up(Path::new("/"), &["--regions", regions], &[]).refused();
        assert!(output.contains(wrong), "{regions:?}: {output}");
    }
    let output = environment.up(Path::new("/"), &["--regions", "lrh"], &[]).refused();
    assert!(output.contains("lhr"), "the error suggests similar regions: {output}");
    let state = environment.path().join("state").join(&environment.name);
    assert!(!state.join("cluster.json").exists(), "nothing was started");
}

#[test]
fn invalid_config_file_is_refused_with_line_number() {
    let environment = TestEnvironment::new();
    let file = environment.path().join("fly.toml");
    for (toml, position, word) in [
        ("app = \"a\"\n[http_service\n", "2:", "TOML"),
        ("app = \"a\"\n[http_service]\ninternal_port = \"many\"\n", "3:17", "internal_port"),
        ("app = \"a\"\n[[services]]\n[[services.ports]]\nport = 80\nhandlers = [\"htpt\"]\n", "5:", "htpt"),
        ("app = \"a\"\n[http_service]\n[[services]]\n[[services.ports]]\nport = 443\n", "5:", "443"),
        ("app = \"a\"\nprimary_region = \"lrh\"\n", "2:18", "near ones are lhr"),
    ] {
        fs::write(&file, toml).unwrap();
        let path = file.to_str().unwrap();
        let validated = environment.run(&["config", "validate", "-c", path]).refused();
        let started = environment
            .up(environment.path(), &["--regions", "iad", "--config", path], &["sleep", "1"])
            .refused();
        for output in [validated, started] {
            assert!(output.contains(&format!("fly.toml:{position}")), "{output}");
            assert!(output.contains(word), "{output}");
        }
    }
    let missing =
        environment.up(environment.path(), &["--config", "no/such/fly.toml"], &["sleep", "1"]).refused();
    assert!(missing.contains("no/such/fly.toml"), "{missing}");
}

#[test]
fn missing_or_failing_machine_command_is_reported() {
    let cluster = Cluster::shared(&["--regions", "iad,lhr"]);
    cluster.skein(&["apps", "create", "broken"]).expect_success();
    for command in ["/no/such/program", "false"] {
        let output =
            cluster.skein(&["machine", "run", "-a", "broken", "--region", "iad", "--", command]).refused();
        assert!(output.contains(command) || output.contains("exit"), "{output}");
    }
    let result = cluster.skein(&["machine", "run", "-a", "broken", "--region", "iad", "--", "true"]);
    assert!(
        result.status.success() && result.stderr.contains("ran, and its process exited with code 0"),
        "a command that exits with code 0 is not a failure: {result:?}"
    );
    assert_eq!(cluster.get("hello", "iad-1", "/").status, 200, "the cluster still serves");

    let environment = TestEnvironment::new();
    let file = environment.path().join("fly.toml");
    fs::write(&file, "app = \"broken\"\nprimary_region = \"nrt\"\n[http_service]\n").unwrap();
    let output = environment
        .up(environment.path(), &["--regions", "iad", "--config", "fly.toml"], &["/no/such/program"])
        .refused();
    assert!(output.contains("/no/such/program"), "{output}");
    assert!(output.contains("primary_region is nrt"), "the region mismatch is only a warning: {output}");
}

#[test]
fn refused_deploy_changes_nothing() {
    let cluster = Cluster::up(&["--regions", "iad", "--no-demo"]);
    let file = cluster.environment.path().join("fly.toml");
    let path = file.to_str().unwrap();
    let good = "app = \"shop\"\nprimary_region = \"iad\"\n[build]\nimage = \"skein/hello\"\n";
    let service = "[[services]]\ninternal_port = 8080\n";
    let udp = format!("{good}{service}protocol = \"udp\"\n[[services.ports]]\nport = 53\n");
    let far = good.replace("iad", "nrt");
    let refused = [
        (good, vec!["--regions", "iad,lrh"], "lhr"),
        (good, vec!["--regions", "iad,nrt"], "there are nodes in iad"),
        (far.as_str(), vec![], "there are nodes in iad"),
        (udp.as_str(), vec![], "UDP"),
    ];
    let refuse_all = |machines_exist: bool| {
        // A deploy updates existing Machines in their region, so this file is accepted once they exist.
        for (toml, more, word) in refused.iter().filter(|(toml, ..)| !machines_exist || *toml != far) {
            fs::write(&file, format!("{toml}[env]\nRELEASE = \"2\"\n")).unwrap();
            let output = cluster.skein(&[&["deploy", "-c", path], more.as_slice()].concat()).refused();
            assert!(output.contains(word), "{more:?}: {output}");
        }
    };
    refuse_all(false);
    assert_eq!(cluster.skein_json(&["apps", "list", "--json"]), serde_json::json!([]), "no app was created");

    fs::write(&file, good).unwrap();
    cluster.skein(&["deploy", "-c", path]).expect_success();
    let versions = || -> Vec<String> {
        cluster.machines("shop").iter().map(|machine| json_string(&machine["instance_id"])).collect()
    };
    let before = versions();
    refuse_all(true);
    assert_eq!(versions(), before, "no Machine was updated");
}

#[test]
fn unknown_names_and_ids_are_named_in_the_error() {
    let cluster = Cluster::shared(&["--regions", "iad,lhr"]);
    for (args, word) in [
        (vec!["endpoint", "nobody", "--json"], "nobody"),
        (vec!["endpoint", "nobody"], "skein apps list"),
        (vec!["status", "-a", "nobody"], "no app nobody"),
        (vec!["endpoint", "hello", "--node", "mars-1", "--json"], "\"mars-1\"; the nodes are iad-1"),
        (vec!["node", "drain", "mars-1"], "\"mars-1\"; the nodes are iad-1"),
        (vec!["node", "limits", "mars-1"], "\"mars-1\"; the nodes are iad-1"),
        (vec!["machines", "stop", "00000000000000"], "00000000000000"),
        (vec!["machine", "run", "-a", "hello", "--region", "zzz", "--", "true"], "zzz"),
        (vec!["node", "restart", "mars-1"], "mars-1"),
        (vec!["apps", "create", "Not_A_Name"], "Not_A_Name"),
        (vec!["apps", "create", "hello"], "hello"),
        (vec!["trace", "01JNRQ9VVKJ7HZFMJWJB3M3RYN-iad"], "01JNRQ9VVKJ7HZFMJWJB3M3RYN"),
        (vec!["no-such-verb"], "no-such-verb"),
    ] {
        let output = cluster.skein(&args).refused();
        assert!(output.contains(word), "{args:?}: {output}");
    }
    let output =
        run(cluster.environment.command().args(["--cluster", "nobody", "apps", "list"]), TIMEOUT).refused();
    assert!(output.contains("nobody"), "{output}");
}

/// Writes the `node.toml` of a node that joins the cluster, and returns its path.
fn write_joining_config(directory: &Path, name: &str, api: &str, token: &str) -> std::path::PathBuf {
    let data = directory.join(name);
    fs::create_dir(&data).unwrap();
    let file = data.join("node.toml");
    let toml = format!(
        "name = \"{name}\"\nregion = \"lhr\"\ndata_dir = \"{}\"\napi_bind = \"{api}\"\njoin = \"{token}\"\n\
         adopt_grace_ms = 0\nexit_with_stdin = false\n",
        data.display()
    );
    fs::write(&file, toml).unwrap();
    file
}

#[test]
fn join_token_is_refused_when_used_up_malformed_or_expired() {
    let cluster = Cluster::up(&["--regions", "iad"]);
    let token = cluster.skein(&["node", "token", "--uses", "1"]).expect_success().trim().to_owned();
    let directory = cluster.environment.path();
    let start = |name: &str, token: &str| {
        let mut command = cluster.environment.command();
        command.args(["node", "run", "--config"]).arg(write_joining_config(
            directory,
            name,
            "127.0.0.1:0",
            token,
        ));
        command
    };
    let log = fs::File::create(directory.join("lhr-1.log")).unwrap();
    let mut first = start("lhr-1", &token);
    first.stdin(std::process::Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
    let _first = crate::support::process::ChildGuard::start(&mut first);
    eventually("the node has joined", TIMEOUT, || {
        let bound = fs::read_to_string(directory.join("lhr-1/bound.json"));
        bound.map_err(|_| fs::read_to_string(directory.join("lhr-1.log")))
    });

    let reused = run(&mut start("lhr-2", &token), TIMEOUT).refused();
    assert!(reused.contains("token"), "{reused}");
    let short = &token[..token.len() - 2];
    let mut other = token.clone();
    other.replace_range(token.len() - 2.., if token.ends_with("00") { "11" } else { "00" });
    for (name, wrong) in [("lhr-3", "skein1.00"), ("lhr-4", short), ("lhr-5", other.as_str()), ("lhr-6", "")]
    {
        let output = run(&mut start(name, wrong), TIMEOUT).refused();
        assert!(output.contains("token"), "{wrong:?}: {output}");
    }
    let expired = cluster.skein(&["node", "token", "--ttl", "1s"]).expect_success().trim().to_owned();
    eventually("the token expires", TIMEOUT, || {
        // The node name is already taken, so the node cannot join while the token is still valid.
        let output = run(&mut command_to_join(&cluster, "iad-1", &expired), TIMEOUT).refused();
        if output.contains("expired") { Ok(()) } else { Err(output) }
    });
    assert_eq!(cluster.get("hello", "iad-1", "/").status, 200);
}

/// Returns the command that starts a node with this name in a new directory, so that every attempt starts fresh.
fn command_to_join(cluster: &Cluster, name: &str, token: &str) -> std::process::Command {
    let directory = tempfile::tempdir_in(cluster.environment.path()).unwrap().keep();
    let mut command = cluster.environment.command();
    command.args(["node", "run", "--config"]).arg(write_joining_config(
        &directory,
        name,
        "127.0.0.1:0",
        token,
    ));
    command
}

#[test]
fn error_names_the_api_address_that_is_in_use() {
    let cluster = Cluster::up(&["--regions", "iad", "--no-demo"]);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let token = cluster.skein(&["node", "token"]).expect_success().trim().to_owned();
    let mut command = cluster.environment.command();
    command.args(["node", "run", "--config"]).arg(write_joining_config(
        cluster.environment.path(),
        "lhr-1",
        &address,
        &token,
    ));
    let output = run(&mut command, TIMEOUT).refused();
    assert!(output.contains(&address), "{output}");
    assert!(output.contains("api_bind") && output.contains("--api"), "{output}");
}

#[test]
fn nodes_keep_serving_after_random_bytes_on_every_socket() {
    let cluster = Cluster::shared(&["--regions", "iad,lhr"]);
    let address_of = |value: &serde_json::Value| -> SocketAddr {
        let text = json_string(value);
        let text = text.trim_start_matches("http://");
        text.split('/').next().unwrap().parse().unwrap_or_else(|_| panic!("{text}"))
    };
    let mut tcp = vec![address_of(&cluster.up_output["api"]["url"])];
    tcp.extend(["grpc", "http"].map(|key| address_of(&cluster.up_output["otlp"][key])));
    for node in cluster.node_names() {
        tcp.push(address_of(&cluster.node(&node)["api"]));
        tcp.push(address_of(&cluster.node(&node)["metrics"]));
        tcp.push(cluster.dedicated_endpoint("hello", &node));
        tcp.push(address_of(&cluster.node(&node)["dns"]));
    }
    let mut udp: Vec<SocketAddr> =
        cluster.node_names().iter().filter_map(|node| backhaul(&cluster, node)).collect();
    assert_eq!(udp.len(), 2, "each node's backhaul has a socket");
    udp.extend(cluster.node_names().iter().map(|node| address_of(&cluster.node(node)["dns"])));

    let mut noise = 0x2545_f491_4f6c_dd1du64;
    let mut garbage = |length: usize| -> Vec<u8> {
        (0..length)
            .map(|_| {
                noise ^= noise << 13;
                noise ^= noise >> 7;
                noise ^= noise << 17;
                noise as u8
            })
            .collect()
    };
    let heads: [&[u8]; 6] = [
        b"\r\n\r\n\r\n",
        b"GET / HTTP/9.9\r\n\r\n",
        b"GET /\0 HTTP/1.1\r\nhost: \xff\xfe\r\n\r\n",
        b"POST / HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\nffffffffffffffffff\r\n",
        b"POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 18446744073709551616\r\n\r\n",
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x99\xff",
    ];
    for address in &tcp {
        for head in heads {
            send_bytes(*address, head);
        }
        send_bytes(*address, &garbage(70_000));
        send_bytes(*address, &[b'a'; 300_000]);
    }
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    for address in &udp {
        for length in [0, 1, 20, 1200, 1200, 9000] {
            socket.send_to(&garbage(length), address).unwrap();
        }
    }

    for node in cluster.node_names() {
        assert_eq!(cluster.get("hello", &node, "/").field("region"), node[..3]);
        let to = address_of(&cluster.node(&node)["metrics"]);
        Request::get(to, "/metrics").expect_success();
    }
    assert_eq!(cluster.machines("hello").len(), 2);
}

/// Returns the address of a node's backhaul socket, read from the node's `ports.json`.
fn backhaul(cluster: &Cluster, node: &str) -> Option<SocketAddr> {
    let ports = fs::read_to_string(cluster.data_dir(node).join("ports.json")).ok()?;
    let ports: serde_json::Value = serde_json::from_str(&ports).ok()?;
    Some(SocketAddr::from(([127, 0, 0, 1], u16::try_from(ports["backhaul"].as_u64()?).ok()?)))
}

/// Sends bytes and reads once. The server may close the connection or send no answer.
fn send_bytes(to: SocketAddr, bytes: &[u8]) {
    let mut stream = TcpStream::connect(to).unwrap_or_else(|error| panic!("{to}: {error}"));
    stream.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
    stream.set_write_timeout(Some(Duration::from_millis(200))).unwrap();
    let _may_break_off = stream.write_all(bytes);
    let mut answer = [0; 4096];
    let _may_be_silent = stream.read(&mut answer);
}
