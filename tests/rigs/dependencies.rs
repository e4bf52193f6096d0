//! The pairs of a client and a database that `tests/acceptance` leaves out.

use crate::database_clients::{POSTGRES, REDIS, check};

#[test]
fn node_with_redis() {
    check("node server.mjs", "redis", REDIS);
}

#[test]
fn python_with_postgres() {
    check("venv/bin/python server.py", "postgres", POSTGRES);
}
