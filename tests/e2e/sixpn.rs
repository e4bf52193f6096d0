//! Tests of the private IPv6 network between Machines, which Fly.io calls 6PN.

use std::process::{Command, Stdio};

use crate::as_root_and_as_nobody;
use crate::support::cluster::{User, json_string};
use crate::support::process::{ChildGuard, run};
use crate::support::{Cluster, TIMEOUT, eventually};

as_root_and_as_nobody! {
    machines_reach_only_their_own_network_by_name
    machines_reach_external_hosts_public_addresses_and_the_api
    one_way_link_failure_is_detected_and_bypassed
    flooding_machine_does_not_disturb_other_machines
    datagrams_arrive_or_are_refused_as_too_long
}

/// Runs a command in a Machine and returns its output for any exit code.
pub(crate) fn run_in_machine(cluster: &Cluster, machine: &str, script: &str) -> String {
    let done = cluster.skein_json(&["machines", "exec", machine, "--json", "--", "sh", "-c", script]);
    format!("{}{}", json_string(&done["stdout"]), json_string(&done["stderr"]))
}

fn machines_reach_only_their_own_network_by_name(user: User) {
    require!(root);
    let cluster = Cluster::up_as_user(user, &["--regions", "iad,lhr"]);
    cluster.skein(&["apps", "create", "stranger", "--network", "apart"]).expect_success();
    let run = ["machine", "run", "-a", "stranger", "--region", "iad", "--", "sleep", "1000"];
    cluster.skein(&run).expect_success();
    let [iad, lhr] = ["iad", "lhr"].map(|region| cluster.machines_in("hello", region)[0].clone());
    let stranger = cluster.machines_in("stranger", "iad")[0].clone();

    // Machines reach each other by name in both directions, over the connection between the nodes.
    for (from, to, region) in [(&iad, &lhr, "lhr"), (&lhr, &iad, "iad"), (&iad, &iad, "iad")] {
        let script = format!("curl -sg -m 5 http://{to}.vm.hello.internal:8080/");
        eventually("a Machine answers another one", TIMEOUT, || {
            let output = run_in_machine(&cluster, from, &script);
            if output.contains(&format!("\"region\":\"{region}\"")) { Ok(()) } else { Err(output) }
        });
    }
    let found = run_in_machine(&cluster, &iad, "dig +short AAAA hello.internal | sort");
    let mut addresses: Vec<&str> = found.lines().collect();
    assert_eq!(addresses.len(), 2, "{found}");

    // A Machine on another network can neither resolve the name nor reach a known address.
    assert_eq!(run_in_machine(&cluster, &stranger, "dig +short AAAA hello.internal"), "");
    for address in &addresses {
        let script = format!("curl -sg -m 1 -o /dev/null http://[{address}]:8080/; echo $?");
        assert_ne!(run_in_machine(&cluster, &stranger, &script), "0\n", "{address}");
    }

    // Connections to unreachable addresses fail at once instead of timing out.
    let node_prefix = addresses.remove(0).rsplitn(3, ':').last().expect("a long address");
    for nowhere in ["127.0.0.2", "169.254.169.254", &format!("[{node_prefix}:99:2]")] {
        let output = run_in_machine(&cluster, &iad, &format!("curl -sSg -m 60 http://{nowhere}/; echo"));
        assert!(output.contains("connect") && !output.contains("timed out"), "{nowhere}: {output}");
    }
}

/// Starts an external host that echoes request bodies: a network namespace that ends with its process.
fn start_external_host(own: &str, other: &str) -> ChildGuard {
    let serve = "import http.server as h\n\
                 class A(h.BaseHTTPRequestHandler):\n\
                 \x20 def do_POST(s):\n\
                 \x20   b = s.rfile.read(int(s.headers['content-length'])); s.send_response(200)\n\
                 \x20   s.send_header('content-length', str(len(b))); s.end_headers(); s.wfile.write(b)\n\
                 h.ThreadingHTTPServer(('0.0.0.0', 80), A).serve_forever()";
    let external_host = ChildGuard::start(
        Command::new("unshare").args(["--net", "python3", "-c", serve]).stderr(Stdio::null()),
    );
    let pid = external_host.pid();
    let name = format!("sk{:x}", external_host.pid());
    let host = format!(
        "until [ $(readlink /proc/{pid}/ns/net) != $(readlink /proc/self/ns/net) ]; do :; done; \
         ip link add {name} type veth peer name out netns {pid}; ip addr add {own}/30 dev {name}; ip link set {name} up; \
         nsenter --net -t {pid} sh -c 'ip addr add {other}/30 dev out; ip link set out up'"
    );
    run(Command::new("sh").args(["-ec", &host]), TIMEOUT).expect_success();
    external_host
}

