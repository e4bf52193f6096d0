//! Apps that no Compose file starts, and `--db`.

use serde_json::json;

use super::{Files, compose, refusal};
use crate::{Database, NoteKind, Options};

const START: (&str, &str) = ("package.json", r#"{"scripts": {"start": "node app.js"}}"#);

fn with(databases: &[Database]) -> Options {
    Options { databases: databases.to_vec(), ..Options::default() }
}

#[test]
fn databases_get_a_volume_and_a_password_and_the_app_their_urls() {
    let launch = Files::new(&[START]).translate(None, &with(&[Database::Redis, Database::Postgres])).unwrap();

    let db = launch.toml("fly.db.toml");
    assert_eq!(db["skein"], json!({"runtime": "image", "user": "postgres", "addresses": "private"}));
    assert_eq!(db["env"]["POSTGRES_INITDB_ARGS"], "--encoding=UTF8");
    assert_eq!(launch.config("fly.db.toml").mounts("app")[0].destination, "/var/lib/postgresql");
    assert_eq!(launch.config("fly.redis.toml").mounts("app")[0].destination, "/data");
    assert_eq!(
        launch.text(".skein/shop.env"),
        "DATABASE_URL='postgresql://postgres:random@db.flycast:5432/app'\n\
         REDIS_URL='redis://default:random@redis.flycast:6379/0'\n"
    );
    assert!(!launch.committed().contains("random"));
    assert_eq!(launch.text(".skein/.gitignore"), "*\n");
    assert_eq!(launch.text("fly.shop.dockerignore"), ".skein\n");
}

#[test]
fn second_launch_keeps_the_password() {
    let files = Files::new(&[START, (".skein/db.env", "POSTGRES_PASSWORD='first'\n")]);
    let launch = files.translate(None, &with(&[Database::Postgres])).unwrap();
    assert!(launch.text(".skein/shop.env").contains("postgres:first@"));
}

#[test]
fn second_database_of_a_kind_is_refused() {
    let services = json!({"pg": {"image": "postgres"}});
    let result =
        Files::new(&[START]).translate(Some(&compose(&services, &services)), &with(&[Database::Postgres]));
    assert!(refusal(result).contains("as the app pg"));
}

#[test]
fn app_that_compose_does_not_start_gets_the_url_of_its_database() {
    let environment = json!({"POSTGRES_USER": "me", "POSTGRES_PASSWORD": "p@ss/w"});
    let launch =
        Files::new(&[START]).services(json!({"pg": {"image": "postgres:16", "environment": environment}}));

    assert_eq!(
        launch.text(".skein/shop.env"),
        "DATABASE_URL='postgresql://me:p%40ss%2Fw@pg.flycast:5432/me'\n"
    );
    assert_eq!(launch.toml("skein.toml")["load"][0]["app"], "shop");
}

#[test]
fn users_fly_toml_stays_and_its_production_database_is_withheld() {
    let config = "app = 'store'\nprimary_region = 'fra'\nenv.DB_HOST = 'db.example.com'\nhttp_service.internal_port = 1";
    let launch = Files::new(&[("fly.toml", config)]).translate(None, &Options::default()).unwrap();

    assert_eq!(launch.paths(), [".skein/.gitignore", "skein.toml", ".skein/store.env"]);
    assert_eq!(launch.text(".skein/store.env"), "DB_HOST='withheld.invalid'\n");
    assert_eq!(launch.toml("skein.toml")["cluster"]["regions"], json!(["fra", "lhr", "nrt"]));
}

#[test]
fn dockerfile_and_procfile_keep_their_commands() {
    let dockerfile = "FROM node AS build\nEXPOSE 1\nFROM node\nEXPOSE 4000/tcp\nCMD node app.js";
    let launch =
        Files::new(&[START, ("Dockerfile", dockerfile)]).translate(None, &Options::default()).unwrap();
    assert!(launch.init("fly.toml").cmd.is_empty());
    assert_eq!(launch.toml("fly.toml")["http_service"]["internal_port"], 4000);

    let procfile = "web: serve -p $PORT\r\nrelease: a && b\r\nworker: work\r\n";
    let launch = Files::new(&[("Procfile", procfile), (".env", "KEY=hunter2")])
        .translate(None, &Options::default())
        .unwrap();
    assert!(launch.init("fly.toml").cmd.is_empty());
    assert_eq!(launch.toml("fly.toml")["deploy"]["release_command"], "sh -c 'a && b'");
    launch.expect_note(NoteKind::LeftOut, "`worker:`");
    launch.expect_note(NoteKind::LeftOut, ".env: is not passed");
    assert_eq!(launch.paths(), ["fly.toml", "skein.toml"]);
}

#[test]
fn rails_migrates_and_is_told_of_a_missing_driver() {
    let files =
        Files::new(&[("bin/rails", ""), ("config/database.yml", ""), ("Gemfile", "# gem 'pg'"), START]);
    let launch = files.translate(None, &with(&[Database::Postgres])).unwrap();

    assert_eq!(launch.init("fly.toml").cmd[..2], ["bin/rails", "server"]);
    assert_eq!(launch.toml("fly.toml")["deploy"]["release_command"], "bin/rails db:prepare");
    launch.expect_note(NoteKind::Edit, "bundle add pg");
}

#[test]
fn django_is_told_only_the_edits_that_its_settings_lack() {
    let manage = ("manage.py", "os.environ.setdefault('DJANGO_SETTINGS_MODULE', 'site.settings')");
    let launch = |settings| {
        Files::new(&[manage, ("site/settings.py", settings)])
            .translate(None, &with(&[Database::Postgres]))
            .unwrap()
    };

    let strict = launch("ALLOWED_HOSTS = ['example.com']");
    strict.expect_note(NoteKind::Edit, "\"shop.localhost\" to ALLOWED_HOSTS in site/settings.py");
    strict.expect_note(NoteKind::Edit, "dj_database_url.config()");
    assert!(!launch("DEBUG = True\nALLOWED_HOSTS = []\nimport dj_database_url").has_note(NoteKind::Edit, ""));
}

#[test]
fn directory_without_an_app_is_refused() {
    let result = Files::new(&[("README.md", "")]).translate(None, &with(&[Database::Redis]));
    assert!(refusal(result).starts_with("found no app"));
}

#[test]
fn directory_is_an_app_beside_other_peoples_servers_but_not_beside_its_own_image() {
    let launch =
        |name: &str| Files::new(&[START]).services(json!({name: {"image": "a", "ports": [{"target": 80}]}}));

    assert_eq!(launch("keycloak").paths(), ["fly.keycloak.toml", "fly.toml", "skein.toml"]);
    assert_eq!(launch("keycloak").toml("skein.toml")["load"][0]["app"], "shop");
    assert_eq!(launch("shop").paths(), ["fly.toml", "skein.toml"]);
    launch("shop").expect_note(NoteKind::LeftOut, "package.json: no service is built");
}
