//! `psql` connects to PostgreSQL in a Machine through the handler `pg_tls`.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::cluster::{allow_all_users, json_string};
use crate::support::process::{CommandResult, program, run};
use crate::support::{Cluster, TIMEOUT, eventually, skipped};

/// Finds a program of the PostgreSQL server. Debian installs them outside `PATH`.
pub(crate) fn server_program(name: &str) -> Option<PathBuf> {
    let versions = fs::read_dir("/usr/lib/postgresql").ok().into_iter().flatten();
    let installed = versions.map(|entry| entry.unwrap().path().join("bin").join(name));
    installed.chain(program(name)).find(|path| path.exists())
}

/// Returns a shell script that creates a database in a directory and serves it on the port from `PORT`.
fn database_script(directory: &Path, initdb: &Path, postgres: &Path) -> String {
    format!(
        "cd {0} && {1} -D data.$$ -U app -A trust --locale=C -E UTF8 --no-sync >initdb.log 2>&1 && \
         exec {2} -D data.$$ -p $PORT -k {0} -c listen_addresses=127.0.0.1 >postgres.log 2>&1",
        directory.display(),
        initdb.display(),
        postgres.display()
    )
}

/// Deploys the app `pg`, which serves PostgreSQL through the handler `pg_tls`.
fn deploy_postgres(cluster: &Cluster, initdb: &Path, postgres: &Path) {
    let directory = cluster.environment.path().join("postgres");
    fs::create_dir_all(&directory).unwrap();
    allow_all_users(&directory);
    let script = database_script(&directory, initdb, postgres);
    let config = cluster.environment.path().join("fly.toml");
    let toml = "app = \"pg\"\nprimary_region = \"lhr\"\n[[services]]\ninternal_port = 5432\nprotocol = \"tcp\"\n\
                [[services.ports]]\nport = 5432\nhandlers = [\"pg_tls\"]\n";
    fs::write(&config, toml).unwrap();
    // PostgreSQL refuses to run as root, and Machines run as the owner of the deployed directory.
    if nix::unistd::geteuid().is_root() {
        std::os::unix::fs::chown(&directory, Some(65_534), Some(65_534)).unwrap();
    }
    let mut deploy = cluster.environment.command();
    deploy.current_dir(&directory).args(["--cluster", cluster.name(), "deploy", "-c"]).arg(&config);
    run(deploy.args(["--", "/bin/sh", "-c", &script]), TIMEOUT * 3).expect_success();
}

/// Runs `psql` against an edge, with `host` as the name of the server.
fn psql(edge: SocketAddr, host: &str, options: &str, statement: &str) -> CommandResult {
    let server = format!("hostaddr={} port={} host={host}", edge.ip(), edge.port());
    let connection = format!("{server} user=app dbname=postgres connect_timeout=20 {options}");
    let mut command = Command::new(program("psql").expect("psql was found before"));
    command.env_remove("PGSSLMODE").env_remove("PGSSLROOTCERT").env("LC_ALL", "C");
    run(command.args(["-X", "-A", "-t", "-c", statement]).arg(connection), TIMEOUT)
}

#[test]
fn psql_connects_with_verified_tls_but_not_without_tls() {
    let (Some(_), Some(initdb), Some(postgres)) =
        (program("psql"), server_program("initdb"), server_program("postgres"))
    else {
        return skipped("PostgreSQL", "PostgreSQL is not installed");
    };
    let cluster = Cluster::up(&["--regions", "iad,lhr", "--no-demo"]);
    deploy_postgres(&cluster, &initdb, &postgres);
    cluster.skein(&["ips", "allocate-v4", "-a", "pg"]).expect_success();
    let root = cluster.environment.path().join("ca.pem");
    fs::write(&root, cluster.skein(&["certs", "ca"]).expect_success()).unwrap();
    let verify = format!("sslmode=verify-full sslrootcert={}", root.display());

    let list = cluster.skein_json(&["endpoint", "pg", "--port", "5432", "--json"]);
    let endpoints = list.as_array().unwrap().iter();
    let edges: Vec<SocketAddr> =
        endpoints.map(|endpoint| json_string(&endpoint["connect"]).parse().unwrap()).collect();
    assert_eq!(edges.len(), 4, "an IPv4 and an IPv6 at two nodes: {list}");
    eventually("the database answers", TIMEOUT * 2, || {
        let result = psql(edges[0], "pg.localhost", "sslmode=require", "select 1");
        if result.status.success() { Ok(()) } else { Err(result) }
    });
    for edge in edges {
        for options in ["sslmode=require", "sslmode=prefer", &verify] {
            let result = psql(edge, "pg.localhost", options, "select 1");
            assert_eq!(result.expect_success().trim(), "1", "{edge} {options}");
        }
        let connection_info = psql(edge, "pg.localhost", &verify, "\\conninfo").expect_success();
        assert!(connection_info.contains("SSL connection (protocol: TLSv1.3"), "{connection_info}");
        // The edge terminates TLS, so PostgreSQL itself sees an unencrypted connection.
        let server_ssl = psql(edge, "pg.localhost", "sslmode=require", "show ssl").expect_success();
        assert_eq!(server_ssl.trim(), "off");
        let rows = psql(edge, "pg.localhost", "sslmode=require", "select generate_series(1, 100000)")
            .expect_success();
        assert_eq!(rows.lines().count(), 100_000);

        let other = psql(edge, "other.localhost", &verify, "select 1").refused();
        assert!(other.contains("does not match host name"), "{other}");
        let by_address = psql(edge, &edge.ip().to_string(), "sslmode=require", "select 1").expect_success();
        assert_eq!(by_address.trim(), "1", "a client that sends no server name");
        let plain = psql(edge, "pg.localhost", "sslmode=disable", "select 1").refused();
        assert!(plain.contains("FATAL:") && plain.contains("sslmode=require"), "{plain}");
    }
}
