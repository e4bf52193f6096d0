//! PostgreSQL as a private app: `psql` reaches it at `db.flycast` from another app's Machine and from a WireGuard
//! client, and the connection starts its stopped Machine.

use std::fs;
use std::os::unix::fs::chown;
use std::process::Command;

use crate::postgres;
use crate::support::cluster::{allow_all_users, json_string};
use crate::support::process::{program, run};
use crate::support::{Cluster, TIMEOUT, skipped};
use crate::wireguard::WireGuardClient;

/// The user and group `nobody`: PostgreSQL refuses to run as root.
const NOBODY: u32 = 65_534;

#[test]
fn psql_wakes_a_private_database_from_machines_and_over_wireguard() {
    crate::support::run_alone();
    let (Some(initdb), Some(server)) =
        (postgres::server_program("initdb"), postgres::server_program("postgres"))
    else {
        return skipped("private database", "PostgreSQL is not installed");
    };
    if let Some(missing) =
        ["psql", "wireguard-go", "wg", "nsenter"].into_iter().find(|name| program(name).is_none())
    {
        return skipped("private database", &format!("it needs {missing}"));
    }
    if !nix::unistd::geteuid().is_root() {
        return skipped("private database", "it needs root");
    }
    let cluster = Cluster::up(&["--regions", "iad,lhr", "--isolation", "netns"]);
    let directory = cluster.environment.path().join("db");
    fs::create_dir(&directory).unwrap();
    allow_all_users(&directory);
    chown(&directory, Some(NOBODY), Some(NOBODY)).unwrap();
    let data = directory.join("data");
    let initdb = initdb.display();
    let server = server.display();
    let data = data.display();
    // The Machine starts several times, and the database is created once. The second service is that of the manual.
    let script = format!(
        "test -e {data} || ({initdb} -D {data} -U app -A trust --no-sync && echo 'host all all all trust' >>{data}/pg_hba.conf); \
         (until pg_isready -q -h localhost; do sleep 0.1; done; exec python3 -m http.server -d $(mktemp -d) 5500) & \
         exec {server} -D {data} -k {data} -c listen_addresses='*'"
    );
    let config = directory.join("fly.toml");
    let toml = "app = \"db\"\nprimary_region = \"lhr\"\n[[services]]\ninternal_port = 5432\nprotocol = \"tcp\"\n\
                auto_start_machines = true\nauto_stop_machines = \"stop\"\n[[services.ports]]\nport = 5432\n\
                [[services]]\ninternal_port = 5500\nprotocol = \"tcp\"\n";
    fs::write(&config, toml).unwrap();
    let mut deploy = cluster.environment.command();
    deploy
        .current_dir(&directory)
        .args(["--cluster", cluster.name(), "deploy", "--flycast", "-c"])
        .arg(&config);
    run(deploy.args(["--", "/bin/sh", "-c", &script]), TIMEOUT * 3).expect_success();
    let database = cluster.machines_in("db", "lhr").remove(0);

    let file = cluster.environment.path().join("laptop.conf");
    cluster
        .skein(&["wireguard", "create", "personal", "iad", "laptop", file.to_str().unwrap()])
        .expect_success();
    let laptop = WireGuardClient::with(&file, &format!("wf{:x}", std::process::id()));
    let settings = fs::read_to_string(&file).unwrap();
    let dns = settings.lines().find_map(|line| line.strip_prefix("DNS = ")).unwrap();

    let psql = "PGCONNECT_TIMEOUT=30 psql -X -A -t -U app -d postgres -c 'select 6 * 7'";
    let client = cluster.machines_in("hello", "iad").remove(0);
    let from_machine = || {
        let script = format!("{psql} -h db.flycast");
        let output = cluster.skein_json(&["machines", "exec", &client, "--json", "--", "sh", "-c", &script]);
        format!("{}{}", json_string(&output["stdout"]), json_string(&output["stderr"])).trim().to_owned()
    };
    let from_laptop = || laptop.run(&format!("{psql} -h $(dig +short @{dns} AAAA db.flycast)"));
    assert_eq!(from_machine(), "42");
    for connect in [&from_machine as &dyn Fn() -> String, &from_laptop].repeat(2) {
        cluster.skein(&["machines", "stop", &database]).expect_success();
        assert_eq!(connect(), "42", "the connection starts the Machine");
    }
    let stranger = run(Command::new("sh").args(["-c", &format!("{psql} -h db.flycast")]), TIMEOUT).refused();
    assert!(stranger.contains("could not translate"), "{stranger}");
}
