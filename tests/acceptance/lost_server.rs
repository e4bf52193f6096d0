//! A server with a busy PostgreSQL is lost, and the database comes back from the backup: by Skein, and by restic.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::support::SetOnDrop;
use crate::support::cluster::json_string;
use crate::support::images::fly_toml;
use crate::support::postgres::add_postgres;
use crate::support::rig::{BASE_DOMAIN, Host, Rig};

/// Each transaction of pgbench adds one amount to all four tables.
const DIFFERENT_SUMS: &str = "select count(*) from (select sum(abalance) from pgbench_accounts union select sum(bbalance) \
    from pgbench_branches union select sum(tbalance) from pgbench_tellers union select sum(delta) from pgbench_history) s";

fn in_database(script: &str) -> String {
    format!(
        "skein machines exec $(skein machines list -a db --json | jq -r '.[0].id') -- sh -ec \"{script}\""
    )
}

fn number(laptop: &Host, sql: &str) -> u64 {
    laptop.until(&in_database(&format!("psql -U postgres -qAtc '{sql}' | grep ."))).trim().parse().unwrap()
}

/// Waits until there are more than `least`.
fn transactions(laptop: &Host, least: u64) -> u64 {
    number(laptop, &format!("select count(*) from pgbench_history having count(*) > {least}"))
}

#[test]
fn database_under_load_serves_again_on_another_server_while_other_apps_fail_no_request() {
    require!(root);
    require!("busybox", "pgbench", "restic", "openssl", "jq");
    crate::support::run_alone();
    let rig = Rig::new();
    let (laptop, [iad, mut lhr, nrt]) = rig.cluster(["iad", "lhr", "nrt"], "");
    add_postgres(&laptop, "1");
    laptop.write("/home/db/fly.toml", "app = 'db'\n[mounts]\nsource = 'data'\ndestination = '/data'");
    laptop.write("/home/web/fly.toml", fly_toml("web", "[build]\nimage = 'skein/hello'"));
    laptop.sh("cd /home/db; skein deploy --regions lhr --image oci:/root/postgres:1").expect_success();
    laptop
        .sh("cd /home/web; skein deploy --regions iad; skein backup setup --to /var/backups")
        .expect_success();
    laptop.until(&in_database("pgbench -U postgres -i postgres"));
    laptop
        .sh(&in_database("setsid pgbench -U postgres -c 4 -R 200 -T 600 postgres > /dev/null 2>&1 &"))
        .expect_success();
    let volume = json_string(&laptop.json("skein volumes list -a db --json")[0]["id"]);

    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _end = SetOnDrop(&is_over);
        scope.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                let urls = format!("'http://{{{},{}}}/?[1-10]'", iad.ip(), nrt.ip());
                laptop
                    .sh(&format!(
                        "curl -sSf --fail-early --rate 20/s -m 20 -H 'host: web.{BASE_DOMAIN}' {urls}"
                    ))
                    .expect_success();
            }
        });
        laptop.sh("skein backup create").expect_success();
        let committed = transactions(&laptop, transactions(&laptop, 0) + 200);
        laptop.sh("skein backup create").expect_success();
        lhr.power_off();
        fs::remove_dir_all(lhr.path("/var/lib/skein")).unwrap();

        let advice = laptop.until("skein node remove lhr-1 --yes 2>&1");
        laptop
            .sh(advice.lines().find_map(|line| Some(line.split_once("back: ")?.1)).unwrap())
            .expect_success();

        assert!(transactions(&laptop, 0) >= committed);
        assert_eq!(number(&laptop, DIFFERENT_SUMS), 1);
    });

    restic_gets_the_same_files(&laptop, [&iad, &nrt], &volume);
}

/// The first server has the backups.
fn restic_gets_the_same_files(laptop: &Host, servers: [&Host; 2], volume: &str) {
    let manual = include_str!("../../docs/guides/backups.md");
    let steps = manual
        .split("```")
        .find_map(|block| block.strip_prefix("sh\n").filter(|text| text.contains("restic")));
    let key = "/root/.config/skein/backup-*.key";
    servers[0].write("/root/key", laptop.sh(&format!("cat {key}")).expect_success());
    let said = servers[0]
        .sh(&format!("cd /var/backups/volumes/*/{volume}.*; KEY_FILE=/root/key\n{}", steps.unwrap()));
    assert!(said.expect_success().contains("no errors were found"));

    let copy =
        &laptop.json(&format!("skein backup restore --volume {volume} --key {key} --json"))["copies"][0];
    let holder = servers.iter().find(|server| copy["node"] == format!("{}-1", server.name)).unwrap();
    let list = "(find . -printf '%p %M %U %T@\\n'; find . -type f -exec sha256sum {} +) | sort";
    let by_restic = servers[0].sh(&format!("cd /root/restored/{volume}; {list}")).expect_success();
    assert!(by_restic.contains("pg_control"));
    assert_eq!(
        by_restic,
        holder.sh(&format!("cd /var/lib/skein/volumes/{}; {list}", copy["id"])).expect_success()
    );
}
