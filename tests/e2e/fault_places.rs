//! Faults that select a port, a process group, a host outside or a numbered Machine, and calls by a public name.

use std::time::Duration;

use serde_json::{Value, json};

use crate::support::cluster::json_string;
use crate::support::rig::{Host, Rig};

const SERVER: &str = include_str!("fault_places/server.py");
const WEB: &str = "app = 'web'\n[processes]\napp = 'python3 server.py'\n\
    [http_service]\ninternal_port = 8080\nprocesses = ['app']";
const DB: &str = "app = 'db'\n[processes]\nprimary = 'python3 server.py'\nreplica = 'python3 server.py'\n\
    [http_service]\ninternal_port = 8080\nprocesses = ['primary']\n\
    [[services]]\nprotocol = 'tcp'\ninternal_port = 7000\nports = [{ port = 5432 }]\nprocesses = ['primary']";
const PRIMARY: &str = "primary.process.db.internal";
const REPLICA: &str = "replica.process.db.internal";
const LOST: &str = "TimeoutError";
const RESET: &str = "ConnectionResetError";

/// One node with the apps `web` and `db`, and a host with two addresses that is also the DNS server.
struct World {
    laptop: Host,
    outside: Host,
    /// The URL and the token of the API.
    api: Value,
    _rig: Rig,
}

impl World {
    fn start() -> Self {
        let rig = Rig::new();
        let outside = rig.host("outside", 50);
        outside.write("/srv/server.py", SERVER);
        outside.write(
            "/srv/zone",
            "pay.example.com 10.66.0.50\nmail.example.com 10.66.0.51\nown.example.com 127.0.0.1",
        );
        outside.sh("ip addr add 10.66.0.51/24 dev eth0; ip addr add 10.66.0.52/24 dev eth0").expect_success();
        outside.daemon("server", "python3 /srv/server.py dns");

        let laptop = rig.host("laptop", 100);
        laptop.write("/srv/server.py", SERVER);
        laptop.write("/srv/web.toml", WEB);
        laptop.write("/srv/db.toml", DB);
        laptop.write("/srv/resolv.conf", "nameserver 10.66.0.50\n");
        // The file may be a link into `/run`, which is empty here.
        let resolver = "file=$(readlink -m /etc/resolv.conf); [ -e $file ] || install -D /dev/null $file; \
            mount --bind /srv/resolv.conf $file";
        laptop.sh(resolver).expect_success();
        let up = "cd /srv && skein up --detach --json --regions iad --acme-resolver 127.0.0.1:9 -c db.toml -c web.toml";
        let api = laptop.json(up)["api"].take();
        laptop.sh("skein ips allocate-v6 --private -a db").expect_success();
        for host in [PRIMARY, REPLICA, "10.66.0.50"] {
            laptop.until(&format!("skein curl -a web /tcp/{host}/7000/{host} -s | grep -x ok"));
        }
        Self { laptop, outside, api, _rig: rig }
    }

    /// What `web` gets for a call that `server.py` describes.
    fn call(&self, path: &str) -> String {
        self.laptop.sh(&format!("skein curl -a web /{path} -s")).expect_success().trim().to_owned()
    }

    /// The result of an exchange on a new connection.
    fn connect(&self, host: &str, port: u16) -> String {
        self.call(&format!("tcp/{host}/{port}/new$(date +%s%N)"))
    }

    fn has_arrived_at_primary(&self, word: &str) -> bool {
        self.laptop.sh("skein curl -a db /seen -s").expect_success().contains(word)
    }

    fn replace_fault(&self, fault: &str) {
        self.laptop.sh(&format!("skein chaos heal && skein chaos inject {fault}")).expect_success();
    }

    fn heal(&self) {
        self.laptop.sh("skein chaos heal").expect_success();
    }

    fn refusal(&self, fault: &str) -> String {
        self.laptop.sh(&format!("skein chaos inject {fault}")).refused()
    }

    fn api(&self, method: &str, path: &str, body: &Value) -> Value {
        let [url, token] = ["url", "token"].map(|field| json_string(&self.api[field]));
        self.laptop.json(&format!(
            "curl -s -X {method} -H 'authorization: Bearer {token}' -H 'content-type: application/json' \
             -d '{body}' {url}/skein/v1/{path}"
        ))
    }
}

