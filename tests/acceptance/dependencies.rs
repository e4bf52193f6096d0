//! The scenarios `dependency-…` with each client and each database once. `tests/rigs` has the other two pairs.

use crate::database_clients::{POSTGRES, REDIS, check};

#[test]
fn node_with_postgres() {
    check("node server.mjs", "postgres", POSTGRES);
}

#[test]
fn python_with_redis() {
    check("venv/bin/python server.py", "redis", REDIS);
}
