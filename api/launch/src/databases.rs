//! Adds a database as an app of the project, and gives the addresses of databases to the apps that use them.

use std::collections::BTreeMap;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use crate::app::{App, Origin, Role, Volume};
use crate::error::Error;
use crate::known::{self, Known};
use crate::names::Names;
use crate::notes::{NoteKind, Notes};
use crate::output::secrets;
use crate::project::Project;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Database {
    Postgres,
    Redis,
}

impl Database {
    pub(crate) const ALL: [Self; 2] = [Self::Postgres, Self::Redis];

    pub(crate) fn known(self) -> Known {
        match self {
            Self::Postgres => known::POSTGRES,
            Self::Redis => known::REDIS,
        }
    }
}

/// Puts the database in front of the apps, and gives its URL to those that run the project's code.
pub(crate) fn add(
    database: Database,
    apps: &mut Vec<App>,
    project: &dyn Project,
    names: &mut Names,
    new_secret: &dyn Fn() -> String,
    notes: &mut Notes,
) -> Result<(), Error> {
    let known = database.known();
    if let Some(app) = apps.iter().find(|app| app.known.is_some_and(|own| own.product == known.product)) {
        return Err(Error::HasDatabase { app: app.name.clone(), database: known.product });
    }
    let (name, image, password) = match database {
        Database::Postgres => ("db", "postgres:17", "POSTGRES_PASSWORD"),
        Database::Redis => ("redis", "redis:7", "REDIS_PASSWORD"),
    };
    let name = names.app(name);
    let mut app = App {
        secrets: BTreeMap::from([(
            password.to_owned(),
            secrets::generated(project, &name, password, new_secret)?,
        )]),
        known: Some(known),
        origin: Origin::Image(image.to_owned()),
        user: known.layout.map(|layout| layout.user.to_owned()),
        restart: Some("always"),
        private_ports: vec![known.port],
        volumes: Vec::from_iter(
            known.layout.map(|layout| Volume { name: "data".into(), path: layout.data.into() }),
        ),
        name,
        ..App::default()
    };
    match database {
        Database::Postgres => {
            app.env.insert("POSTGRES_DB".to_owned(), "app".to_owned());
            app.env.insert("POSTGRES_INITDB_ARGS".to_owned(), "--encoding=UTF8".to_owned());
        }
        Database::Redis => {
            // The image has no variable for a password.
            let script = r#"exec redis-server --appendonly yes --requirepass "$REDIS_PASSWORD""#;
            app.command = ["sh", "-c", script].map(str::to_owned).into();
        }
    }

    let has_own = apps.iter().any(|app| app.is_own);
    for client in apps.iter_mut().filter(|client| client.is_own || (!has_own && client.role == Role::Web)) {
        if let Some((variable, url)) = url(&app) {
            connect(client, &app.name, variable, url, notes);
        }
    }
    apps.insert(0, app);
    Ok(())
}

pub(crate) fn connect(client: &mut App, database: &str, variable: &str, url: String, notes: &mut Notes) {
    client.set_secret(variable, url);
    notes.add(
        NoteKind::Guessed,
        &client.name,
        format!("gets the address of {database} as the secret {variable}"),
    );
}

/// The usual variable for a database, and its URL, by the variables that the official image reads.
pub(crate) fn url(database: &App) -> Option<(&'static str, String)> {
    let get = |names: &[&str]| {
        names.iter().find_map(|name| database.variable(name).filter(|value| !value.is_empty()))
    };
    let encode = |text: &str| {
        utf8_percent_encode(text, NON_ALPHANUMERIC).to_string().replace("%5F", "_").replace("%2D", "-")
    };
    let format = |scheme: &str, user: &str, password: Option<&str>, path: &str| {
        let login = match password {
            Some(password) => format!("{}:{}@", encode(user), encode(password)),
            None if user.is_empty() => String::new(),
            None => format!("{}@", encode(user)),
        };
        let port = database.private_ports.first()?;
        Some(format!("{scheme}://{login}{}.flycast:{port}/{}", database.name, encode(path)))
    };

    match database.known?.product {
        "postgres" => {
            let user = get(&["POSTGRES_USER"]).unwrap_or("postgres");
            let name = get(&["POSTGRES_DB"]).unwrap_or(user);
            Some(("DATABASE_URL", format("postgresql", user, get(&["POSTGRES_PASSWORD"]), name)?))
        }
        "mysql" => {
            let (user, password) = match get(&["MYSQL_USER", "MARIADB_USER"]) {
                Some(user) => (user, get(&["MYSQL_PASSWORD", "MARIADB_PASSWORD"])),
                None => ("root", get(&["MYSQL_ROOT_PASSWORD", "MARIADB_ROOT_PASSWORD"])),
            };
            let name = get(&["MYSQL_DATABASE", "MARIADB_DATABASE"]).unwrap_or_default();
            Some(("DATABASE_URL", format("mysql", user, password, name)?))
        }
        "redis" => {
            let password = get(&["REDIS_PASSWORD"]);
            Some((
                "REDIS_URL",
                format("redis", if password.is_some() { "default" } else { "" }, password, "0")?,
            ))
        }
        _ => None,
    }
}