#[test]
fn fault_hits_one_port_or_group_and_spares_the_others() {
    require!(root);
    let world = World::start();

    world.replace_fault("partition web db:7000");
    assert_eq!([7_000, 7_001].map(|port| world.connect(PRIMARY, port)), [LOST, "ok"]);
    assert_eq!([7_000, 7_001].map(|port| world.call(&format!("udp/{PRIMARY}/{port}"))), [LOST, "ok"]);
    assert_eq!(world.connect("db.flycast", 5_432), "ok", "the dialled port counts");
    world.replace_fault("partition web db:5432");
    assert_eq!(world.connect("db.flycast", 5_432), LOST);

    world.replace_fault("refuse web db/replica");
    assert_eq!([PRIMARY, REPLICA].map(|host| world.connect(host, 7_000)), ["ok", "ConnectionRefusedError"]);
    world.replace_fault("hang db/replica");
    assert_eq!([PRIMARY, REPLICA].map(|host| world.connect(host, 7_000)), ["ok", LOST]);

    let on_pool = |port: u16| world.call(&format!("tcp/{PRIMARY}/{port}/pool{port}"));
    assert_eq!([7_000, 7_001].map(on_pool), ["ok", "ok"]);
    world.replace_fault("reset web db:7001");
    assert_eq!([7_000, 7_001].map(on_pool), ["ok", RESET]);

    let count = || world.laptop.sh("skein curl -a db /seen -s").expect_success().matches("pool7000").count();
    let before = count();
    world.replace_fault("partition db:7000 web --one-way");
    assert_eq!(on_pool(7_000), LOST);
    assert_eq!(count(), before + 1, "only the reply is lost");

    assert!(world.refusal("partition web db/backup").contains("its groups: primary, replica"));
    assert!(world.refusal("hang db/backup").contains("its groups: primary, replica"));
    assert!(world.refusal("partition web stripe").contains("`outside`, or a host"));
    assert!(world.refusal("partition web iad:80").contains("nodes have no ports"));
    let object = json!({"fault": {"kind": "link", "from": "web", "to": "db:0", "link": "partition"}});
    assert!(world.api("POST", "testbed/faults", &object).to_string().contains("1 to 65535"));
}

#[test]
fn fault_hits_one_host_by_its_address_or_by_any_answer_for_its_name() {
    require!(root);
    let world = World::start();

    world.replace_fault("partition web 10.66.0.50");
    assert_eq!(["10.66.0.50", "10.66.0.51"].map(|host| world.connect(host, 7_000)), [LOST, "ok"]);
    world.replace_fault("partition web outside:7001");
    assert_eq!([7_000, 7_001].map(|port| world.connect("10.66.0.50", port)), ["ok", LOST]);
    world.replace_fault("partition web Pay.Example.com.:7000");
    assert_eq!(world.connect("10.66.0.50", 7_000), LOST, "no Machine has resolved the name yet");
    assert_eq!(["pay.example.com", "mail.example.com"].map(|host| world.connect(host, 7_000)), [LOST, "ok"]);

    // The pool has the address from before the name has moved.
    assert_eq!(world.call("tcp/pay.example.com/7001/pool"), "ok");
    world.outside.write("/srv/zone", "pay.example.com 10.66.0.52\nown.example.com 127.0.0.1");
    world.replace_fault("reset web pay.example.com");
    assert_eq!(world.call("tcp/pay.example.com/7001/pool"), RESET);

    assert!(world.refusal("partition web nowhere.example.com").contains("has no address"));
    assert!(world.refusal("partition web own.example.com").contains("resolves to 127.0.0.1"));
}

