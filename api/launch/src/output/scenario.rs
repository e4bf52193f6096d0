//! Writes the scenario that names all apps of the project.

use std::path::{Path, PathBuf};

use super::quoting::{list, string};
use super::secrets;
use crate::app::{App, CONTEXT_KEY, Role};
use crate::notes::{NoteKind, Notes};
use crate::project::{relative, shown};

/// The file of the scenario that names all apps.
const SCENARIO: &str = "skein.toml";

/// The scenario names the directory of each app, so it is not committed if one of them comes from a variable.
pub(crate) fn path(apps: &[App]) -> PathBuf {
    if apps.iter().any(|app| app.interpolated_keys.contains(CONTEXT_KEY)) {
        Path::new(secrets::DIRECTORY).join(SCENARIO)
    } else {
        PathBuf::from(SCENARIO)
    }
}

pub(super) fn text(
    apps: &[App],
    configs: &[PathBuf],
    regions: &[&str],
    primary: &str,
    notes: &mut Notes,
) -> String {
    let file = path(apps);
    let base = file.parent().unwrap_or(Path::new(""));
    let from_scenario = |path: &Path| string(&shown(&relative(base, path)));
    let file = shown(&file);

    let mut text = format!(
        r#"# `skein up {file}` deploys these apps in this order.
# `skein chaos explore {file}` searches for faults that break them.
title = "The project serves its users"
cluster = {{ regions = {} }}
"#,
        list(regions)
    );
    for (app, config) in apps.iter().zip(configs) {
        text += &format!("\n[[app]]\nconfig = {}\n", from_scenario(config));
        if !app.is_committed() {
            text += &format!("directory = {}\n", from_scenario(&app.directory));
        }
        if app.role != Role::Web {
            text += &format!("regions = {}\n", list(&[primary]));
        }
        if !app.secrets.is_empty() {
            text += &format!("secrets = {}\n", from_scenario(&secrets::path(&app.name)));
        }
    }

    // Among equals the last one wins, which depends on the others as a reverse proxy does.
    let Some(web) = apps.iter().filter(|app| app.role == Role::Web).max_by_key(|app| app.prominence()) else {
        notes.add(NoteKind::LeftOut, &file, "has no load, because no app serves HTTP to the public");
        return text;
    };
    let app = string(&web.name);
    let path = web.load_path.unwrap_or("/");
    let guess =
        format!("the load sends `GET {path}` to {}; change `path` if that is no page of it", web.name);
    notes.add(NoteKind::Guessed, &file, guess);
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
