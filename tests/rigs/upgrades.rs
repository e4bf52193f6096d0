//! Upgrades under load, and those that go wrong.
//!
//! The tests with load make `SKEIN_SCALE` upgrades to `SKEIN_PROGRAM`, on servers that begin with `SKEIN_FIRST_PROGRAM`.
//! The mixed cluster has servers of both. Both are the built binary by default.

use std::fs;
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::cluster::SKEIN;
use crate::support::postgres::add_postgres;
use crate::support::streams_app::{self, CURL};
use crate::support::{env, run_alone, scale};
use crate::world::{Server, World, init_command};

/// The next version is the same binary with one more byte.
const UPGRADE: &str = "echo >> /root/next; skein server upgrade --program /root/next";
const DATABASE: &str = "app = 'db'\nmounts = { source = 'data', destination = '/data' }
[[services]]\nprotocol = 'tcp'\ninternal_port = 5432\nports = [{ port = 5432 }]";

pub(crate) fn under_load(world: &World, servers: &[Server], work: impl FnOnce()) -> Value {
    world.laptop.sh("rm -f /root/enough /var/log/load").expect_success();
    let addresses = Vec::from_iter(servers.iter().map(|server| server.ip.as_str())).join(" ");
    world.laptop.write("/root/load.py", include_str!("strict_load.py"));
    world.laptop.daemon("load", &format!("python3 /root/load.py {addresses}"));
    work();
    world.laptop.write("/root/enough", "");
    let load: Value = serde_json::from_str(&world.laptop.until("grep served /var/log/load")).unwrap();
    eprintln!("clients saw {load}");
    assert!(load["failures"] == json!({}) && load["served"].as_u64().unwrap() > 100, "{load}");
    load
}

/// Runs one connection of pgbench by `.internal` until `/tmp/enough` exists, and prints the number of transactions and the
/// microseconds of the longest. It prints neither if a transaction or the connection fails. SIGALRM ends its time.
const PGBENCH: &str = r#"cd /tmp; export PGHOST=db.internal PGUSER=postgres
until pgbench -i -q; do sleep 1; done
pgbench -T 9999 -l -P 5 -f /dev/stdin <<END &
UPDATE pgbench_branches SET bbalance = bbalance + 1;
\sleep 20 ms
END
until [ -e enough ]; do sleep 1; done
kill -ALRM $! && wait $! && awk '$3 > most { most = $3 } END { print "transactions", NR, most }' pgbench_log.*
sleep 600"#;

/// Runs `work` beside pgbench in a Machine of this region.
fn beside_pgbench<T>(world: &World, region: &str, work: impl FnOnce() -> T) -> T {
    world.laptop.write("/home/bench/script", PGBENCH);
    let config = "app = 'bench'\nexperimental.exec = ['sh', '/script']
files = [{ guest_path = '/script', local_path = 'script' }]";
    world.laptop.write("/home/bench/fly.toml", config);
    world.run(&format!("cd /home/bench; skein deploy --regions {region} --image oci:/root/postgres:1"));
    world.laptop.until("skein logs -a bench | tee /dev/stderr | grep progress:");
    let result = work();
    world.run("skein ssh console -a bench -C 'touch /tmp/enough'");
    let summary =
        world.laptop.until("skein logs -a bench | tee /dev/stderr | grep -o 'transactions [0-9].*'");
    let numbers = Vec::from_iter(summary.split_whitespace().filter_map(|word| word.parse::<u64>().ok()));
    let longest = Duration::from_micros(numbers[1]);
    eprintln!("pgbench made {} transactions, of which the longest took {longest:?}", numbers[0]);
    assert!(longest < Duration::from_secs(15), "the connection has waited for WireGuard's own timer");
    result
}

