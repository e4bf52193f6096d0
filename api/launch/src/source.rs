//! The app of a directory that no Compose file starts. It runs as a deploy runs it.

mod django;
mod node;
mod rails;
mod recipe;

use std::collections::BTreeSet;
use std::path::Path;

use fly_toml::{AppConfig, Format};

use self::recipe::Recipe;
use crate::app::{App, Ignore, Role};
use crate::clients;
use crate::databases::{self, Database};
use crate::dockerfile::Dockerfile;
use crate::error::Error;
use crate::hosts::Hosts;
use crate::names::{Names, words};
use crate::notes::{NoteKind, Notes};
use crate::options::Options;
use crate::output::quoting::command_line;
use crate::output::{MARK, secrets};
use crate::procfile::Procfile;
use crate::project::{Project, shown};

const DEFAULT_PORT: u16 = 8080;
const APP_NAMES: [&str; 5] = ["app", "web", "api", "backend", "frontend"];
const APP_FILES: [&str; 5] = ["Dockerfile", "Procfile", "bin/rails", "manage.py", "package.json"];

pub(crate) struct Context<'a> {
    pub(crate) project: &'a dyn Project,
    pub(crate) hosts: &'a Hosts,
    /// The apps of the Compose file.
    pub(crate) services: &'a [App],
    pub(crate) options: &'a Options,
    pub(crate) new_secret: &'a dyn Fn() -> String,
}

/// Whether a service runs the project's code: it is built from it, or has an image and a name that suggests so.
pub(crate) fn is_started_by(project: &dyn Project, services: &[App]) -> bool {
    let of_directory = words(&project.root().file_name().unwrap_or_default().to_string_lossy());
    let is_app_name = |word: &String| APP_NAMES.contains(&word.as_str()) || of_directory.contains(word);
    services.iter().any(|app| app.is_own || (app.known.is_none() && words(&app.name).iter().any(is_app_name)))
}

/// Notes that the directory looks like an app, if no service is built from it.
pub(crate) fn note_unused(project: &dyn Project, services: &[App], notes: &mut Notes) {
    let is_built = services.iter().any(|app| app.is_own && app.directory.as_os_str().is_empty());
    if let Some(file) = APP_FILES.into_iter().find(|file| !is_built && project.has(file)) {
        notes.add(
            NoteKind::LeftOut,
            file,
            "no service is built from this directory, so it gets no app of its own",
        );
    }
}

/// `None` if the directory has no app.
pub(crate) fn app(context: &Context<'_>, names: &mut Names, notes: &mut Notes) -> Result<Option<App>, Error> {
    let project = context.project;
    let existing = existing_config(project)?;
    let directory_name = project.root().file_name().unwrap_or_default().to_string_lossy();
    let wanted = existing.as_ref().and_then(|(config, _)| config.app.as_deref());
    let mut app = App {
        name: names.app(wanted.unwrap_or(&directory_name)),
        role: Role::Web,
        is_own: true,
        region: existing.as_ref().and_then(|(config, _)| config.primary_region.clone()),
        ignore: Ignore {
            inherited: project.read(".dockerignore")?.unwrap_or_default(),
            is_found: true,
            paths: Vec::new(),
        },
        ..App::default()
    };

    if let Some((config, Owner::User)) = &existing {
        keep(config, &mut app, context.hosts, notes)?;
    } else if !describe(context, &mut app, notes)? {
        return Ok(None);
    }

    let mut connected = BTreeSet::new();
    for service in context.services {
        if let Some((variable, url)) = databases::url(service)
            && connected.insert(variable)
        {
            databases::connect(&mut app, &service.name, variable, url, notes);
        }
    }
    if !context.services.is_empty() {
        let text = "no service of the Compose file starts it, so it reaches them as NAME.flycast, and not at localhost";
        notes.add(NoteKind::Guessed, &app.name, text);
    }
    if !context.services.is_empty() || !context.options.databases.is_empty() {
        clients::check(project, Path::new(""), &app.name, notes)?;
    }
    for file in project.env_files(Path::new("")) {
        let text =
            "is not passed to the app. If the app reads it itself, see that it names no production server";
        notes.add(NoteKind::LeftOut, &shown(&file), text);
    }
    Ok(Some(app))
}

enum Owner {
    User,
    Launch,
}

fn existing_config(project: &dyn Project) -> Result<Option<(AppConfig, Owner)>, Error> {
    let Some(text) = project.read("fly.toml")? else { return Ok(None) };
    let loaded = fly_toml::load(&text, Format::Toml);
    let Some(config) = loaded.config else {
        return Err(Error::Syntax(
            fly_toml::render("fly.toml", &text, &loaded.diagnostics).trim_end().to_owned(),
        ));
    };
    Ok(Some((config, if text.starts_with(MARK) { Owner::Launch } else { Owner::User })))
}

