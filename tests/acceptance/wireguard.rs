//! A standard WireGuard client with the configuration file that `skein wireguard create` wrote.
//!
//! The client's interface is in its own network namespace, so that it can reach the cluster only through the
//! tunnel.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::slow_link::SlowLink;
use crate::support::cluster::json_string;
use crate::support::process::{ChildGuard, program, run};
use crate::support::{Cluster, TIMEOUT, eventually, skipped};

/// A client host: `wireguard-go`, with its interface in a network namespace that ends with its process.
pub(crate) struct WireGuardClient {
    network: ChildGuard,
    /// The public key of the client's gateway.
    gateway: String,
    _client: ChildGuard,
}

impl WireGuardClient {
    /// Applies the configuration file as `wg-quick up` does.
    pub(crate) fn with(configuration: &Path, interface: &str) -> Self {
        let text = fs::read_to_string(configuration).unwrap();
        let setting = |key: &str| {
            let found = text.lines().find_map(|line| line.strip_prefix(key)?.trim_start().strip_prefix('='));
            found.unwrap_or_else(|| panic!("no {key} in {text}")).trim().to_owned()
        };
        let network = ChildGuard::start(Command::new("unshare").args(["--net", "sleep", "1000"]));
        let client = ChildGuard::start(
            Command::new("wireguard-go").args(["-f", interface]).stdout(Stdio::null()).stderr(Stdio::null()),
        );
        eventually("the interface exists", TIMEOUT, || {
            let result = run(Command::new("wg").args(["show", interface]), TIMEOUT);
            if result.status.success() { Ok(()) } else { Err(result) }
        });
        // `wg setconf` does not accept these lines, which `wg-quick` handles itself.
        let is_wg_setting = |line: &&str| !["Address", "DNS", "MTU"].iter().any(|key| line.starts_with(key));
        let stripped = configuration.with_extension("stripped");
        fs::write(&stripped, text.lines().filter(is_wg_setting).collect::<Vec<_>>().join("\n")).unwrap();
        run(Command::new("wg").args(["setconf", interface]).arg(&stripped), TIMEOUT).expect_success();
        run(
            Command::new("ip").args(["link", "set", interface, "netns", &network.pid().to_string()]),
            TIMEOUT,
        )
        .expect_success();
        let client_host = Self { network, gateway: setting("PublicKey"), _client: client };
        client_host.run(&format!(
            "ip link set lo up; ip link set {interface} mtu 1420 up; ip -6 addr add {} dev {interface} nodad; \
             ip -6 route add {} dev {interface}",
            setting("Address"),
            setting("AllowedIPs"),
        ));
        client_host
    }

    /// Runs a script on the client host and returns its output for any exit code.
    pub(crate) fn run(&self, script: &str) -> String {
        let mut command = Command::new("nsenter");
        command.args(["--net", "-t", &self.network.pid().to_string(), "sh", "-c", script]);
        let result = run(&mut command, TIMEOUT * 2);
        format!("{}{}", result.stdout, result.stderr).trim().to_owned()
    }
}