#[test]
fn call_through_the_proxy_meets_the_fault_before_it_is_executed() {
    require!(root);
    let world = World::start();
    assert_eq!(world.call("post/db.localhost/before/5"), "ok");

    // Through Flycast, `db/primary` is known only after the proxy's choice, like any app at the shared address.
    for (fault, expected) in [
        ("partition web db/primary", LOST),
        ("refuse web db/primary", RESET),
        ("reset web db/primary --for 1m", RESET),
    ] {
        world.replace_fault(fault);
        for path in
            ["post/db.localhost/stopped/1.5", "post/db.flycast/stopped/1.5", "tcp/db.flycast/5432/stopped"]
        {
            let result = world.call(path);
            let is_early_reset =
                expected == RESET && ["ConnectionRefusedError", "BrokenPipeError"].contains(&&*result);
            assert!(result == expected || is_early_reset, "{fault}, {path}: {result}");
        }
    }

    world.replace_fault("latency web db 400ms --one-way");
    let began = crate::support::now();
    assert_eq!(world.call("post/db.localhost/delayed/5"), "ok");
    assert!(began.elapsed() >= Duration::from_millis(800), "the handshake and the request are delayed");

    world.replace_fault("partition web db");
    world.laptop.daemon("patient", "skein curl -a web /post/db.localhost/patient/60 -s");
    assert_eq!(world.call("post/db.localhost/stopped/1.5"), LOST);
    assert!(!world.has_arrived_at_primary("patient"));
    world.heal();
    world.laptop.until("grep -x ok /var/log/patient");
    assert!(world.has_arrived_at_primary("patient") && !world.has_arrived_at_primary("stopped"));
}

#[test]
fn numbered_machine_stays_down_until_its_crash_is_healed() {
    require!(root);
    let world = World::start();
    let machines = world.laptop.json("skein machines list -a db --json");
    let mut hosts: Vec<String> = machines
        .as_array()
        .unwrap()
        .iter()
        .map(|machine| machine["id"].as_str().unwrap().to_owned())
        .collect();
    hosts.sort();
    let hosts = [0, 1].map(|index| format!("{}.vm.db.internal", hosts[index]));
    let results = || hosts.each_ref().map(|host| world.connect(host, 7_000));

    world.replace_fault("partition web db@2:7000");
    assert_eq!(results(), ["ok", LOST]);
    assert!(world.refusal("hang db 3").contains("its last one is db@2"));

    world.replace_fault("crash db@2 --for 1m");
    world.laptop.until("skein machines list -a db | grep starting");
    // Without the fault, the process would be back long before this partition has taken its time.
    world.laptop.sh("skein chaos inject partition web outside").expect_success();
    assert_eq!(world.connect("10.66.0.50", 7_000), LOST);
    let [first, second] = results();
    assert!(first == "ok" && second != "ok" && second != LOST, "{first}, {second}");
    world.heal();
    world.laptop.until(&format!("skein curl -a web /tcp/{}/7000/back -s | grep -x ok", hosts[1]));
}

#[test]
fn node_records_which_apps_hosts_and_ports_its_machines_call() {
    require!(root);
    let world = World::start();
    let record = |for_ms: u64| world.api("PUT", "faults/dependencies", &json!({ "for_ms": for_ms }));
    let recorded = || world.api("GET", "faults/dependencies", &Value::Null);

    record(600_000);
    for (host, port) in
        [(REPLICA, 7_000), ("db.flycast", 5_432), ("pay.example.com", 7_000), ("10.66.0.51", 7_001)]
    {
        assert_eq!(world.connect(host, port), "ok");
    }
    assert_eq!(world.call(&format!("udp/{REPLICA}/7001")), "ok");
    assert_eq!(world.call("post/db.localhost/word/5"), "ok");

    let app = |group, port| json!({"caller": "web", "callee": {"app": {"name": "db", "group": group}}, "port": port});
    let host = |name: Option<&str>, address, port| json!({"caller": "web", "callee": {"host": {"name": name, "address": address}}, "port": port});
    let expected = json!([
        app("primary", 80),
        app("primary", 5_432),
        app("replica", 7_000),
        app("replica", 7_001),
        host(None, "10.66.0.51", 7_001),
        host(Some("pay.example.com"), "10.66.0.50", 7_000),
    ]);
    assert_eq!(recorded(), expected);

    record(0);
    assert_eq!(world.connect(REPLICA, 7_000), "ok");
    assert_eq!(recorded(), json!([]));
}
