//! Translates the services of a Compose file into apps.

mod command;
mod image;
mod literals;
mod model;
mod mounts;
mod ports;
mod translation;
mod variables;

use std::collections::{BTreeMap, BTreeSet};

use self::literals::Literals;
pub use self::model::Compose;
use self::model::Service;
use self::translation::{Call, Translation};
use crate::app::{App, Role};
use crate::error::Error;
use crate::hosts::Hosts;
use crate::known;
use crate::names::Names;
use crate::notes::{NoteKind, Notes};
use crate::project::Project;

const SUBJECT: &str = "Compose";

/// The apps, in the order in which they are deployed.
pub(crate) fn apps(
    project: &dyn Project,
    compose: &Compose,
    names: &mut Names,
    hosts: &mut Hosts,
    notes: &mut Notes,
) -> Result<Vec<App>, Error> {
    let app_names = name_apps(compose, names, hosts, notes);
    for name in compose.inactive_services() {
        notes.add(
            NoteKind::LeftOut,
            name,
            "is in a profile that is not active; COMPOSE_PROFILES selects profiles",
        );
    }
    for key in compose.other.keys().filter(|key| !key.starts_with("x-")) {
        notes.add(NoteKind::LeftOut, SUBJECT, format!("`{key}` has no translation"));
    }

    let mut apps = BTreeMap::new();
    let mut calls = Vec::new();
    for (name, service) in &compose.services {
        let app = App { name: app_names[name.as_str()].clone(), uses_bare_names: true, ..App::default() };
        let mut translation =
            Translation { project, compose, hosts, name, service, app, calls: Vec::new(), notes };
        translate(&mut translation)?;
        calls.append(&mut translation.calls);
        apps.insert(name.as_str(), translation.app);
    }

    let callers = apps.values().filter(|app| app.known.is_none()).count();
    for (name, app) in &mut apps {
        let mut own_calls = calls.iter().filter(|call| call.app == app.name);
        let called = ports::Called {
            ports: own_calls.clone().filter_map(|call| call.port).collect(),
            by_http: own_calls.any(|call| call.is_http),
            is_dependency: compose.services.values().any(|other| other.depends_on.contains_key(*name)),
            has_other_callers: callers > 1,
        };
        ports::assign(app, &compose.services[*name], &called, notes);
        if !has_literal_ports(app, compose, name, &calls) {
            app.interpolated_keys.insert("ports");
        }
    }
    Ok(order(compose, apps))
}

fn translate(translation: &mut Translation<'_>) -> Result<(), Error> {
    let base = image::base(translation)?;
    translation.app.known = known::server(&base.dockerfile.base);
    variables::translate(translation);
    command::translate(translation, &base.dockerfile);
    let mounted = mounts::translate(translation, base.context.is_some())?;
    translation.app.fastcgi_port = known::fastcgi_port(&base.dockerfile.base);
    image::finish(translation, base, &mounted)?;

    let Service { other, networks, .. } = translation.service;
    let mut keys: Vec<_> =
        other.keys().filter(|key| !key.starts_with("x-")).map(|key| format!("`{key}`")).collect();
    if networks.keys().any(|name| name != "default") {
        keys.push("`networks` (all apps share one)".to_owned());
    }
    if !keys.is_empty() {
        translation.note(NoteKind::LeftOut, format!("no translation for {}", keys.join(", ")));
    }
    Ok(())
}

/// Whether each port of an app is known without variables: from its service, its image, or a call of another service.
fn has_literal_ports(app: &App, compose: &Compose, service: &str, calls: &[Call]) -> bool {
    let literals = Literals::of([compose.written(service)]);
    let is_called = |port: u16| {
        calls.iter().filter(|call| call.app == app.name).any(|call| match call.port {
            Some(called) => called == port && call.is_literal,
            None => call.is_http && port == ports::HTTP,
        })
    };
    let is_usual =
        |port: u16| app.known.is_some_and(|known| known.port == port) || app.fastcgi_port == Some(port);
    let mut ports = app.http_port.iter().chain(&app.private_ports).copied();
    ports.all(|port| literals.has_port(port) || is_usual(port) || is_called(port))
}

/// Gives each service the name of an app, and tells `hosts` all names by which other services know it.
fn name_apps<'a>(
    compose: &'a Compose,
    names: &mut Names,
    hosts: &mut Hosts,
    notes: &mut Notes,
) -> BTreeMap<&'a str, String> {
    // A valid name goes to the service that has it, and not to one that is renamed.
    let mut services: Vec<_> = compose.services.keys().map(String::as_str).collect();
    services.sort_by_key(|name| name.parse::<skein_model::AppName>().is_err());
    let apps: BTreeMap<_, _> = services.into_iter().map(|name| (name, names.app(name))).collect();
    for app in apps.values() {
        hosts.add(app, app);
    }

    for (name, app) in &apps {
        hosts.add(name, app);
        if name != app {
            let text =
                format!("is the service {name:?}, which is no name for an app; use {app} in code and files");
            notes.add(NoteKind::Guessed, app, text);
        }
    }
    for (name, app) in &apps {
        let mut aliases = compose.aliases(name);
        aliases.retain(|alias| alias != name && alias != app);
        for alias in &aliases {
            hosts.add(alias, app);
        }
        if !aliases.is_empty() {
            let list = Vec::from_iter(aliases).join(", ");
            notes.add(
                NoteKind::LeftOut,
                app,
                format!("its other names ({list}); use {app} in code and files"),
            );
        }
    }
    apps
}

/// Each app follows those on which it depends. Apart from that, known servers come first and web services last.
fn order(compose: &Compose, mut apps: BTreeMap<&str, App>) -> Vec<App> {
    let mut waiting: Vec<&str> = apps.keys().copied().collect();
    waiting.sort_by_key(|name| {
        (apps[name].known.is_none(), apps[name].role != Role::Once, apps[name].role == Role::Web)
    });

    let mut ordered = Vec::new();
    while !waiting.is_empty() {
        let pending: BTreeSet<&str> = waiting.iter().copied().collect();
        let is_ready = |name: &&str| {
            compose.services[*name].depends_on.keys().all(|other| !pending.contains(other.as_str()))
        };
        // Compose refuses cycles, so some app is ready.
        let next = waiting.remove(waiting.iter().position(is_ready).unwrap_or(0));
        ordered.extend(apps.remove(next));
    }
    ordered
}