#[test]
fn wireguard_client_reaches_the_private_network_until_removed() {
    for needed in ["wireguard-go", "wg", "dig", "ip", "nsenter"] {
        if program(needed).is_none() {
            return skipped("WireGuard", &format!("it needs {needed}"));
        }
    }
    if !nix::unistd::geteuid().is_root() {
        return skipped("WireGuard", "it needs root");
    }
    let cluster = Cluster::up(&["--regions", "iad,lhr,nrt", "--isolation", "netns"]);
    let file = cluster.environment.path().join("laptop.conf");
    let name = file.to_str().unwrap();
    let create = ["wireguard", "create", "personal", "lhr", "laptop", name];
    cluster.skein(&create).expect_success();
    let refused = cluster.skein(&["wireguard", "create", "personal", "lhr", "other", name]).refused();
    assert!(refused.contains("laptop.conf"), "an existing file is not overwritten: {refused}");

    let interface = format!("wg{:x}", std::process::id());
    let client_host = WireGuardClient::with(&file, &interface);
    let server = fs::read_to_string(&file).unwrap();
    let server = server.lines().find_map(|line| line.strip_prefix("DNS = ")).unwrap().to_owned();
    let dig = |name: &str, kind: &str| {
        client_host.run(&format!("dig +short +time=1 +tries=1 @{server} {kind} {name} | sort"))
    };

    // DNS lists exactly the started Machines of all nodes, and the client itself.
    let ids = ["iad", "lhr", "nrt"].map(|region| cluster.machines_in("hello", region)[0].clone());
    let addresses = eventually("names resolve through the tunnel", TIMEOUT, || {
        let found = dig("hello.internal", "AAAA");
        let list: Vec<String> = found.lines().map(str::to_owned).collect();
        if list.len() == 3 && list.iter().all(|line| line.starts_with("fdaa:")) {
            Ok(list)
        } else {
            Err(found)
        }
    });
    assert_eq!(dig("_peer.internal", "TXT"), "\"laptop\"");
    assert!(dig("laptop._peer.internal", "AAAA").starts_with("fdaa:"));
    assert_eq!(dig("_apps.internal", "TXT +tcp"), "\"hello\"");
    for address in &addresses {
        let output = client_host.run(&format!("curl -sgS -m 10 http://[{address}]:8080/"));
        assert!(output.contains("\"region\""), "{address}: {output}");
    }
    let api =
        client_host.run(&format!("curl -sg -m 10 -o /dev/null -w '%{{http_code}}' http://[{server}]:4280/"));
    assert_eq!(api, "404", "as flyctl's doctor expects");

    // A Machine connects to the client, whose kernel refuses the connection because no program listens.
    let script = format!("curl -svg -m 20 http://[{}]:9/", dig("laptop._peer.internal", "AAAA"));
    let output = cluster.skein_json(&["machines", "exec", &ids[0], "--json", "--", "sh", "-c", &script]);
    assert!(json_string(&output["stderr"]).contains("Connection refused"), "{output}");

    // Another gateway works as well, and Machines on every node can still reach the client.
    let other = fs::read_to_string(&file).unwrap();
    let other = other.lines().find_map(|line| line.strip_prefix("# iad: PublicKey = ")).unwrap().to_owned();
    let (key, endpoint) = other.split_once(", Endpoint = ").unwrap();
    let mut change = Command::new("wg");
    change.args([
        "set",
        &interface,
        "peer",
        &client_host.gateway,
        "remove",
        "peer",
        key,
        "endpoint",
        endpoint,
    ]);
    run(change.args(["persistent-keepalive", "1", "allowed-ips", "fdaa::/16"]), TIMEOUT).expect_success();
    eventually("names resolve through the other gateway", TIMEOUT, || {
        let found = dig("hello.internal", "AAAA");
        if found.lines().count() == 3 { Ok(()) } else { Err(found) }
    });
    for id in &ids {
        let output = cluster.skein_json(&["machines", "exec", id, "--json", "--", "sh", "-c", &script]);
        assert!(json_string(&output["stderr"]).contains("Connection refused"), "{output}");
    }

    cluster.skein(&["machines", "stop", &ids[0]]).expect_success();
    eventually("a Machine that stopped is out of DNS", TIMEOUT, || {
        let found = dig("hello.internal", "AAAA");
        if found.lines().count() == 2 { Ok(()) } else { Err(found) }
    });

    cluster.skein(&["wireguard", "remove", "personal", "laptop"]).expect_success();
    let machine_address = &addresses[1];
    let script = "curl -sg -m 2 -o /dev/null -w '%{http_code}'";
    for address in [machine_address.as_str(), &server] {
        assert_eq!(
            client_host.run(&format!("{script} http://[{address}]:8080/")),
            "000",
            "nothing passes to {address}"
        );
    }
    assert_eq!(cluster.skein_json(&["wireguard", "list", "--json"]), serde_json::json!([]));
}

#[test]
fn first_download_through_flycast_completes_on_a_slow_link_with_a_short_queue() {
    if let Some(missing) =
        ["wireguard-go", "wg", "ip", "nsenter", "python3"].into_iter().find(|name| program(name).is_none())
    {
        return skipped("WireGuard", &format!("it needs {missing}"));
    }
    if !nix::unistd::geteuid().is_root() {
        return skipped("WireGuard", "it needs root");
    }
    let cluster = Cluster::up(&["--regions", "iad", "--isolation", "netns", "--no-demo"]);
    let config = cluster.environment.path().join("fly.toml");
    let toml = "app = 'files'\nprimary_region = 'iad'\n[[services]]\nprotocol = 'tcp'\ninternal_port = 8080\nports = [{ port = 80 }]";
    fs::write(&config, toml).unwrap();
    let serve = "cd $(mktemp -d); head -c 2000000 /dev/urandom > large; exec python3 -m http.server 8080";
    cluster
        .skein(&["deploy", "--flycast", "-c", config.to_str().unwrap(), "--", "sh", "-c", serve])
        .expect_success();

    let file = cluster.environment.path().join("laptop.conf");
    cluster
        .skein(&["wireguard", "create", "personal", "iad", "laptop", file.to_str().unwrap()])
        .expect_success();
    let text = fs::read_to_string(&file).unwrap();
    let setting = |key| text.lines().find_map(|line| line.strip_prefix(key)).unwrap();
    let gateway = setting("Endpoint = ");
    let link = SlowLink {
        bits_per_second: 20_000_000,
        delay: Duration::from_millis(20),
        queue: Duration::from_millis(20),
    };
    let relay = link.start(gateway.parse().unwrap());
    fs::write(&file, text.replace(gateway, &relay.address.to_string())).unwrap();
    let laptop = WireGuardClient::with(&file, &format!("ws{:x}", std::process::id()));
    let url = eventually("the app answers", TIMEOUT, || {
        let address =
            laptop.run(&format!("dig +short +time=1 +tries=1 @{} AAAA files.flycast", setting("DNS = ")));
        let url = format!("http://[{address}]/large");
        let head = laptop.run(&format!("curl -sSgI -m 5 '{url}'"));
        if head.contains("200 OK") { Ok(url) } else { Err(head) }
    });

    // The link needs 0.9 s. A sender that does not slow down for the queue stalls for longer than the deadline.
    let download = laptop
        .run(&format!("curl -sSg -m 15 -o /dev/null -w '%{{size_download}} in %{{time_total}} s' {url}"));
    println!("{download}");
    assert!(download.starts_with("2000000 in "), "{download}");
}
