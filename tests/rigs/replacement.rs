//! Follows the guide to servers: replaces all servers under load, loses one, and loses a region.

use std::fs;

use crate::support::postgres::add_postgres;
use crate::support::streams_app::{self, CURL};
use crate::support::{TIMEOUT, eventually, run_alone};
use crate::upgrades::under_load;
use crate::world::{Server, World, init_command};

const DATABASE: &str =
    "app = 'db'\nkill_timeout = 60\nmounts = { source = 'data', destination = '/data', initial_size = 5 }";
const BENCH: &str = "app = 'bench'\nexperimental.exec = ['sh', '/script']
files = [{ guest_path = '/script', local_path = 'script' }]";

/// Fills 2 GB of tables, and runs pgbench by `.internal` until `/tmp/enough` exists, again whenever it loses the database.
/// Each transaction leaves a row with its run and client, which is compared with what pgbench has logged as complete.
const PGBENCH: &str = r#"cd /tmp; export PGHOST=db.internal PGUSER=postgres PGCONNECT_TIMEOUT=2
until pgbench -i -q -s 135 && psql -c CHECKPOINT; do sleep 1; done
cat > transaction <<'END'
\set aid random(1, 13500000)
BEGIN;
UPDATE pgbench_accounts SET abalance = abalance + 1 WHERE aid = :aid;
INSERT INTO pgbench_history (bid, tid, aid, delta) VALUES (:run, :client_id, :aid, 1);
END;
END
(until [ -e enough ]; do sleep 1; done; killall -ALRM pgbench) &
echo "loaded $(psql -Atc "SELECT pg_database_size('postgres')") bytes"
until [ -e enough ]; do
    run=$((run + 1)); pgbench -n -c 4 -R 200 -T 9999 -f transaction -D run=$run -l --log-prefix log.$run > /dev/null 2>&1 || sleep 0.1
done
psql -AtF ' ' -c 'SELECT bid, tid, count(*) FROM pgbench_history GROUP BY 1, 2' > stored
lost=$(awk 'FILENAME == "stored" { rows[$1, $2] = $3; next } { split(FILENAME, name, "."); if (--rows[name[2], $1] < 0) lost++ }
    END { print lost + 0 }' stored log.*)
drift=$(psql -Atc 'SELECT sum(abalance) - (SELECT count(*) FROM pgbench_history) FROM pgbench_accounts')
awk '{ printf "%s.%06d\n", $5, $6 }' log.* | sort | awk 'NR > 1 && $1 - last > most { most = $1 - last } { last = $1 }
    END { print "result: " NR " transactions, the longest pause " most " s, '"$lost lost, the sums differ by $drift;"'" }'
sleep 600"#;

fn add(world: &World, number: u8, region: &str) -> Server {
    let server = world.server(number);
    world.run(&format!("skein server add root@{} --region {region}", server.ip));
    server
}

/// Waits for minutes, unlike [`crate::support::rig::Host::until`].
fn await_output(world: &World, command: &str) -> String {
    eventually(command, TIMEOUT * 20, || {
        let result = world.laptop.sh(&format!("sleep 2; {command}"));
        if result.status.success() { Ok(result.stdout) } else { Err(result) }
    })
}

fn remove(world: &World, node: &str) {
    world
        .laptop
        .daemon(node, &format!("sh -c 'skein server remove {node} --move-volumes --yes; echo exit code $?'"));
    await_output(world, &format!("grep '^exit code' /var/log/{node}"));
    let output = fs::read_to_string(world.laptop.path(&format!("/var/log/{node}"))).unwrap();
    eprintln!("{output}");
    assert!(output.ends_with("exit code 0\n"));
}

#[test]
fn all_servers_are_replaced_without_a_failed_request_or_a_lost_transaction() {
    require!(root);
    require!("sshd", "ssh", "sudo", "psql", "busybox", "jq");
    run_alone();
    let world = World::new();
    let first = world.server(10);
    world.init(&first);
    world.run("skein backup setup --every never");
    let mut servers = vec![first, add(&world, 20, "lhr"), add(&world, 30, "nrt")];
    add_postgres(&world.laptop, "1");
    world.laptop.write("/home/db/fly.toml", DATABASE);
    world.run("cd /home/db; skein deploy --regions iad --image oci:/root/postgres:1");
    streams_app::deploy(&world.laptop, "--regions iad,lhr");
    // pgbench gets the empty server, which stays.
    servers.push(add(&world, 40, "iad"));
    world.laptop.write("/home/bench/script", PGBENCH);
    world.laptop.write("/home/bench/fly.toml", BENCH);
    world.run("cd /home/bench; skein deploy --regions iad --image oci:/root/postgres:1; skein machines list --json | grep iad-2");
    eprintln!("{}", await_output(&world, "skein logs -a bench | grep loaded"));

    for (region, next) in [("iad", None), ("lhr", Some(50)), ("nrt", Some(60))] {
        // DNS has the servers that stay.
        let mut leaving = servers.remove(0);
        let mut added = None;
        under_load(&world, &servers, || {
            added = next.map(|number| add(&world, number, region));
            world.prints("skein node check", &["survives the loss of any one server or region"]);
            remove(&world, &format!("{region}-1"));
            leaving.host.power_off();
        });
        servers.extend(added);
    }

    world.run("skein ssh console -a bench -C 'touch /tmp/enough'");
    let result = await_output(&world, "skein logs -a bench | grep result:");
    eprintln!("{result}");
    assert!(!result.contains(": 0 transactions") && result.contains(" 0 lost, the sums differ by 0;"));
    world.prints("skein node check", &["(iad-2, lhr-2, nrt-2) survives"]);
}

#[test]
fn app_returns_after_the_loss_of_a_server_and_then_of_its_region() {
    require!(root);
    require!("sshd", "ssh", "sudo", "busybox", "jq");
    let world = World::new();
    let london = world.server(10);
    london.imitate_systemd();
    world.run(&init_command(&london).replace("--region iad", "--region lhr"));
    let mut first = add(&world, 20, "iad");
    world.write_shop("[mounts]\nsource = 'data'\ndestination = '/data'");
    world.run("skein deploy --regions iad; skein ssh console -C 'sh -c \"echo 42 > /data/orders\"'; skein backup create");
    streams_app::deploy(&world.laptop, "--regions iad");
    let mut second = add(&world, 30, "iad");
    let restore = || {
        world.run("skein backup restore --app shop --key ~/.config/skein/backup-*.key");
        world.laptop.expect_page(&london.host, "shop", "/data/orders", "42");
        world.laptop.until(&format!("{CURL} {}", london.ip));
    };

    first.host.power_off();
    world.laptop.until("skein node list | grep 'iad-1.*dead'");
    world.run("skein node remove iad-1 --yes");
    let mut third = add(&world, 40, "iad");
    restore();
    world.prints("skein backup create; skein node check", &["would not survive the loss of the region iad"]);

    second.host.power_off();
    third.host.power_off();
    world.laptop.until("skein node check 2>&1 | grep 'have no quorum'");
    let recovery = "systemctl stop skein; skein node recover --config /etc/skein/node.toml --lost iad-1,iad-2 --yes; systemctl start skein";
    world.run(&format!("ssh root@{} 'set -e; {recovery}'", london.ip));
    let _fourth = add(&world, 50, "iad");
    restore();
}