/// The laptop has the binaries as `/root/first` and `/root/next`.
fn world_with_two_versions() -> World {
    let world = World::new();
    let program = env("SKEIN_PROGRAM").unwrap_or(SKEIN.into());
    fs::copy(&program, world.laptop.path("/root/next")).unwrap();
    fs::copy(env("SKEIN_FIRST_PROGRAM").unwrap_or(program), world.laptop.path("/root/first")).unwrap();
    world
}

/// The app and pgbench are on the last server, and their database on the first.
fn upgrades_fail_no_request(regions: &[&str]) {
    require!(root);
    require!("sshd", "ssh", "sudo", "psql", "busybox", "jq");
    run_alone();
    let world = world_with_two_versions();
    let servers = Vec::from_iter((1..=regions.len()).map(|number| world.server(number as u8 * 10)));
    world.run(&format!("{} --program /root/first", init_command(&servers[0])));
    for (server, region) in servers.iter().zip(regions).skip(1) {
        world.run(&format!("skein server add root@{} --region {region} --program /root/first", server.ip));
    }
    add_postgres(&world.laptop, "1");
    world.laptop.write("/home/db/fly.toml", DATABASE);
    world.run("cd /home/db; skein deploy --flycast --regions iad --image oci:/root/postgres:1");
    streams_app::deploy(
        &world.laptop,
        &format!("--regions {} -e DATABASE=db.flycast", regions[regions.len() - 1]),
    );
    let connections_of_psql = || {
        let script = format!("{CURL} {}/psql | jq -e 'select(last > 2) | length' | grep .", servers[0].ip);
        world.laptop.until(&script).trim().parse::<usize>().unwrap()
    };
    let before = connections_of_psql();
    let count = scale().ceil() as usize;

    let load = beside_pgbench(&world, regions[regions.len() - 1], || {
        under_load(&world, &servers, || (0..count).for_each(|_| drop(world.run(UPGRADE))))
    });

    let once_for_each_node = count..=count * regions.len().min(2);
    let ends = load["ends"].as_object().unwrap().values().map(|ends| ends.as_u64().unwrap() as usize);
    let ends = Vec::from_iter(ends.chain([connections_of_psql() - before]));
    assert!(
        ends.len() == 2 * servers.len() + 1 && ends.iter().all(|ends| once_for_each_node.contains(ends)),
        "{ends:?}"
    );
}

#[test]
fn upgrade_of_one_server_fails_no_request() {
    upgrades_fail_no_request(&["iad"]);
}

#[test]
fn upgrade_of_three_servers_fails_no_request() {
    upgrades_fail_no_request(&["iad", "lhr", "nrt"]);
}

/// The database moves from the first version to the second, and back.
#[test]
fn mixed_cluster_deploys_moves_a_volume_and_removes_servers() {
    require!(root);
    require!("sshd", "ssh", "sudo", "psql", "busybox", "jq");
    let world = world_with_two_versions();
    let servers = [10, 20, 30, 40].map(|number| world.server(number));
    let add = |server: &Server, version: &str| {
        world.run(&format!("skein server add root@{} --region lhr --program /root/{version}", server.ip))
    };
    let sql = |text: &str| {
        world
            .laptop
            .until(&format!("skein ssh console -a db -C 'psql -h localhost -U postgres -Atc \"{text}\"'"))
    };
    world.run(&format!("{} --program /root/first", init_command(&servers[0])));
    add(&servers[1], "first");
    add_postgres(&world.laptop, "1");
    world.laptop.write("/home/db/fly.toml", DATABASE);
    let deploy = "cd /home/db; skein deploy --flycast --regions lhr --image oci:/root/postgres:1";
    world.run(deploy);
    sql("CREATE TABLE answers AS SELECT 42");

    for (pair, version) in servers[1..].windows(2).zip(["next", "first"]) {
        add(&pair[1], version);
        world.run(&format!("skein server remove root@{} --move-volumes --purge --yes", pair[0].ip));
        pair[0].expect_untouched();
        world.run(&format!("{deploy} -e VERSION={version}"));
        assert_eq!(sql("TABLE answers"), "42\n");
        world.run("skein node list; skein node check");
    }
}

