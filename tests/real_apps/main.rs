//! Workloads against apps that other people wrote, with each app's database as the judge. These are the apps of the full
//! tier; `django_admin.rs` is the one that CI runs. Each test prints its figures to stderr.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking, its helpers too")]

#[allow(dead_code, reason = "the acceptance tests use the rest")]
#[path = "../acceptance/install.rs"]
mod install;
#[macro_use]
#[path = "../support/mod.rs"]
mod support;

mod judge;
mod launch;
mod project;

use crate::judge::{Table, check_verdicts};
use crate::project::Project;

#[test]
fn verdicts_on_a_rails_scaffold_agree_with_its_database() {
    require!(root);
    require!("psql", "rails", "bundle", "puma");

    let table = Table { name: "notes", columns: "text, created_at, updated_at", page_size: None };
    check_verdicts(&Project::generate("scaffold"), &table);
}

#[test]
fn verdicts_on_a_paged_api_with_tokens_agree_with_its_database() {
    require!(root);
    require!("psql");

    let table = Table { name: "notes_note", columns: "text", page_size: Some(5) };
    check_verdicts(&Project::generate("rest"), &table);
}

#[test]
fn verdicts_on_a_graphql_server_agree_with_its_database() {
    require!(root);
    require!("psql", "node", "npm");

    let table = Table { name: "notes", columns: "text", page_size: Some(5) };
    check_verdicts(&Project::generate("graphql"), &table);
}
