//! The recipe for Django.

use super::recipe::{Facts, Recipe, code_lines, words};
use crate::error::Error;

pub(super) fn recipe(facts: &Facts<'_>) -> Result<Option<Recipe>, Error> {
    let project = facts.project;
    let Some(manage) = project.read("manage.py")? else { return Ok(None) };
    let python = match [".venv/bin/python", "venv/bin/python"].into_iter().find(|path| project.has(path)) {
        Some(of_environment) if !facts.has_dockerfile => of_environment,
        Some(_) | None => "python3",
    };

    let file = settings_module(&manage).map(|module| format!("{}.py", module.replace('.', "/")));
    let settings = file.as_ref().map(|file| project.read(file)).transpose()?.flatten();
    let place = match &file {
        Some(file) if settings.is_some() => file,
        Some(_) | None => "the settings",
    };
    let settings = settings.unwrap_or_default();
    let has = |part: &str| code_lines(&settings).any(|line| line.contains(part));

    let mut edits = Vec::new();
    if facts.has_postgres && !["DATABASE_URL", "dj_database_url", "env.db("].into_iter().any(has) {
        edits.push(format!(
            "install dj-database-url and psycopg, and add to {place}: \
             `import dj_database_url; DATABASES = {{\"default\": dj_database_url.config()}}`"
        ));
    }
    // While it debugs, Django takes an empty list for all names below localhost.
    let allows_host = (has("DEBUG = True") && has("ALLOWED_HOSTS = []"))
        || [".localhost", "[\"*\"]", "['*']"].into_iter().any(has);
    if !allows_host {
        edits.push(format!("add \"{}.localhost\" to ALLOWED_HOSTS in {place}", facts.app));
    }

    Ok(Some(Recipe {
        found: "a Django project, by manage.py",
        port: 8000,
        command: words(&format!("{python} manage.py runserver --noreload 0.0.0.0:8000")),
        release_command: words(&format!("{python} manage.py migrate --noinput")),
        env: &[("PYTHONUNBUFFERED", "1")],
        edits,
        ..Recipe::default()
    }))
}

/// The default of `DJANGO_SETTINGS_MODULE` in `manage.py`.
fn settings_module(manage: &str) -> Option<&str> {
    let (_, rest) = manage.split_once("DJANGO_SETTINGS_MODULE")?;
    let module = rest.split(['"', '\'']).nth(2)?;
    let is_name = |part: &str| !part.is_empty() && part.chars().all(|c| c.is_alphanumeric() || c == '_');
    module.split('.').all(is_name).then_some(module)
}
