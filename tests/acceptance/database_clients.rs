//! Runs the scenarios `dependency-…` with a real database and a real client: each flaw fails one, and its fix passes.

use std::fs;

use crate::install::{node_project, python_packages};
use crate::support::cluster::{COMMAND_TIMEOUT, TestEnvironment};
use crate::support::process::run;
use crate::support::run_with_load;
use crate::support::skipped;

pub(crate) const POSTGRES: &str = include_str!("../../examples/orders/db/fly.toml");
pub(crate) const REDIS: &str = "app = 'db'\n[processes]\napp = 'redis-server --protected-mode no'\n\
                     [checks.redis]\ntype = 'tcp'\nport = 6379\ninterval = '2s'";

pub(crate) fn check(client: &str, database: &str, database_config: &str) {
    require!(root);
    require!("psql", "redis-server");
    run_with_load();
    let environment = TestEnvironment::new();
    let directory = environment.path().join("project");
    let mut installed = node_project("tests/acceptance/dependencies", &directory);
    if client.contains("python") {
        installed = installed
            .and(python_packages(&["pg8000==1.31.8", "redis==8.2.1"], &directory.join("venv")).map(drop));
    }
    if let Err(reason) = installed {
        return skipped("clients of databases", &reason);
    }
    fs::write(directory.join("db.toml"), database_config).unwrap();
    fs::write(directory.join("postgres.sh"), include_str!("../../examples/orders/db/postgres.sh")).unwrap();
    let run_with = |scenario: &str, flaw: &str| {
        let config = format!(
            "app = 'web'\n[processes]\napp = '{client} {database} {flaw}'\n[http_service]\ninternal_port = 8080\nprocesses = ['app']"
        );
        fs::write(directory.join("web.toml"), config).unwrap();
        let args = ["chaos", "run", scenario, "-c", "db.toml", "-c", "web.toml"];
        run(environment.command().current_dir(&directory).args(args), COMMAND_TIMEOUT)
    };
    for (scenario, flaw, verdict) in [
        ("dependency-hangs", "no-timeout", "✗ meanwhile: each request is answered"),
        ("dependency-resets", "no-reconnect", "✗ afterwards: no request fails"),
    ] {
        let flawed = run_with(scenario, flaw);
        assert_eq!(flawed.status.code(), Some(1), "{flawed:#?}");
        assert!(flawed.stdout.contains("happen? yes") && flawed.stdout.contains(verdict), "{flawed:#?}");
        run_with(scenario, "none").expect_success();
    }
}
