//! Private apps behind Flycast addresses, and network policies of Machines.

use serde_json::json;

use crate::sixpn::run_in_machine;
use crate::support::cluster::json_string;
use crate::support::{Cluster, TIMEOUT, eventually};

/// The networks of two organizations, each with a Machine that connects to the private app.
const NETWORKS: [(&str, &str); 4] =
    [("personal", "default"), ("personal", "apart"), ("other", "default"), ("other", "apart")];

/// Creates an app without services in each network, and returns its Machine.
fn clients(cluster: &Cluster) -> [String; 4] {
    cluster.skein(&["orgs", "create", "other"]).expect_success();
    NETWORKS.map(|(org, network)| {
        let app = format!("client-{org}-{network}");
        cluster.skein(&["apps", "create", &app, "--org", org, "--network", network]).expect_success();
        cluster
            .skein(&["machine", "run", "-a", &app, "--region", "iad", "--", "sleep", "1000"])
            .expect_success();
        cluster.machines_in(&app, "iad").remove(0)
    })
}

#[test]
fn flycast_address_is_reached_only_from_its_network() {
    require!(root);
    let cluster = Cluster::up(&["--regions", "iad,lhr", "--isolation", "netns"]);
    let clients = clients(&cluster);
    let allocate = |org: &str, network: &str| {
        let place = ["--org", org, "--network", network, "--json"];
        let ip =
            cluster.skein_json(&[&["ips", "allocate-v6", "-a", "hello", "--private"], &place[..]].concat());
        assert_eq!((&ip["type"], &ip["network"]["name"]), (&json!("private_v6"), &json!(network)));
        json_string(&ip["ip"])
    };
    // The app is in the network `default` of `personal`, which gets no address.
    let addresses = [allocate("personal", "apart"), allocate("other", "default")];
    for (index, client) in clients.iter().enumerate() {
        let reached: Vec<bool> = addresses
            .iter()
            .map(|address| {
                // Packets to another network are dropped, so a connection ends only by a timeout.
                let http = run_in_machine(&cluster, client, &format!("curl -sg -m 3 http://[{address}]/"));
                let is_reached = http.contains("\"region\"");
                let ping = format!("ping -c 1 -W 1 {address} >/dev/null; echo $?");
                let is_pinged = run_in_machine(&cluster, client, &ping) == "0\n";
                assert_eq!(is_pinged, is_reached, "{:?} to {address}", NETWORKS[index]);
                is_reached
            })
            .collect();
        assert_eq!(reached, [index == 1, index == 2], "from {:?}", NETWORKS[index]);
        let name = run_in_machine(&cluster, client, "dig +short AAAA hello.flycast");
        let expected = addresses.iter().zip(reached).filter(|(_, is_reached)| *is_reached);
        assert_eq!(name.trim(), expected.map(|(address, _)| address.as_str()).collect::<String>());
    }
    // The edge of the client's node serves the request with all features of the proxy.
    let script = "curl -s https://hello.flycast/ && curl -s -o /dev/null -w '%{http_code}' -H 'host: any.example' http://hello.flycast/";
    let output = run_in_machine(&cluster, &clients[1], script);
    assert!(output.ends_with("200"), "a certificate that Machines trust, and any host: {output}");
    assert!(
        output.contains(&format!(", {}\"", addresses[0])),
        "X-Forwarded-For ends with the address: {output}"
    );

    cluster.skein(&["ips", "release", "-a", "hello", &addresses[0]]).expect_success();
    let output = run_in_machine(&cluster, &clients[1], "curl -sS -m 5 http://hello.flycast/; true");
    assert!(output.contains("Could not resolve"), "{output}");
}

#[test]
fn app_with_only_a_flycast_address_sleeps_and_is_unreachable_from_outside() {
    require!("curl");
    let cluster = Cluster::up(&["--regions", "iad,lhr", "--isolation", "portable"]);
    let config = cluster.environment.path().join("fly.toml");
    std::fs::write(
        &config,
        "app = \"panel\"\nprimary_region = \"lhr\"\n[build]\nimage = \"skein/hello\"\n[http_service]\ninternal_port = 8080\n\
         auto_start_machines = true\nforce_https = false\n",
    )
    .unwrap();
    let config = config.to_str().unwrap();
    let deployed = cluster.skein_json(&["deploy", "-c", config, "--flycast", "--json"]);
    assert_eq!(deployed["ips"].as_array().unwrap().len(), 1, "{deployed}");
    assert_eq!(deployed["ips"][0]["type"], "private_v6");
    let refused = cluster.skein(&["endpoint", "panel"]).refused();
    assert!(refused.contains("no public address"), "{refused}");
    let host = cluster.shared_endpoint("hello", "iad-1");
    let outside = crate::support::Request::get(host, "/").header("host", "panel.localhost").reply();
    assert_eq!(outside.status, 404, "the shared address does not lead to it");

    let machine = json_string(&deployed["machines"][0]["id"]);
    cluster.skein(&["machines", "stop", &machine]).expect_success();
    let client = cluster.machines_in("hello", "iad").remove(0);
    let output = run_in_machine(&cluster, &client, "curl -s -m 30 -x $SKEIN_PROXY http://panel.flycast/");
    assert!(output.contains("\"region\":\"lhr\""), "the request starts the Machine: {output}");
}

