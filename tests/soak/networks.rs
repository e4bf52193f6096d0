//! Two organizations with two networks each, on three nodes. Machines call every address, port and name of
//! all networks while a node restarts and its Machines are replaced. Each answer names its app, so that an
//! answer from another network is detected.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use std::{fs, thread};

use serde_json::Value;

use crate::support::cluster::{User, json_string};
use crate::support::{Cluster, TIMEOUT, eventually, now, run_alone, skipped};
use crate::{as_root_and_as_nobody, scale};

as_root_and_as_nobody! {
    networks_stay_isolated_while_nodes_and_machines_change
}

/// Apps, each on its own network: name, organization and network.
const APPS: [(&str, &str, &str); 4] =
    [("one", "red", "a"), ("two", "red", "b"), ("three", "blue", "a"), ("four", "blue", "b")];
/// The duration at scale 1. At scale 6, the test runs for a minute.
const DURATION: Duration = Duration::from_secs(10);

/// Returns the private addresses of an app's Machines, by region.
fn addresses(cluster: &Cluster, app: &str) -> BTreeMap<String, String> {
    let machines = cluster.skein_json(&["machines", "list", "-a", app, "--json"]);
    let machines = machines.as_array().unwrap().iter();
    machines.map(|machine| (json_string(&machine["region"]), json_string(&machine["private_ip"]))).collect()
}

/// Calls every address and name from a Machine, with a timeout of 2 seconds. Returns the URL or name and the
/// answer of each call.
fn call_all(cluster: &Cluster, machine: &str, addresses: &[String]) -> Vec<(String, String)> {
    let app_name = "grep -o '\"app\":\"[a-z]*\"' | cut -d'\"' -f4";
    let mut script = String::new();
    for address in addresses {
        for port in [8080, 80] {
            let url = format!("http://[{address}]:{port}/");
            script += &format!("(echo \"{url} $(curl -sg -m 2 {url} | {app_name})\") & ");
        }
    }
    for (app, ..) in APPS {
        script +=
            &format!("(echo \"{app} $(dig +short +time=2 +tries=1 AAAA {app}.internal | tr '\\n' ,)\") & ");
    }
    script += "wait";
    let output = cluster.skein_json(&["machines", "exec", machine, "--json", "--", "sh", "-c", &script]);
    let lines = json_string(&output["stdout"]);
    lines
        .lines()
        .map(|line| line.split_once(' ').map(|(a, b)| (a.to_owned(), b.to_owned())).unwrap())
        .collect()
}

fn networks_stay_isolated_while_nodes_and_machines_change(user: User) {
    if !nix::unistd::geteuid().is_root() {
        return skipped("networks", "it needs root");
    }
    // Its Machines start dozens of processes at once, which leaves the nodes of other tests no processor for seconds.
    run_alone();
    let cluster = Cluster::up_as_user(user, &["--regions", "iad,lhr,nrt", "--no-demo"]);
    for org in ["red", "blue"] {
        cluster.skein(&["orgs", "create", org]).expect_success();
    }
    let run = |app: &str, region: &str| {
        let run =
            ["machine", "run", "-a", app, "--region", region, "--image", "skein/hello", "--port", "80:8080"];
        cluster.skein(&run).expect_success();
    };
    for (app, org, network) in APPS {
        cluster.skein(&["apps", "create", app, "-o", org, "--network", network]).expect_success();
        ["iad", "lhr", "nrt"].iter().for_each(|region| run(app, region));
    }
    let callers: Vec<(&str, String)> = APPS
        .iter()
        .flat_map(|(app, ..)| {
            ["iad", "nrt"].map(|region| (*app, cluster.machines_in(app, region)[0].clone()))
        })
        .collect();

    // All addresses that each app ever had. An address is never reused for another app.
    let mut owners: BTreeMap<String, &str> = BTreeMap::new();
    let deadline = now() + DURATION.mul_f64(scale());
    let mut rounds = 0;
    let mut answered = BTreeSet::new();
    while rounds < 2 || now() < deadline {
        for (app, ..) in APPS {
            for address in addresses(&cluster, app).into_values() {
                assert_eq!(*owners.entry(address.clone()).or_insert(app), app, "{address} was another app's");
            }
        }
        let all: Vec<String> = owners.keys().cloned().collect();
        thread::scope(|scope| {
            let calls: Vec<_> = callers
                .iter()
                .map(|(app, machine)| (*app, scope.spawn(|| call_all(&cluster, machine, &all))))
                .collect();
            // Meanwhile, a node restarts or its Machines are replaced.
            match rounds % 2 {
                0 => drop(cluster.skein(&["node", "restart", "lhr-1"]).expect_success()),
                _ => {
                    let old = cluster.machines_in(APPS[rounds % 4].0, "lhr")[0].clone();
                    cluster.skein(&["machines", "destroy", &old, "--force"]).expect_success();
                    run(APPS[(rounds + 1) % 4].0, "lhr");
                    run(APPS[rounds % 4].0, "lhr");
                }
            }
            for (app, call) in calls {
                for (target, answer) in call.join().unwrap() {
                    if target.starts_with("http") {
                        assert!(
                            answer.is_empty() || answer == app,
                            "{app} was answered by {answer} at {target}"
                        );
                        answered.extend((!answer.is_empty()).then_some((app, target)));
                    } else if target != app {
                        assert_eq!(answer, "", "{app} can resolve {target}");
                    }
                }
            }
        });
        rounds += 1;
    }
    // Each app reached its own Machines, on their port only. Those in lhr may be newer than the last calls.
    for (address, app) in &owners {
        let url = |port: u16| format!("http://[{address}]:{port}/");
        assert!(!answered.contains(&(*app, url(80))), "no program listens on port 80");
        let current = addresses(&cluster, app);
        let is_permanent = current.iter().any(|(region, now)| now == address && region != "lhr");
        assert!(!is_permanent || answered.contains(&(*app, url(8080))), "{app} at {address}");
    }
    eprintln!("networks: {rounds} rounds, {} addresses, {} pairs answered", owners.len(), answered.len());
}

