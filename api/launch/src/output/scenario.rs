//! Writes the scenario that names all apps of the project.

use std::path::PathBuf;

use super::quoting::{list, string};
use super::secrets;
use crate::app::{App, Role};
use crate::notes::{NoteKind, Notes};
use crate::project::shown;

/// The file of the scenario that names all apps.
pub const SCENARIO: &str = "skein.toml";
const SCENARIO_HEAD: &str = "\
# `skein up skein.toml` deploys these apps in this order.
# `skein chaos explore skein.toml` searches for faults that break them.
title = \"The project serves its users\"
";

pub(super) fn text(
    apps: &[App],
    configs: &[PathBuf],
    regions: &[&str],
    primary: &str,
    notes: &mut Notes,
) -> String {
    let mut text = format!("{SCENARIO_HEAD}cluster = {{ regions = {} }}\n", list(regions));
    for (app, config) in apps.iter().zip(configs) {
        text += &format!("\n[[app]]\nconfig = {}\n", string(&shown(config)));
        if app.role != Role::Web {
            text += &format!("regions = {}\n", list(&[primary]));
        }
        if !app.secrets.is_empty() {
            text += &format!("secrets = {}\n", string(&shown(&secrets::path(&app.name))));
        }
    }

    // Among equals the last one wins, which depends on the others as a reverse proxy does.
    let Some(web) = apps.iter().filter(|app| app.role == Role::Web).max_by_key(|app| app.prominence()) else {
        notes.add(NoteKind::LeftOut, SCENARIO, "has no load, because no app serves HTTP to the public");
        return text;
    };
    let app = string(&web.name);
    let path = web.load_path.unwrap_or("/");
    let guess =
        format!("the load sends `GET {path}` to {}; change `path` if that is no page of it", web.name);
    notes.add(NoteKind::Guessed, SCENARIO, guess);
    text + &format!(
        r#"
[[load]]
app = {app}
path = "{path}"
rate = "5/s"

# To find lost writes and stale reads, say how the app stores and lists a value:
# [[workload]]
# name = "items"
# app = {app}
# kind = "set"
# write = 'POST /items {{"text":"{{value}}"}}'
# list = "GET /items"
"#
    )
}