#[test]
fn network_policy_applies_at_once_and_spares_the_proxy() {
    require!(root);
    let cluster = Cluster::up(&["--regions", "iad,lhr", "--isolation", "netns"]);
    let [iad, lhr] = ["iad", "lhr"].map(|region| cluster.machines_in("hello", region).remove(0));
    let direct = format!("curl -sS -m 5 -o /dev/null http://{lhr}.vm.hello.internal:8080/ && echo reached");
    let call = |script: &str| run_in_machine(&cluster, &iad, script);
    eventually("a Machine answers another one", TIMEOUT, || {
        let output = call(&direct);
        if output == "reached\n" { Ok(()) } else { Err(output) }
    });
    // An open connection, over which a request is sent before and after the policy. `skein machines exec`
    // ends the script after 60 seconds.
    let session = format!(
        "import http.client, os, time\nc = http.client.HTTPConnection('{lhr}.vm.hello.internal', 8080, timeout=20)\n\
         c.request('GET', '/'); c.getresponse().read(); open('/dev/shm/first', 'w').close()\n\
         while not os.path.exists('/dev/shm/second'): time.sleep(0.05)\n\
         try: c.sock.sendall(b'GET / HTTP/1.1\\r\\nhost: a\\r\\n\\r\\n'); print('answered' if c.sock.recv(9) else 'closed')\n\
         except OSError as error: print(type(error).__name__)"
    );
    std::thread::scope(|scope| {
        let session = scope.spawn(|| {
            cluster.skein_json(&["machines", "exec", &iad, "--json", "--", "python3", "-c", &session])
        });
        eventually("the connection is open", TIMEOUT, || {
            let output = call("test -e /dev/shm/first && echo open");
            if output == "open\n" { Ok(()) } else { Err(output) }
        });
        // The example of the public documentation.
        let policy = json!({"name": "specific-egress", "selector": {"all": true}, "rules": [{
            "action": "allow", "direction": "egress",
            "ports": [{"protocol": "tcp", "port": 80}, {"protocol": "tcp", "port": 443}],
        }]});
        let created = cluster.api("POST", "/v1/apps/hello/network_policies").body(policy.to_string()).reply();
        assert_eq!(created.status, 201, "{}", created.text());
        eventually("new connections are refused at once", TIMEOUT, || {
            let output = call(&direct);
            if output.contains("connect") && !output.contains("timed out") { Ok(()) } else { Err(output) }
        });
        call("touch /dev/shm/second");
        let output = session.join().unwrap();
        assert_eq!(output["stdout"], "ConnectionResetError\n", "the open connection ends: {output}");
    });
    // Requests through the proxy, and DNS, are not affected.
    cluster.skein(&["ips", "allocate-v6", "-a", "hello", "--private"]).expect_success();
    assert!(call("curl -s -m 5 http://hello.flycast:80/").contains("\"region\""));
    let to = format!("[{}]:8080", call(&format!("dig +short AAAA {lhr}.vm.hello.internal")).trim());
    let explained = cluster.skein(&["policies", "explain", "-a", "hello", &iad, "tcp", &to]).expect_success();
    assert!(explained.contains("specific-egress") && explained.ends_with("denied\n"), "{explained}");
    assert!(
        cluster.metric_sum("iad-1", "skein_policy_denied_packets{app=\"hello\",policy=\"specific-egress\"")
            >= 1.0
    );

    cluster.skein(&["policies", "remove", "-a", "hello", "specific-egress"]).expect_success();
    eventually("the Machine is reached again", TIMEOUT, || {
        let output = call(&direct);
        if output == "reached\n" { Ok(()) } else { Err(output) }
    });
}

/// Between Machines of one node, the packets of an open connection take a shorter way than its first one.
#[test]
fn network_policy_of_either_side_ends_an_open_connection_within_a_node() {
    require!(root);
    let cluster = Cluster::up(&["--regions", "iad", "--isolation", "netns"]);
    let session = "import http.client, os, time
c = http.client.HTTPConnection('hello.internal', 8080, timeout=20)
c.request('GET', '/'); c.getresponse().read(); open('/dev/shm/first', 'w').close()
while not os.path.exists('/dev/shm/second'): time.sleep(0.05)
try: c.request('GET', '/', headers={'padding': 'x' * 5000}); print(c.getresponse().status)
except OSError as error: print(type(error).__name__)";
    for (client, app, direction) in [("first", "first", "egress"), ("second", "hello", "ingress")] {
        cluster.skein(&["apps", "create", client]).expect_success();
        cluster
            .skein(&["machines", "run", "-a", client, "--region", "iad", "--", "sleep", "600"])
            .expect_success();
        let machine = cluster.machines_in(client, "iad").remove(0);
        let until = |script: &str| {
            eventually(script, TIMEOUT, || {
                let output = run_in_machine(&cluster, &machine, &format!("{script} && echo yes"));
                if output == "yes\n" { Ok(()) } else { Err(output) }
            });
        };
        let request = "curl -s -m 5 -o /dev/null http://hello.internal:8080/";
        until(request);
        std::thread::scope(|scope| {
            let exec = || cluster.skein(&["machines", "exec", &machine, "--", "python3", "-c", session]);
            let running = scope.spawn(exec);
            until("test -e /dev/shm/first");
            let rule = json!({"action": "allow", "direction": direction, "ports": [{"protocol": "tcp", "port": 443}]});
            let policy = json!({"name": "tls", "selector": {"all": true}, "rules": [rule]});
            let created = cluster
                .api("POST", &format!("/v1/apps/{app}/network_policies"))
                .body(policy.to_string())
                .reply();
            assert_eq!(created.status, 201, "{}", created.text());
            until(&format!("! {request} && touch /dev/shm/second"));
            assert_eq!(running.join().unwrap().expect_success(), "ConnectionResetError\n", "{direction}");
        });
    }
}
