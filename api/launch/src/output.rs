//! Turns apps into the files that are written.

mod config;
pub(crate) mod quoting;
mod scenario;
pub(crate) mod secrets;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

pub(crate) use self::config::MARK;
pub(crate) use self::scenario::path as scenario_path;
use crate::app::{App, Dockerfile, Origin, Role};
use crate::error::Error;
use crate::notes::{NoteKind, Notes};
use crate::project::{Project, relative, shown};

const REGIONS: [&str; 3] = ["iad", "lhr", "nrt"];

/// A file to write. It has no `Debug` output, because it can contain secrets.
#[derive(Clone, PartialEq, Eq)]
pub struct File {
    /// Relative to the project's root, and inside it.
    pub path: PathBuf,
    pub text: String,
    /// Whether only its owner may read it.
    pub is_secret: bool,
}

impl File {
    fn new(path: PathBuf, text: String) -> Self {
        let is_secret = path.starts_with(secrets::DIRECTORY);
        Self { path, text, is_secret }
    }
}

pub(crate) fn files(project: &dyn Project, apps: &[App], notes: &mut Notes) -> Result<Vec<File>, Error> {
    let primary = apps.iter().find_map(|app| app.region.as_deref()).unwrap_or(REGIONS[0]);
    let mut regions = REGIONS.to_vec();
    if !regions.contains(&primary) {
        regions[0] = primary;
    }
    let has_secrets = apps.iter().any(|app| !app.secrets.is_empty() || !app.is_committed());
    let configs = config_paths(project, apps, notes)?;

    // The ignore file comes first, so that no secret is ever on the disk without it.
    let mut files = Vec::new();
    if has_secrets {
        files.push(File::new(Path::new(secrets::DIRECTORY).join(".gitignore"), "*\n".to_owned()));
    }
    for (app, config) in apps.iter().zip(&configs) {
        notes.add(NoteKind::Found, &app.name, summary(app, &regions, primary));
        let ignore = ignore_file(app, has_secrets);
        if app.has_config {
            if ignore.is_some() {
                let text =
                    format!("add {} to .dockerignore, so that no image gets the secrets", secrets::DIRECTORY);
                notes.add(NoteKind::Edit, &app.name, text);
            }
            continue;
        }
        if !app.is_committed() {
            notes.add(NoteKind::Uncommitted, &app.name, why_uncommitted(app, config));
        }

        let directory = config::directory(app);
        files.push(File::new(config.clone(), config::text(app, primary, ignore.is_some())));
        files.extend(ignore.map(|text| File::new(directory.join(config::ignore_name(app)), text)));
        if let Origin::Build(build) = &app.origin
            && let Dockerfile::Generated { text } = &build.dockerfile
        {
            files.push(File::new(directory.join(config::dockerfile_name(app)), text.clone()));
        }
    }
    files.push(File::new(scenario_path(apps), scenario::text(apps, &configs, &regions, primary, notes)));

    for app in apps.iter().filter(|app| !app.secrets.is_empty()) {
        files.push(File::new(secrets::path(&app.name), secrets::text(app, notes)));
    }
    Ok(files)
}

fn why_uncommitted(app: &App, config: &Path) -> String {
    let keys = Vec::from_iter(app.interpolated_keys.iter().map(|key| format!("`{key}`"))).join(", ");
    let mut deploy = vec!["skein".to_owned(), "deploy".to_owned()];
    if !app.directory.as_os_str().is_empty() {
        deploy.push(shown(&app.directory));
    }
    deploy.extend(["-c".to_owned(), shown(&relative(&app.directory, config))]);
    format!("variables decide its {keys}; to deploy it again, run `{}`", quoting::command_line(&deploy))
}

/// The main app of each directory gets `fly.toml`, so that commands find it. All others get `fly.NAME.toml`.
fn config_paths(project: &dyn Project, apps: &[App], notes: &mut Notes) -> Result<Vec<PathBuf>, Error> {
    let mut paths: Vec<_> =
        apps.iter().map(|app| config::directory(app).join(format!("fly.{}.toml", app.name))).collect();
    let mut candidates: Vec<_> =
        apps.iter().enumerate().filter(|(_, app)| app.is_own || app.role == Role::Web).collect();
    candidates.sort_by_key(|(_, app)| app.prominence());

    let mut taken = BTreeSet::new();
    for (index, app) in candidates.into_iter().rev() {
        let usual = app.directory.join("fly.toml");
        // Without `fly.toml`, commands ask for an app. They must not take a lesser one for the main app.
        if !taken.insert(usual.clone()) || !app.is_committed() {
            continue;
        }
        if app.has_config || !is_users(project, &usual)? {
            paths[index] = usual;
        } else {
            let text =
                format!("stays as it is; the scenario runs {} from {}", app.name, shown(&paths[index]));
            notes.add(NoteKind::LeftOut, &shown(&usual), text);
        }
    }
    for (app, path) in apps.iter().zip(&paths) {
        if !app.has_config && is_users(project, path)? {
            let problem = format!("the app {} needs this name, and the file is yours; rename it", app.name);
            return Err(Error::File { path: path.clone(), problem });
        }
    }
    Ok(paths)
}

fn is_users(project: &dyn Project, config: &Path) -> Result<bool, Error> {
    Ok(project.read(config)?.is_some_and(|text| !text.starts_with(MARK)))
}

/// The app's own ignore file, if that of the project does not suffice.
fn ignore_file(app: &App, has_secrets: bool) -> Option<String> {
    if let Origin::Image(_) = app.origin {
        return None;
    }
    let mut paths: BTreeSet<String> = app.ignore.paths.iter().map(|path| shown(path)).collect();
    if has_secrets && app.directory.as_os_str().is_empty() {
        paths.insert(secrets::DIRECTORY.to_owned());
    }
    let inherited = &app.ignore.inherited;
    paths.retain(|path| inherited.lines().all(|line| line.trim().trim_matches('/') != path));
    if paths.is_empty() && (app.ignore.is_found || inherited.is_empty()) {
        return None;
    }
    let lines = inherited.lines().chain(paths.iter().map(String::as_str));
    Some(lines.flat_map(|line| [line, "\n"]).collect())
}

fn summary(app: &App, regions: &[&str], primary: &str) -> String {
    let origin = match &app.origin {
        Origin::Directory => "this directory".to_owned(),
        Origin::Image(image) => format!("the image {image}"),
        Origin::Build(_) => format!("a build in {}/", shown(&app.directory)),
    };
    let ports: Vec<_> = app.private_ports.iter().map(u16::to_string).collect();
    match (app.role, app.http_port) {
        (Role::Web, Some(port)) => format!("{origin}; port {port} is public in {}", regions.join(", ")),
        (Role::Once, _) => format!("{origin}; runs once at each deploy, as a release command"),
        _ if ports.is_empty() => format!("{origin}; one Machine in {primary}, without a port"),
        _ => format!("{origin}; one Machine in {primary}, private at {}:{}", app.name, ports.join(", ")),
    }
}
