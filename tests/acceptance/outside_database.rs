//! `pgbench` in a Machine keeps its connections to a PostgreSQL outside the cluster while the node restarts.

use crate::postgres::server_program;
use crate::support::rig::Rig;
use crate::support::skipped;

#[test]
fn pgbench_keeps_its_connections_through_ten_restarts_of_the_node() {
    crate::support::run_alone();
    require!(root);
    let Some(pgbench) = server_program("pgbench") else {
        return skipped("outside database", "PostgreSQL is not installed");
    };
    let programs = pgbench.parent().unwrap().display();
    let rig = Rig::new();
    let (laptop, [server]) = rig.cluster(["iad"], "");
    let database = rig.host("database", 50);
    let as_nobody = "setpriv --reuid 65534 --regid 65534 --clear-groups";
    let create = format!(
        "{as_nobody} {programs}/initdb -D /tmp/data -U app -A trust --locale=C --no-sync; echo 'host all all all trust' >> /tmp/data/pg_hba.conf"
    );
    database.sh(&create).expect_success();
    database.daemon("postgres", &format!("{as_nobody} {programs}/postgres -D /tmp/data -k /tmp -h '*' -F"));
    let target = format!("-h {} -U app postgres", database.ip());
    database.until(&format!("{programs}/pgbench -i {target}"));
    let psql = |query: &str| format!("{programs}/psql -XAt -c \"{query}\" {target}");
    let sessions = psql("select pid from pg_stat_activity where application_name = 'pgbench' order by pid");
    let transactions = psql("select count(*) from pgbench_history");
    let start = format!(
        "skein apps create bench; skein machines run -a bench -r iad -- {programs}/pgbench -n -c 8 -R 200 -T 3600 {target}"
    );
    laptop.sh(&start).expect_success();
    database.until(&format!("[ $({transactions}) -gt 0 ]"));
    let before = database.sh(&sessions).expect_success();
    assert_eq!(before.lines().count(), 8);

    for _ in 0..10 {
        server.sh("kill $(cat /run/skein.pid)").expect_success();
        server.until("[ ! -e /proc/$(cat /run/skein.pid) ]");
        let count = database.sh(&transactions).expect_success();
        server.start_node();
        database.until(&format!("[ $({transactions}) -gt $(({} + 50)) ]", count.trim()));
    }

    assert_eq!(database.sh(&sessions).expect_success(), before);
}