/// Takes the app as the user's `fly.toml` describes it.
fn keep(config: &AppConfig, app: &mut App, hosts: &Hosts, notes: &mut Notes) -> Result<(), Error> {
    if config.app.as_ref() != Some(&app.name) {
        let problem =
            format!("the app needs a valid name that no service has, such as app = \"{}\"", app.name);
        return Err(Error::File { path: "fly.toml".into(), problem });
    }
    app.has_config = true;
    let on_port_80 =
        config.services.iter().find(|service| service.ports.iter().any(|port| port.port == Some(80)));
    let settings =
        config.http_service.as_ref().map(|http| &http.settings).or(on_port_80.map(|tcp| &tcp.settings));
    app.http_port = settings.map(|settings| settings.internal_port);
    app.role = if app.http_port.is_some() { Role::Web } else { Role::Private };
    notes.add(NoteKind::Found, "fly.toml", format!("describes {}, and stays as it is", app.name));

    // A secret replaces the variable of `[env]`.
    for (name, value) in &config.env {
        let rewritten = hosts.rewrite(&app.name, name, name, value, notes);
        if rewritten != *value {
            app.set_secret(name, rewritten);
        }
    }
    Ok(())
}

/// Fills the app in from its Dockerfile, its Procfile and its framework. Returns `false` if it has none of them.
fn describe(context: &Context<'_>, app: &mut App, notes: &mut Notes) -> Result<bool, Error> {
    let project = context.project;
    let dockerfile = project.read("Dockerfile")?;
    let dockerfile =
        dockerfile.map(|text| Dockerfile::parse(Path::new("Dockerfile"), &text, None)).transpose()?;
    let procfile = project.read("Procfile")?.unwrap_or_default();
    let procfile = Procfile::parse(&procfile);
    let has_postgres = context.options.databases.contains(&Database::Postgres)
        || context
            .services
            .iter()
            .any(|service| service.known.is_some_and(|known| known.product == "postgres"));
    let facts = recipe::Facts { project, app: &app.name, has_postgres, has_dockerfile: dockerfile.is_some() };
    let mut recipe = None;
    for detect in [rails::recipe, django::recipe, node::recipe] {
        if recipe.is_none() {
            recipe = detect(&facts)?;
        }
    }

    // A deploy takes the command from these files in this order.
    let serving = procfile.serving().map(|process| process.name);
    let has_docker_command =
        dockerfile.as_ref().is_some_and(|file| file.has_entrypoint || !file.cmd.is_empty());
    let source = match (&recipe, serving) {
        _ if has_docker_command => "the Dockerfile's command".to_owned(),
        (_, Some(name)) => format!("the line `{name}:` of the Procfile"),
        (Some(recipe), None) if recipe.command.is_empty() => "the script `start` of package.json".to_owned(),
        (Some(recipe), None) => {
            app.command.clone_from(&recipe.command);
            format!("`{}`", command_line(&recipe.command))
        }
        (None, None) if dockerfile.is_some() => "the command of the Dockerfile's base image".to_owned(),
        (None, None) if project.has("Procfile") => {
            let problem = "it has no line `web: COMMAND`; add one".to_owned();
            return Err(Error::File { path: "Procfile".into(), problem });
        }
        (None, None) => return Ok(false),
    };
    notes.add(NoteKind::Guessed, &app.name, format!("runs {source}"));
    let names = procfile.lasting().map(|process| process.name);
    for name in names.filter(|name| has_docker_command || Some(*name) != serving) {
        notes.add(
            NoteKind::LeftOut,
            &app.name,
            format!("the line `{name}:` of the Procfile; add it to [processes]"),
        );
    }

    let exposed = dockerfile.iter().flat_map(|file| &file.exposed).copied().next();
    let port = exposed.or(recipe.as_ref().map(|recipe| recipe.port)).unwrap_or(DEFAULT_PORT);
    if has_docker_command || serving.is_none_or(|name| name == "web") {
        // The command of a recipe names the recipe's port.
        let port =
            if app.command.is_empty() { port } else { recipe.as_ref().map_or(port, |recipe| recipe.port) };
        app.http_port = Some(port);
        // A Dockerfile's own PORT can be that of a server behind the exposed one.
        if !has_docker_command || exposed.is_none() {
            app.env.insert("PORT".to_owned(), port.to_string());
            notes.add(
                NoteKind::Guessed,
                &app.name,
                format!("listens on 0.0.0.0 and port {port}, which is also in PORT"),
            );
        }
    } else {
        app.role = Role::Private;
    }

    if let Some(recipe) = recipe {
        apply(recipe, context, app, notes)?;
    }
    if let Some(release) = procfile.find("release") {
        app.release_command = ["sh", "-c", release.command].map(str::to_owned).into();
    }
    if !app.release_command.is_empty() {
        notes.add(
            NoteKind::Guessed,
            &app.name,
            format!("runs `{}` before each release", command_line(&app.release_command)),
        );
    }
    Ok(true)
}

fn apply(recipe: Recipe, context: &Context<'_>, app: &mut App, notes: &mut Notes) -> Result<(), Error> {
    notes.add(NoteKind::Found, &app.name, recipe.found);
    app.release_command = recipe.release_command;
    app.load_path = recipe.load_path;
    app.env.extend(recipe.env.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())));
    if let Some(name) = recipe.secret {
        app.set_secret(name, secrets::generated(context.project, &app.name, name, context.new_secret)?);
    }
    for edit in recipe.edits {
        notes.add(NoteKind::Edit, &app.name, edit);
    }
    Ok(())
}