fn machines_reach_external_hosts_public_addresses_and_the_api(user: User) {
    require!(root);
    // Each test takes its own part of 198.18.0.0/15, which RFC 2544 reserves for network tests.
    let part = std::process::id() % 16_000 * 4;
    let address = |last: u32| format!("198.19.{}.{}", (part + last) / 256, (part + last) % 256);
    let _external_host = start_external_host(&address(1), &address(2));
    let cluster = Cluster::up_as_user(user, &["--regions", "iad"]);
    let machine = cluster.machines_in("hello", "iad")[0].clone();
    let run_script = |script: &str| run_in_machine(&cluster, &machine, script);

    // The body is larger than all buffers on the path, in both directions.
    let body = "head -c 3000000 /dev/urandom > /tmp/sent-$$";
    let call =
        format!("curl -sS -m 60 --data-binary @/tmp/sent-$$ http://{}/ | cmp - /tmp/sent-$$", address(2));
    eventually("the external host answers", TIMEOUT, || {
        let output = run_script(&format!("{body}; {call} && echo same; rm /tmp/sent-$$"));
        if output == "same\n" { Ok(()) } else { Err(output) }
    });
    let refused = run_script(&format!("curl -sv -m 60 http://{}:81/", address(2)));
    assert!(refused.contains("Connection refused"), "{refused}");

    // An app's public address leads to this node's edge, which sees the Machine's own address.
    let public = cluster.skein_json(&["ips", "list", "-a", "hello", "--json"]);
    let public =
        public.as_array().unwrap().iter().map(|ip| json_string(&ip["ip"])).find(|ip| ip.contains(':'));
    let url = format!("http://[{}]", public.expect("an IPv6 address"));
    let output = run_script(&format!("curl -sSg -m 60 {url}/"));
    let own = run_script("dig +short hello.internal AAAA");
    assert!(output.contains(&format!("\"fly-client-ip\":\"{}\"", own.trim())), "{own}: {output}");
    let refused = run_script(&format!("curl -svg -m 60 {url}:81/"));
    assert!(refused.contains("Connection refused"), "{refused}");

    // The app's own part of the API needs no token.
    let own =
        |path: &str| run_script(&format!("curl -s -m 60 --unix-socket /.fly/api http://flaps/v1/apps{path}"));
    assert!(own(&format!("/hello/machines/{machine}")).contains(&format!("\"id\":\"{machine}\"")));
    assert!(
        own("?org_slug=personal").contains("another organization"),
        "the API shows a Machine only its own app"
    );

    // DNS over TCP, and the API over the private network, which needs a token even from a local Machine.
    assert_eq!(run_script("dig +tcp +short TXT _apps.internal"), "\"hello\"\n");
    let code = |path: &str| {
        run_script(&format!("curl -s -m 60 -o /dev/null -w '%{{http_code}}' http://_api.internal:4280{path}"))
    };
    assert_eq!(
        (code("/"), code("/v1/apps/hello"), code("/metrics")),
        ("404".into(), "401".into(), "401".into())
    );
}

fn one_way_link_failure_is_detected_and_bypassed(user: User) {
    require!(root);
    let cluster = Cluster::up_as_user(user, &["--regions", "iad,lhr,nrt", "--latency", "real"]);
    let [iad, lhr] = ["iad", "lhr"].map(|region| cluster.machines_in("hello", region)[0].clone());
    let script = format!("curl -s -m 5 http://{lhr}.vm.hello.internal:8080/");
    let call = || {
        let output = run_in_machine(&cluster, &iad, &script);
        if output.contains("\"region\":\"lhr\"") { Ok(()) } else { Err(output) }
    };
    eventually("a Machine answers another one", TIMEOUT, call);
    let metrics = json_string(&cluster.node("iad-1")["metrics"]);
    let has_metric = |gauge: &str| {
        let output = run(Command::new("curl").args(["-s", &metrics]), TIMEOUT).expect_success();
        output.lines().any(|line| line.starts_with(gauge))
    };
    let is_one_way = || has_metric("skein_wireguard_one_way{");
    assert!(!is_one_way());
    cluster.skein(&["chaos", "inject", "partition", "iad", "lhr", "--one-way"]).expect_success();
    eventually("the one-way failure is detected", TIMEOUT, || {
        if is_one_way() { Ok(()) } else { Err("not yet") }
    });
    eventually("a third node relays the packets", TIMEOUT, call);
    assert!(is_one_way() && has_metric("skein_wireguard_around{"), "the link is still cut");
    cluster.skein(&["chaos", "heal"]).expect_success();
    eventually("the link works in both directions again", TIMEOUT * 2, || {
        call().and_then(|()| if is_one_way() { Err(String::new()) } else { Ok(()) })
    });
}

