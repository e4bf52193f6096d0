//! Writes the `fly.toml` of an app.

use std::collections::BTreeMap;
use std::path::Path;

use data_encoding::BASE64;
use skein_model::sixpn::NAMESERVER;

use super::quoting::{command_line, list, string};
use super::secrets;
use crate::app::{App, Content, Dockerfile, Origin, Role};
use crate::project::{relative, shown};

/// The first line of each `fly.toml` that is written. A file without it is the user's, and is never replaced.
pub(crate) const MARK: &str = "# Written by `skein launch`. Edit it as you like.";

/// The directory of an app's `fly.toml`, and of the files that are generated with it.
pub(super) fn directory(app: &App) -> &Path {
    if app.is_committed() { &app.directory } else { Path::new(secrets::DIRECTORY) }
}

pub(super) fn dockerfile_name(app: &App) -> String {
    format!("fly.{}.Dockerfile", app.name)
}

pub(super) fn ignore_name(app: &App) -> String {
    format!("fly.{}.dockerignore", app.name)
}

/// The sections of a file.
struct Sections(Vec<String>);

impl Sections {
    /// Adds a section, unless it has no keys. The values are TOML.
    fn add<'a>(&mut self, header: &str, keys: impl IntoIterator<Item = (&'a str, Option<String>)>) {
        let lines: String =
            keys.into_iter().filter_map(|(key, value)| Some(format!("{key} = {}\n", value?))).collect();
        if !lines.is_empty() {
            self.0.push(format!("{header}\n{lines}"));
        }
    }

    fn add_variables(&mut self, header: &str, variables: &BTreeMap<String, String>) {
        let table: toml::Table =
            variables.iter().map(|(name, value)| (name.clone(), value.as_str().into())).collect();
        if !table.is_empty() {
            self.0.push(format!("{header}\n{table}"));
        }
    }
}

pub(super) fn text(app: &App, region: &str, has_ignore_file: bool) -> String {
    let mut file = Sections(Vec::new());
    file.add(MARK, [("app", Some(string(&app.name))), ("primary_region", Some(string(region)))]);
    add_origin(&mut file, app, has_ignore_file);
    file.add_variables("[env]", &app.env);

    let line = |words: &[String]| (!words.is_empty()).then(|| string(&command_line(words)));
    let array = |words: &[String]| (!words.is_empty()).then(|| list(words));
    file.add("[processes]", [("app", line(&app.command))]);
    file.add("[experimental]", [("exec", array(&app.exec)), ("entrypoint", array(&app.release_entrypoint))]);
    file.add("[deploy]", [("release_command", line(&app.release_command))]);
    file.add("[[restart]]", [("policy", app.restart.map(string))]);

    add_services(&mut file, app);
    for volume in &app.volumes {
        file.add(
            "[[mounts]]",
            [("source", Some(string(&volume.name))), ("destination", Some(string(&volume.path)))],
        );
    }
    add_files(&mut file, app);
    file.0.join("\n")
}

fn add_origin(file: &mut Sections, app: &App, has_ignore_file: bool) {
    let addresses = match app.role {
        Role::Web if app.private_ports.is_empty() => None,
        Role::Web => Some("both"),
        Role::Private | Role::Once => Some("private"),
    };
    let runtime = (!matches!(app.origin, Origin::Directory)).then_some("image");
    let keys = [("runtime", runtime), ("user", app.user.as_deref()), ("addresses", addresses)];
    file.add("[skein]", keys.map(|(key, value)| (key, value.map(string))));

    let ignore_file = ("ignorefile", has_ignore_file.then(|| string(&ignore_name(app))));
    match &app.origin {
        Origin::Directory => file.add("[build]", [ignore_file]),
        Origin::Image(image) => file.add("[build]", [("image", Some(string(image)))]),
        Origin::Build(build) => {
            let (path, target) = match &build.dockerfile {
                Dockerfile::Existing { path, target } => {
                    (shown(&relative(directory(app), path)), target.as_deref())
                }
                Dockerfile::Generated { .. } => (dockerfile_name(app), None),
            };
            file.add(
                "[build]",
                [("dockerfile", Some(string(&path))), ("build-target", target.map(string)), ignore_file],
            );
            file.add_variables("[build.args]", &build.args);
        }
    }
}

fn add_services(file: &mut Sections, app: &App) {
    let processes = || ("processes", (!app.command.is_empty()).then(|| list(&["app"])));
    if let Some(port) = app.http_port {
        file.add("[http_service]", [("internal_port", Some(port.to_string())), processes()]);
    }
    // `[http_service]` already has the ports 80 and 443.
    for port in app.private_ports.iter().filter(|port| app.http_port.is_none() || ![80, 443].contains(port)) {
        file.add(
            "[[services]]",
            [
                ("internal_port", Some(port.to_string())),
                ("protocol", Some(string("tcp"))),
                ("ports", Some(format!("[{{ port = {port} }}]"))),
                processes(),
            ],
        );
    }
}

fn add_files(file: &mut Sections, app: &App) {
    for (path, content) in &app.files {
        let source = match content {
            Content::Local(local) => ("local_path", Some(string(&shown(&relative(&app.directory, local))))),
            Content::Secret(name) => ("secret_name", Some(string(name))),
        };
        file.add("[[files]]", [("guest_path", Some(string(path))), source]);
    }
    if app.uses_bare_names {
        // Flycast comes first, because it also reaches servers that listen only on IPv4.
        let lines = [format!("nameserver {NAMESERVER}"), "search flycast internal".to_owned()];
        let header =
            format!("# Finds other apps by their bare names: `{}` and `{}`.\n[[files]]", lines[0], lines[1]);
        let content = BASE64.encode(format!("{}\n", lines.join("\n")).as_bytes());
        file.add(
            &header,
            [("guest_path", Some(string("/etc/resolv.conf"))), ("raw_value", Some(string(&content)))],
        );
    }
}