#[test]
fn binary_below_the_format_level_of_the_cluster_is_refused() {
    require!(root);
    require!("sshd", "ssh", "sudo", "jq");
    let world = World::new();
    let server = world.server(10);
    world.init(&server);
    let process = || server.host.sh("jq .pid /var/lib/skein/bound.json").expect_success();
    let before = process();
    // Through this ssh, each binary reports the level of version 0.5.0.
    let ssh =
        "#!/bin/bash\nset -o pipefail\n/usr/bin/ssh \"$@\" | sed -u 's/format level [0-9]*/format level 5/'";
    world.laptop.write("/root/bin/ssh", ssh);
    world.run("chmod 755 /root/bin/ssh; cp /opt/bin/skein /root/next");

    world.refused(&format!("PATH=/root/bin:$PATH; {UPGRADE}"), &["reads format level 5"]);
    assert_eq!(process(), before);
    server.host.sh("cmp /usr/local/bin/skein /opt/bin/skein").expect_success();

    world.run(UPGRADE);
    assert_ne!(process(), before);
}

#[test]
fn upgrade_that_fails_breaks_off_or_meets_another_leaves_one_working_version() {
    require!(root);
    require!("sshd", "ssh", "sudo", "jq");
    run_alone();
    let world = World::new();
    let servers = [world.server(10)];
    let server = &servers[0].host;
    servers[0].imitate_systemd();
    world.init(&servers[0]);
    streams_app::deploy(&world.laptop, "");
    world.laptop.write("/root/bin/ssh", include_str!("breaking_ssh.py"));
    world.run("chmod 755 /root/bin/ssh; cp /opt/bin/skein /root/next");
    let edit = "cd /etc/systemd/system; rm skein-machines.service; mkdir skein.service.d
        echo '# mine' > skein.service.d/override.conf; sed -i 's/=262144/=9999/; /Type=notify/d' skein.service";
    server.sh(edit).expect_success();
    let units = || server.sh("grep -r '' /etc/systemd/system/skein* | sort").expect_success();
    let earlier_units = units();
    let added_bytes = || {
        server.until("! pgrep -f 'server-helpe[r]'");
        let script = "[ /proc/$(jq .pid /var/lib/skein/bound.json)/exe -ef /usr/local/bin/skein ]
            echo $(($(wc -c < /usr/local/bin/skein) - $(wc -c < /opt/bin/skein)))";
        server.sh(script).expect_success().trim().parse::<u32>().unwrap()
    };

    under_load(&world, &servers, || {
        // The second one takes the sockets, and then fails at a port that the server does not have.
        for start in ["false", "skein node run --config /etc/skein/node.toml --backhaul 10.66.0.99:1"] {
            server.write("/root/start", start);
            server.sh("mv /root/start /run/fail-once").expect_success();
            world.refused(UPGRADE, &["earlier one runs again"]);
            assert_eq!(added_bytes(), 0);
            assert_eq!(units(), earlier_units);
        }
        for (step, expected) in [(0, 0), (1, 0), (2, 5)] {
            world.refused(
                &format!("echo {step} > /root/break-at; PATH=/root/bin:$PATH; {UPGRADE}"),
                &["broke"],
            );
            assert_eq!(added_bytes(), expected);
        }
        world.run(&format!("skein server upgrade & {UPGRADE} || :; wait"));
        assert!([0, 6].contains(&added_bytes()));
        server.sh("touch /run/fail-once /run/fail-next").expect_success();
        world.refused(UPGRADE, &["runs at a second attempt"]);
        assert_eq!(added_bytes(), 7);
    });

    for line in [
        "skein.service:Type=notify",
        "machines.service:",
        "override.conf:# mine",
        "00-edits.conf:LimitNOFILE=9999",
    ] {
        assert!(units().contains(line), "{line}: {}", units());
    }
}