/// Without privileges, Machines use a proxy to reach each other by name, and only within their network.
#[test]
fn portable_machines_reach_only_their_own_network_by_proxy() {
    require!("curl");
    let cluster = Cluster::up(&["--regions", "iad,lhr", "--isolation", "portable"]);
    cluster.skein(&["apps", "create", "stranger", "--network", "apart"]).expect_success();
    let run = ["machine", "run", "-a", "stranger", "--region", "iad", "--", "sleep", "1000"];
    cluster.skein(&run).expect_success();
    let [iad, lhr] = ["iad", "lhr"].map(|region| cluster.machines_in("hello", region)[0].clone());
    let stranger = cluster.machines_in("stranger", "iad")[0].clone();
    for (to, region) in [(&lhr, "lhr"), (&iad, "iad")] {
        let script = format!("curl -s -m 10 -x $SKEIN_PROXY http://{to}.vm.hello.internal:8080/");
        eventually("a Machine answers another one", TIMEOUT, || {
            let output = run_in_machine(&cluster, &iad, &script);
            if output.contains(&format!("\"region\":\"{region}\"")) { Ok(()) } else { Err(output) }
        });
        assert_eq!(run_in_machine(&cluster, &stranger, &script), "", "the Machine is on another network");
    }
    let address = cluster.skein_json(&["dig", &format!("{lhr}.vm.hello.internal"), "--json"]);
    let address = json_string(&address["answers"][0]);
    let call = |port: u16| format!("curl -sg -m 10 -x $SKEIN_PROXY http://[{address}]:{port}/; echo $?");
    assert_eq!(run_in_machine(&cluster, &stranger, &call(8080)), "97\n", "the proxy refuses");
    assert_eq!(run_in_machine(&cluster, &iad, &call(9)), "97\n", "no program listens on this port");
    let forged = "curl -s -m 10 -x $(echo $SKEIN_PROXY | sed 's/:[0-9a-f]*@/:00@/') http://hello.internal:8080/; echo $?";
    assert_eq!(run_in_machine(&cluster, &iad, forged), "97\n");
}

fn flooding_machine_does_not_disturb_other_machines(user: User) {
    require!(root);
    let cluster = Cluster::up_as_user(user, &["--regions", "iad,lhr"]);
    let run = ["machine", "run", "-a", "hello", "--region", "iad", "--image", "skein/hello"];
    cluster.skein(&run).expect_success();
    let [one, two] = [0, 1].map(|index| cluster.machines_in("hello", "iad")[index].clone());
    let lhr = cluster.machines_in("hello", "lhr")[0].clone();
    // Sends to a local Machine, another node, the DNS server, the internet and an unused address, as fast as
    // possible.
    let flood = "import socket, time, os; s = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM); s.setblocking(False); \
                 t = [a[4] for a in socket.getaddrinfo('hello.internal', 9)] + [('fdaa::3', 53), ('fdaa::3', 9), ('2001:db8::1', 9), ('fdaa:9::1', 9)]\n\
                 e = time.time() + 5\nn = 0\nwhile time.time() < e:\n  for a in t:\n    try: s.sendto(os.urandom(900), a[:2]); n += 1\n    except OSError: pass\nprint(n)";
    std::thread::scope(|scope| {
        let flooding = scope.spawn(|| {
            cluster.skein_json(&["machines", "exec", &one, "--json", "--", "python3", "-c", flood])
        });
        let mut answered = 0;
        while !flooding.is_finished() {
            let script = format!("curl -s -m 10 http://{lhr}.vm.hello.internal:8080/");
            let output = run_in_machine(&cluster, &two, &script);
            assert!(output.contains("\"region\":\"lhr\""), "{output}");
            assert_eq!(cluster.get("hello", "iad-1", "/").status, 200);
            answered += 1;
        }
        let sent: u64 = json_string(&flooding.join().unwrap()["stdout"]).trim().parse().expect("a number");
        assert!(answered > 0 && sent > 10_000, "{answered} answers beside {sent} packets");
    });
}

/// Datagrams around the MTU of 1,420 bytes are never dropped silently.
fn datagrams_arrive_or_are_refused_as_too_long(user: User) {
    require!(root);
    let cluster = Cluster::up_as_user(user, &["--regions", "iad,lhr"]);
    let echo = "import socket; s = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM); s.bind(('::', 9000))\n\
                while True: b, a = s.recvfrom(4096); s.sendto(b, a)";
    let command = ["machine", "run", "-a", "hello", "--region", "lhr", "--", "python3", "-c", echo];
    let before = cluster.machines_in("hello", "lhr");
    cluster.skein(&command).expect_success();
    let receiver = cluster.machines_in("hello", "lhr").into_iter().find(|id| !before.contains(id)).unwrap();
    let sender = cluster.machines_in("hello", "iad")[0].clone();
    // 41 is IPPROTO_IPV6, 62 is IPV6_DONTFRAG and 90 is EMSGSIZE. The headers take 48 bytes.
    let send = format!(
        "import socket\n\
         s = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM); s.settimeout(20)\n\
         s.connect(('{receiver}.vm.hello.internal', 9000))\n\
         for whole in 0, 1:\n\
         \x20 s.setsockopt(41, 62, whole)\n\
         \x20 for n in range(1200, 1501, 12):\n\
         \x20   try: s.send(bytes(n)); assert len(s.recv(4096)) == n\n\
         \x20   except OSError as e: assert whole and n > 1420 - 48 and e.errno == 90, (n, e)\n\
         \x20   else: assert not whole or n <= 1420 - 48, n\n\
         print('all')"
    );
    eventually("the other Machine echoes", TIMEOUT, || {
        let output =
            cluster.skein_json(&["machines", "exec", &sender, "--json", "--", "python3", "-c", &send]);
        if output["stdout"] == "all\n" { Ok(()) } else { Err(output) }
    });
}