/// Queries every form of name from a Machine. The answers are longer than a UDP datagram.
#[test]
fn dns_answers_list_all_thirty_machines() {
    if !nix::unistd::geteuid().is_root() {
        return skipped("thirty Machines", "it needs root");
    }
    run_alone();
    let cluster = Cluster::up(&["--regions", "iad,lhr,nrt", "--latency", "real", "--isolation", "netns"]);
    let config = cluster.environment.path().join("fly.toml");
    fs::write(&config, "app = \"many\"\nprimary_region = \"lhr\"\n[build]\nimage = \"skein/hello\"\n[http_service]\ninternal_port = 8080\n").unwrap();
    cluster.skein(&["deploy", "-c", config.to_str().unwrap(), "--regions", "iad,lhr,nrt"]).expect_success();
    thread::scope(|scope| {
        for region in ["iad", "lhr", "nrt"] {
            let run = ["machine", "run", "-a", "many", "--region", region, "--image", "skein/hello"];
            let cluster = &cluster;
            scope.spawn(move || (0..9).for_each(|_| drop(cluster.skein(&run).expect_success())));
        }
    });
    let machines = cluster.skein_json(&["machines", "list", "-a", "many", "--json"]);
    let machines: Vec<&Value> = machines.as_array().unwrap().iter().collect();
    assert_eq!(machines.len(), 30);
    let values_of =
        |key: &str| machines.iter().map(|machine| json_string(&machine[key])).collect::<BTreeSet<_>>();
    let ids = values_of("id");
    let addresses = values_of("private_ip");
    let caller = machines.iter().find(|machine| machine["region"] == "iad").unwrap();
    let dig = |question: &str| {
        let script = format!("dig +short {question}");
        let id = json_string(&caller["id"]);
        let output = cluster.skein_json(&["machines", "exec", &id, "--json", "--", "sh", "-c", &script]);
        json_string(&output["stdout"]).trim().to_owned()
    };
    // `dig` retries truncated answers by TCP. The strings of one TXT record join without a separator.
    let dig_txt = |question: &str| dig(question).replace("\" \"", "").trim_matches('"').to_owned();
    let set = |list: &str, separator: char| list.split(separator).map(str::to_owned).collect::<BTreeSet<_>>();
    eventually("DNS lists all Machines", TIMEOUT, || {
        let found = set(&dig("AAAA many.internal"), '\n');
        if found == addresses { Ok(()) } else { Err(found) }
    });
    let pairs = set(&dig_txt("TXT vms.many.internal"), ',');
    assert_eq!(
        pairs.iter().map(|pair| pair.split(' ').next().unwrap().to_owned()).collect::<BTreeSet<_>>(),
        ids
    );
    assert_eq!(dig_txt("TXT regions.many.internal"), "iad,lhr,nrt");
    assert_eq!(dig_txt("TXT _apps.internal"), "hello,many");
    assert_eq!(set(&dig_txt("TXT _instances.internal"), ';').len(), 30 + 3);
    for (name, count) in [
        ("global.many", 30),
        ("lhr.many", 10),
        ("app.process.many", 30),
        ("top3.nearest.of.many", 3),
        (&*format!("{}.vm.many", json_string(&caller["id"])), 1),
    ] {
        assert_eq!(dig(&format!("AAAA {name}.internal")).lines().count(), count, "{name}");
    }

    // Metadata is available as DNS names as soon as it is set.
    let path = format!("/v1/apps/many/machines/{}/metadata/role", json_string(&caller["id"]));
    let set_role = format!(
        "curl -s -o /dev/null -w '%{{http_code}}' --unix-socket /.fly/api -d '{{\"value\":\"primary\"}}' http://flaps{path}"
    );
    let id = json_string(&caller["id"]);
    let output = cluster.skein_json(&["machines", "exec", &id, "--json", "--", "sh", "-c", &set_role]);
    assert_eq!(output["stdout"], "204", "{output}");
    eventually("the Machine is found by its role", TIMEOUT, || {
        let found = dig("AAAA primary.role.kv._metadata.many.internal");
        if found == json_string(&caller["private_ip"]) { Ok(()) } else { Err(found) }
    });

    // The ten Machines of the region come first, then those of the next region by latency.
    let next = || {
        let found = dig("AAAA top11.nearest.of.many.internal");
        let last = found.lines().last().unwrap_or_default();
        let machine = machines.iter().find(|machine| machine["private_ip"] == last);
        machine.map(|machine| json_string(&machine["region"])).unwrap_or(found.clone())
    };
    let wait_for_region = |region: &str| {
        eventually("the order follows the latency", TIMEOUT * 2, || {
            let found = next();
            if found == region { Ok(()) } else { Err(found) }
        });
    };
    wait_for_region("lhr");
    cluster.skein(&["chaos", "inject", "latency", "iad", "lhr", "300ms"]).expect_success();
    wait_for_region("nrt");
}
