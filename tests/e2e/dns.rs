//! Tests of the DNS servers, queried with `dig`.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::net::{SocketAddr, UdpSocket};
use std::process::{Command, Stdio};

use serde_json::json;

use crate::support::cluster::{User, json_string};
use crate::support::process::{ChildGuard, alive, pids_with_env, run};
use crate::support::{Cluster, TIMEOUT, eventually, run_alone};

/// Runs `dig` against a DNS server and returns its output.
#[track_caller]
fn dig(server: SocketAddr, args: &[&str]) -> String {
    let mut dig = Command::new("dig");
    dig.arg(format!("@{}", server.ip())).args([
        "-p",
        &server.port().to_string(),
        "+noall",
        "+comments",
        "+answer",
    ]);
    run(dig.args(["+authority", "+tries=3"]).args(args), TIMEOUT).expect_success()
}

/// Returns only the record data of the answers, sorted.
#[track_caller]
fn short(server: SocketAddr, args: &[&str]) -> Vec<String> {
    let mut dig = Command::new("dig");
    dig.arg(format!("@{}", server.ip())).args(["-p", &server.port().to_string(), "+short"]);
    let mut lines: Vec<_> =
        run(dig.args(args), TIMEOUT).expect_success().lines().map(str::to_owned).collect();
    lines.sort();
    lines
}

#[track_caller]
fn dns_address(cluster: &Cluster, node: &str) -> SocketAddr {
    json_string(&cluster.node(node)["dns"]).parse().expect("an address and port")
}

/// Returns the DNS address of every node.
fn dns_addresses(cluster: &Cluster) -> Vec<SocketAddr> {
    cluster.node_names().iter().map(|node| dns_address(cluster, node)).collect()
}

#[test]
fn internal_names_resolve_only_within_their_network() {
    require!("dig");
    let cluster = Cluster::up(&["--regions", "iad,lhr"]);
    cluster.skein(&["apps", "create", "tenant", "--network", "tenants"]).expect_success();
    cluster
        .skein(&["machine", "run", "-a", "tenant", "--region", "iad", "--", "sleep", "600"])
        .expect_success();
    let ids: Vec<String> = ["iad", "lhr"].map(|region| cluster.machines_in("hello", region)).concat();
    for server in dns_addresses(&cluster) {
        let found = dig(server, &["AAAA", "hello.internal"]);
        assert!(found.contains("status: NOERROR") && found.contains("flags: qr aa rd"), "{found}");
        assert!(found.contains("ANSWER: 2,") && found.contains("\t5\tIN\tAAAA\tfdaa:0:1:0:"), "{found}");
        let none = dig(server, &["A", "hello.internal"]);
        assert!(none.contains("status: NOERROR") && none.contains("ANSWER: 0,"), "{none}");
        assert!(none.contains("internal.\t\t5\tIN\tSOA\t"), "{none}");
        let unknown = dig(server, &["AAAA", "nobody.internal"]);
        assert!(unknown.contains("status: NXDOMAIN") && unknown.contains("SOA"), "{unknown}");
        for name in ["tenant.internal", "vms.tenant.internal", "iad.tenant.internal"] {
            assert!(dig(server, &["ANY", name]).contains("status: NXDOMAIN"), "{name}");
        }
        let vms = format!("\"{} iad,{} lhr\"", ids[0], ids[1]);
        let swapped = format!("\"{} lhr,{} iad\"", ids[1], ids[0]);
        let output = short(server, &["TXT", "vms.hello.internal"]);
        assert!(output == [vms.clone()] || output == [swapped.clone()], "{output:?}");
        assert_eq!(short(server, &["+tcp", "TXT", "vms.hello.internal"]), output);
        assert_eq!(short(server, &["TXT", "_apps.internal"]), ["\"hello\""]);
    }
    let near = short(dns_address(&cluster, "lhr-1"), &["AAAA", "top1.nearest.of.hello.internal"]);
    assert_eq!(
        near,
        short(dns_address(&cluster, "iad-1"), &["AAAA", "lhr.hello.internal"]),
        "the node's own Machine is the nearest"
    );

    let skein_dig = |args: &[&str]| cluster.skein_json(&[&["dig"], args, &["--json"]].concat());
    assert_eq!(skein_dig(&["lhr.hello.internal"]), json!({ "rcode": "NOERROR", "answers": near }));
    assert_eq!(skein_dig(&["_apps.internal", "TXT", "--network", "tenants"])["answers"], json!(["tenant"]));
    assert_eq!(
        skein_dig(&["hello.internal", "--network", "tenants"]),
        json!({ "rcode": "NXDOMAIN", "answers": [] })
    );
    assert_eq!(cluster.skein(&["dig", "regions.hello.internal", "TXT"]).expect_success(), "iad,lhr\n");
    let refused = cluster.skein(&["dig", "hello.internal", "--network", "nowhere"]).refused();
    assert!(refused.contains("network not found"), "{refused}");
}

