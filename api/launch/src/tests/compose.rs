//! Services, their ports, commands and variables.

use std::path::Component;

use proptest::prelude::*;
use serde_json::{Value, json};

use super::{Files, compose, refusal};
use crate::{NoteKind, Options};

fn project() -> Files {
    Files::new(&[("Dockerfile", "FROM node\nCMD [\"node\", \"migrate.js\"]")])
}

fn web() -> Value {
    json!({"build": {"context": "/src/shop"}, "ports": [{"target": 9229}, {"target": 3001}]})
}

#[test]
fn web_service_is_public_everywhere_and_the_others_are_private_and_in_order() {
    let launch = project().services(json!({
        "app": web(),
        "a-worker": {"build": {"context": "/src/shop"}, "depends_on": {"app": {"condition": "service_started"}}},
        "db": {"image": "docker.io/library/postgres:16-alpine"},
        "mail": {"image": "axllent/mailpit", "ports": [{"target": 8025}]},
    }));

    assert_eq!(
        launch.toml("skein.toml")["app"],
        json!([
            {"config": "fly.db.toml", "regions": ["iad"]},
            {"config": "fly.mail.toml", "regions": ["iad"]},
            {"config": "fly.toml"},
            {"config": "fly.a-worker.toml", "regions": ["iad"]},
        ])
    );
    for (file, addresses, port) in
        [("fly.db.toml", "private", 5432), ("fly.mail.toml", "private", 1025), ("fly.toml", "both", 3001)]
    {
        assert_eq!(launch.toml(file)["skein"]["addresses"], addresses);
        let services = launch.config(file).services;
        assert_eq!(Vec::from_iter(services.iter().map(|service| service.ports[0].port)), [Some(port)]);
    }
    assert_eq!(launch.toml("fly.toml")["http_service"]["internal_port"], 3001);
    launch.expect_note(NoteKind::LeftOut, "app: port 9229");
}

#[test]
fn service_gets_the_port_that_another_one_calls_or_that_its_command_sets() {
    let launch = project().services(json!({
        "api": {"image": "api"},
        "cache": {"image": "redis", "command": ["redis-server", "--port", "6380"]},
        "proxy": {"image": "proxy", "environment": {"UPSTREAM": "http://api:7000"}},
    }));
    assert_eq!(launch.toml("fly.api.toml")["services"][0]["internal_port"], 7000);
    assert_eq!(launch.toml("fly.cache.toml")["services"][0]["internal_port"], 6380);
}

#[test]
fn web_service_that_only_a_known_server_calls_gets_a_private_address() {
    let launch = project().services(json!({
        "app": web(),
        "mail": {"image": "axllent/mailpit", "environment": {"MP_WEBHOOK_URL": "http://app:3001/mail"}},
    }));
    assert_eq!(launch.toml("fly.toml")["skein"]["addresses"], "both");
    assert_eq!(launch.toml("fly.toml")["services"][0]["ports"][0]["port"], 3001);
}

#[test]
fn renamed_services_and_keys_without_a_translation_are_named() {
    let launch = project().services(json!({
        "db-main": {"image": "redis", "container_name": "cache", "healthcheck": {}, "cap_add": ["ALL"]},
        "db_main": {"image": "postgres"},
        "job": {"image": "job", "restart": "no", "environment": {"A": "postgres://db_main/x", "REDIS_HOST": "cache"}},
    }));

    assert_eq!(
        launch.toml("fly.job.toml")["env"],
        json!({"A": "postgres://db-main-2/x", "REDIS_HOST": "db-main"})
    );
    launch.expect_note(NoteKind::Guessed, "db-main-2: is the service \"db_main\"");
    launch.expect_note(NoteKind::LeftOut, "db-main: no translation for `cap_add`, `healthcheck`");
    launch.expect_note(NoteKind::LeftOut, "job: `restart: no`");
}

#[test]
fn entrypoint_discards_the_command_of_the_image() {
    let launch = project().services(json!({
        "a": {"image": "a", "entrypoint": ["run"], "command": ["it"]},
        "b": {"image": "b", "command": ["sh", "-c", "echo $$HOME"]},
    }));
    assert_eq!(launch.init("fly.a.toml").exec, ["run", "it"]);
    assert_eq!(launch.init("fly.b.toml").cmd, ["sh", "-c", "echo $HOME"]);
}

#[test]
fn service_that_runs_once_becomes_a_release_command() {
    let launch = project().services(json!({
        "app": {"image": "app", "depends_on": {"schema": {"condition": "service_completed_successfully"}}},
        "schema": {"build": {"context": "/src/shop"}},
        "tables": {"image": "app", "command": ["./manage.py", "migrate", "--noinput"]},
        "server": {"image": "app", "command": ["sh", "-c", "./manage.py migrate && serve"]},
    }));

    assert_eq!(launch.config("fly.toml").deploy.release_command.unwrap(), "node migrate.js");
    assert_eq!(launch.init("fly.toml").exec, ["true"]);
    assert_eq!(
        launch.config("fly.tables.toml").deploy.release_command.unwrap(),
        "./manage.py migrate --noinput"
    );
    assert_eq!(launch.config("fly.server.toml").deploy.release_command, None);
}

