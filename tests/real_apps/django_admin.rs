//! A workload against Django's admin, with its database as the judge. A tier is a set of targets, so this app, which CI
//! runs, has a target of its own. `main.rs` has the other apps.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking, its helpers too")]

#[allow(dead_code, reason = "the acceptance tests use the rest")]
#[path = "../acceptance/install.rs"]
mod install;
#[macro_use]
#[path = "../support/mod.rs"]
mod support;

mod judge;
mod project;

use crate::judge::{Table, check_verdicts};
use crate::project::Project;

#[test]
fn verdicts_on_djangos_admin_agree_with_its_database() {
    require!(root);
    require!("psql", "redis-server");

    let table = Table { name: "notes_note", columns: "text", page_size: Some(5) };
    check_verdicts(&Project::generate("admin"), &table);
}