#[test]
fn stopping_machine_is_removed_from_dns_before_it_exits() {
    require!("dig");
    let cluster = Cluster::up(&["--regions", "iad,lhr,nrt", "--latency", "real", "--no-demo"]);
    cluster.skein(&["apps", "create", "slow"]).expect_success();
    // This command ignores SIGINT, like an app that finishes its work before it exits.
    let stubborn = ["--", "sh", "-c", "trap '' INT; while :; do sleep 1; done"];
    let run = [&["machine", "run", "-a", "slow", "--region", "lhr", "--json"][..], &stubborn].concat();
    let id = json_string(&cluster.skein_json(&run)["id"]);
    let name = format!("{id}.vm.slow.internal");
    let wait_for_address_count = |description: &str, count: usize| {
        eventually(description, TIMEOUT, || {
            let found: Vec<_> =
                dns_addresses(&cluster).into_iter().map(|server| short(server, &["AAAA", &name])).collect();
            if found.iter().all(|list| list.len() == count) { Ok(()) } else { Err(found) }
        });
    };
    wait_for_address_count("each node lists the Machine", 1);
    let process = pids_with_env("FLY_MACHINE_ID", &id)[0];

    let stop = format!("/v1/apps/slow/machines/{id}/stop");
    cluster.api("POST", &stop).body(br#"{"signal":"SIGINT","timeout":"300s"}"#).expect_success();
    wait_for_address_count("no node lists the stopping Machine", 0);
    assert!(alive(process), "the process has not exited yet");
    let server = dns_address(&cluster, "nrt-1");
    assert!(dig(server, &["AAAA", &name]).contains("status: NOERROR"), "the name exists without an address");
    assert_eq!(short(server, &["TXT", "vms.slow.internal"]), [] as [&str; 0]);
    assert_eq!(short(server, &["TXT", "all.vms.slow.internal"]), [format!("\"{id} lhr\"")]);
}

#[test]
fn public_dns_serves_the_base_domain_and_refuses_private_names() {
    require!("dig");
    let cluster = Cluster::up(&["--regions", "iad"]);
    let token = cluster.skein(&["node", "token"]).expect_success().trim().to_owned();
    let directory = cluster.environment.path().join("lhr-1");
    std::fs::create_dir(&directory).unwrap();
    let toml = format!(
        "name = \"lhr-1\"\nregion = \"lhr\"\ndata_dir = \"{}\"\njoin = \"{token}\"\nadopt_grace_ms = 0\n\
         [dns]\npublic_bind = \"127.0.0.1:0\"\nname_servers = {{ \"ns1.localhost\" = [\"192.0.2.53\"] }}\n",
        directory.display()
    );
    let file = directory.join("node.toml");
    let log = directory.join("log");
    std::fs::write(&file, toml).unwrap();
    let out = std::fs::File::create(&log).unwrap();
    let mut node = cluster.environment.command();
    node.args(["node", "run", "--config"]).arg(&file).stdin(Stdio::null());
    let _node = ChildGuard::start(node.stdout(out.try_clone().unwrap()).stderr(out));
    let server: SocketAddr = eventually("the public DNS server listens", TIMEOUT, || {
        let log = std::fs::read_to_string(&log).unwrap();
        let line =
            log.lines().find_map(|line| line.split_once("public DNS for the base domain is served at="));
        line.and_then(|(_, server)| server.split_whitespace().next()?.parse().ok()).ok_or(log)
    });
    let shared = eventually("the public DNS server knows the app", TIMEOUT, || {
        let found = short(server, &["A", "hello.localhost"]);
        if found.is_empty() { Err(found) } else { Ok(found) }
    });
    let ips = cluster.skein_json(&["ips", "list", "-a", "hello", "--json"]).to_string();
    assert!(shared.iter().all(|ip| ips.contains(ip.as_str())), "{shared:?} {ips}");
    let dedicated = short(server, &["AAAA", "hello.localhost"]);
    assert!(dedicated.len() == 1 && ips.contains(&dedicated[0]), "{dedicated:?} {ips}");
    assert_eq!(short(server, &["NS", "localhost"]), ["ns1.localhost."]);
    assert_eq!(short(server, &["A", "ns1.localhost"]), ["192.0.2.53"]);
    assert!(dig(server, &["SOA", "localhost"]).contains("SOA\tns1.localhost. hostmaster."));
    assert!(dig(server, &["A", "nobody.localhost"]).contains("status: NXDOMAIN"));
    for name in ["hello.internal", "example.com"] {
        let refused = dig(server, &["AAAA", name]);
        assert!(refused.contains("status: REFUSED") && !refused.contains(" ra"), "{refused}");
    }
}

#[test]
fn private_names_resolve_while_upstream_servers_do_not_answer() {
    require!("dig");
    require!(root);
    // The flood takes a second of processor time, and `dig` can't wait longer than the upstream servers' timeout.
    run_alone();
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    let cluster = Cluster::up_as_user(User::Root, &["--regions", "iad"]);
    let mut config =
        OpenOptions::new().append(true).open(cluster.data_dir("iad-1").join("node.toml")).unwrap();
    writeln!(config, "[dns]\nupstreams = [\"{}\"]", silent.local_addr().unwrap()).unwrap();
    cluster.skein(&["node", "restart", "iad-1"]).expect_success();
    cluster.wait_for_app("hello", "iad-1");
    cluster
        .skein(&["machine", "run", "-a", "hello", "--region", "iad", "--image", "skein/hello"])
        .expect_success();
    let [flooding, other] = [0, 1].map(|index| cluster.machines_in("hello", "iad")[index].clone());
    // This sends more external queries than a Machine may have in flight, and does not read the answers.
    let flood = "import socket, struct\n\
               s = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM); s.connect(('fdaa::3', 53))\n\
               for i in range(1500):\n\
               \x20 name = b''.join(bytes([len(l)]) + l for l in (b'n%d' % i, b'example', b'test', b''))\n\
               \x20 s.send(struct.pack('>6H', i, 0x100, 1, 0, 0, 0) + name + struct.pack('>2H', 1, 1))";
    cluster.skein(&["machines", "exec", &flooding, "--", "python3", "-c", flood]).expect_success();
    for machine in [&other, &flooding] {
        // An answer that waited for the upstream servers would take 4.5 s.
        let dig = ["dig", "+time=3", "+tries=1", "+short", "AAAA", "_api.internal"];
        let found =
            cluster.skein(&[&["machines", "exec", machine, "--"][..], &dig].concat()).expect_success();
        assert!(found.starts_with("fdaa:"), "{found}");
    }
    assert!(
        cluster.metric_sum("iad-1", "skein_dns_queries{outcome=\"busy\"}") > 0.0,
        "queries above the limit are refused"
    );
}

#[test]
fn dig_from_a_region_names_the_edge_that_the_anycast_front_takes() {
    let cluster = Cluster::up(&["--regions", "iad,lhr", "--latency", "none"]);
    let front = cluster.skein_json(&["endpoint", "hello", "--from", "cdg", "--json"]);
    let front = crate::support::cluster::local_address_for_dedicated_ipv6(&front);
    let expect_edge = |region: &str| {
        eventually("dig and the anycast proxy agree", TIMEOUT, || {
            let answer = cluster.skein_json(&["dig", "--from", "cdg", "hello.localhost", "--json"]);
            let reply = crate::support::http::Request::get(front, "/").reply();
            let is_at_edge = reply.header("fly-request-id").is_some_and(|id| id.ends_with(region));
            if is_at_edge && answer["edges"][0] == format!("{region}-1") {
                Ok(answer)
            } else {
                Err((answer, reply))
            }
        })
    };
    assert_eq!(expect_edge("lhr")["answers"][0], "203.0.113.1");
    cluster.skein(&["node", "drain", "lhr-1"]).expect_success();
    assert!(expect_edge("iad")["reasons"].to_string().contains("lhr-1 is left out: it drains"));
    assert!(cluster.skein(&["dig", "--from", "paris", "hello.localhost"]).refused().contains("cdg"));
}