#[test]
fn values_of_variables_are_only_in_the_files_of_secrets() {
    let written = json!({
        "app": {
            "build": {"context": "/src/shop", "args": ["TOKEN=${KEY}", "MODE=${MODE:-dev}"]},
            "environment": ["URL=redis://:${KEY}@cache", "PASSED", "LEVEL=${LEVEL:-${OTHER:-info}}", "PLAIN=a$$b"],
            "user": "${KEY}",
        },
        "cache": {"image": "redis", "command": "redis-server --requirepass $KEY"},
    });
    let resolved = json!({
        "app": {
            "build": {"context": "/src/shop", "args": {"TOKEN": "hunter2", "MODE": "dev"}},
            "environment": {
                "URL": "redis://:hunter2@cache", "PASSED": "hunter2", "OF_FILE": "hunter2", "LEVEL": "info", "PLAIN": "a$$b",
            },
            "user": "hunter2",
        },
        "cache": {"image": "redis", "command": ["redis-server", "--requirepass", "hunter2"]},
    });

    let launch = project().translate(Some(&compose(&resolved, &written)), &Options::default()).unwrap();

    assert!(!launch.committed().contains("hunter2") && !format!("{:?}", launch.notes).contains("hunter2"));
    let app = launch.toml(".skein/fly.app.toml");
    assert_eq!(app["env"], json!({"LEVEL": "info", "PLAIN": "a$b"}));
    assert_eq!(app["build"]["args"], json!({"MODE": "dev", "TOKEN": "hunter2"}));
    assert_eq!(
        launch.text(".skein/app.env"),
        "OF_FILE='hunter2'\nPASSED='hunter2'\nURL='redis://:hunter2@cache'\n"
    );
    assert_eq!(
        launch.init("fly.cache.toml").cmd[2],
        "exec docker-entrypoint.sh redis-server --requirepass \"$COMMAND_WORD_2\""
    );
    launch.expect_note(NoteKind::Uncommitted, "app: variables decide its `build.args`");
}

#[test]
fn outside_database_is_withheld_and_named_until_it_is_allowed() {
    let services = json!({"job": {"image": "job", "environment": {"DB_HOST": "db.example.com"}}});
    let withheld = project().services(services.clone());
    assert_eq!(withheld.toml("fly.job.toml")["env"]["DB_HOST"], "withheld.invalid");
    withheld.expect_note(NoteKind::Withheld, "job: db.example.com in DB_HOST");

    let options = Options { allowed_hosts: vec!["db.example.com".to_owned()], ..Options::default() };
    let allowed = project().translate(Some(&compose(&services, &services)), &options).unwrap();
    assert_eq!(allowed.toml("fly.job.toml")["env"]["DB_HOST"], "db.example.com");
}

#[test]
fn users_fly_toml_is_not_among_the_files() {
    let launch = Files::new(&[("Dockerfile", "FROM node"), ("fly.toml", "app = 'live'")])
        .services(json!({"app": web()}));
    assert_eq!(launch.paths(), ["fly.app.toml", "skein.toml"]);
}

#[test]
fn clients_that_look_up_only_ipv4_get_an_edit() {
    let files = [("Dockerfile", "FROM elixir"), ("mix.exs", ""), ("package.json", r#"{"ioredis": "5"}"#)];
    let launch = Files::new(&files).services(json!({"app": web(), "db": {"image": "postgres"}}));
    launch.expect_note(NoteKind::Edit, "[:inet6]");
    launch.expect_note(NoteKind::Edit, "family: 0");
}

#[test]
fn build_outside_the_project_and_an_image_with_instructions_are_refused() {
    for (service, expected) in [
        (json!({"build": {"context": "/src/other"}}), "no directory of the project"),
        (json!({"build": {"context": "https://example.com/shop.git"}}), "no directory of the project"),
        (json!({"build": {"context": "/src/shop", "dockerfile": "../Dockerfile"}}), "no file of the project"),
        (json!({"image": "node\nRUN x", "working_dir": "/app"}), "no name of an image"),
        (json!({"image": "node", "working_dir": "/app\nRUN x"}), "`working_dir`"),
    ] {
        let services = json!({ "app": service });
        let error = refusal(project().translate(Some(&compose(&services, &services)), &Options::default()));
        assert!(error.contains(expected), "{error}");
    }
}

proptest! {
    #[test]
    fn names_and_values_stay_text(name in r"(\.\./|/|[a-b_\n\x22])+", text in r"[a-b '\x22\\\n\r\t#=\[\]`;é\x1b]{1,12}") {
        let service = json!({"image": "a", "command": ["echo", text], "environment": {"A": text}});
        let launch = Files::new(&[]).services(json!({ name: service }));

        for file in &launch.files {
            prop_assert!(matches!(Vec::from_iter(file.path.components())[..], [Component::Normal(_)]));
        }
        let config = launch.paths()[0];
        prop_assert_eq!(&launch.config(config).env["A"], &text);
        prop_assert_eq!(launch.init(config).cmd, ["echo", &text]);
    }
}
