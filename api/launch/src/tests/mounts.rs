//! Volumes, mounted files and mounted source.

use data_encoding::BASE64;
use serde_json::{Value, json};

use super::Files;
use crate::NoteKind;

fn bind(source: &str, target: &str) -> Value {
    json!({"type": "bind", "source": format!("/src/shop/{source}"), "target": target})
}

#[test]
fn database_gets_its_scripts_as_files_and_its_data_as_a_volume() {
    let files = Files::new(&[("init/1.sql", ""), ("init/2.sql", ""), ("pgdata/PG_VERSION", "16")]);
    let volumes = [bind("init", "/docker-entrypoint-initdb.d"), bind("pgdata", "/var/lib/postgresql/data")];

    let db = files.services(json!({"db": {"image": "postgres", "volumes": volumes}})).toml("fly.db.toml");

    assert_eq!(db["mounts"], json!([{"source": "data", "destination": "/var/lib/postgresql/data"}]));
    assert_eq!(
        db["files"][1],
        json!({"guest_path": "/docker-entrypoint-initdb.d/2.sql", "local_path": "init/2.sql"})
    );
    let resolver = BASE64.decode(db["files"][2]["raw_value"].as_str().unwrap().as_bytes()).unwrap();
    assert_eq!(resolver, b"nameserver fdaa::3\nsearch flycast internal\n");
}

#[test]
fn mounted_source_is_copied_in_the_target_stage_without_its_dependencies() {
    let dockerfile = "FROM node AS dev\nUSER node\nFROM dev AS prod\nRUN build\n";
    let files = Files::new(&[("Dockerfile", dockerfile), (".dockerignore", "*.log")]);
    let volumes =
        [bind("", "/app"), json!({"type": "volume", "source": "modules", "target": "/app/node_modules"})];

    let launch = files
        .services(json!({"app": {"build": {"context": "/src/shop", "target": "dev"}, "volumes": volumes}}));

    let lines =
        launch.text("fly.app.Dockerfile").lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    assert_eq!(
        Vec::from_iter(lines),
        ["FROM node AS dev", "USER node", r#"COPY --chown=node [".", "/app"]"#]
    );
    assert_eq!(launch.text("fly.app.dockerignore"), "*.log\nnode_modules\n");
    assert!(launch.config("fly.toml").mounts("app").is_empty());
}

#[test]
fn build_context_grows_to_contain_the_mounted_source() {
    let dockerfile =
        "FROM php:8-fpm\nCOPY php.ini /etc/\nCOPY [\"a\", \"b\", \"/c/\"]\nCOPY --from=composer /bin/c /bin/";
    let files =
        Files::new(&[("php/Dockerfile", dockerfile), ("php/.dockerignore", "!/a"), ("src/index.php", "")]);

    let launch = files
        .services(json!({"app": {"build": {"context": "/src/shop/php"}, "volumes": [bind("src", "/www")]}}));

    let copies = launch.text("fly.app.Dockerfile").lines().filter_map(|line| line.strip_prefix("COPY "));
    assert_eq!(
        Vec::from_iter(copies),
        [
            "php/php.ini /etc/",
            r#"["php/a", "php/b", "/c/"]"#,
            "--from=composer /bin/c /bin/",
            r#"["src", "/www"]"#
        ]
    );
    assert_eq!(launch.text("fly.app.dockerignore"), "!php/a\n");
    assert_eq!(launch.toml("fly.toml")["services"][0]["internal_port"], 9000);
}

#[test]
fn env_file_in_the_source_arrives_as_a_secret_without_production_addresses() {
    let files = Files::new(&[("package.json", "{}"), (".env", "KEY=1\nDB_HOST=db.example.com")]);

    let launch = files
        .services(json!({"app": {"image": "node", "working_dir": "/app", "volumes": [bind("", "/app")]}}));

    assert_eq!(
        launch.toml("fly.toml")["files"][0],
        json!({"guest_path": "/app/.env", "secret_name": "ENV_FILE_1"})
    );
    let content = BASE64.encode(b"KEY=1\nDB_HOST=withheld.invalid\n");
    assert_eq!(launch.text(".skein/app.env"), format!("ENV_FILE_1='{content}'\n"));
    assert_eq!(launch.text("fly.app.dockerignore"), ".env\n.skein\n");
    assert!(launch.text("fly.app.Dockerfile").ends_with("WORKDIR /app\n"));
}

#[test]
fn env_file_with_production_addresses_stays_out_of_the_image() {
    let files = Files::new(&[
        ("Dockerfile", "FROM node\nCOPY . ."),
        (".env", "DB_HOST=db.example.com"),
        (".env.test", "A=1"),
    ]);
    let launch = files.services(json!({"app": {"build": {"context": "/src/shop"}}}));
    assert_eq!(launch.text("fly.app.dockerignore"), ".env\n");
}

#[test]
fn mounted_configuration_gives_ports_and_edits() {
    let files = Files::new(&[("site.conf", "fastcgi_pass my_app:9001;\nredis_pass cache.example.com:6379;")]);
    let proxy = json!({"image": "nginx", "volumes": [bind("site.conf", "/etc/site.conf")]});

    let launch = files.services(json!({"my_app": {"image": "app"}, "proxy": proxy}));

    assert_eq!(launch.toml("fly.my-app.toml")["services"][0]["internal_port"], 9001);
    launch.expect_note(NoteKind::Edit, "replace the host my_app by my-app in site.conf");
    launch.expect_note(NoteKind::Edit, "site.conf names cache.example.com");
}

#[test]
fn mounts_without_a_translation_are_named() {
    let shared = json!({"type": "volume", "source": "media", "target": "/media"});
    let volumes = [
        bind("../key", "/key"),
        bind("a\"\nRUN x", "/app"),
        json!({"type": "tmpfs", "target": "/t"}),
        shared.clone(),
    ];
    let files = Files::new(&[("a\"\nRUN x/package.json", "{}")]);

    let launch = files
        .services(json!({"a": {"image": "a", "volumes": volumes}, "b": {"image": "b", "volumes": [shared]}}));

    for part in
        ["/key is outside the project", "/app: its path has characters", "type tmpfs", "not shared with b"]
    {
        launch.expect_note(NoteKind::LeftOut, part);
    }
    assert!(!launch.committed().contains("key") && !launch.committed().contains("RUN"));
}

#[test]
fn configuration_that_a_proxy_is_built_with_gives_ports() {
    let files = Files::new(&[
        ("proxy/Dockerfile", "FROM nginx\nENTRYPOINT []"),
        ("proxy/site.conf", "server api:5000;\nproxy_pass http://api;"),
    ]);
    let launch =
        files.services(json!({"api": {"image": "a"}, "proxy": {"build": {"context": "/src/shop/proxy"}}}));
    launch.expect_note(NoteKind::Found, "private at api:5000");
}
