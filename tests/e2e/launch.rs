//! `skein launch` with Compose itself, and the clusters that its files describe.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;

use crate::support::cluster::{COMMAND_TIMEOUT, TestEnvironment, User, allow_all_users, json_string};
use crate::support::images::{Layer, Layout, web_server};
use crate::support::official_images::{add_postgres, add_redis};
use crate::support::process::{CommandResult, run};
use crate::support::registry::Registry;

const COMPOSE: &str =
    "services:\n  web:\n    image: site:1\n    ports: ['80:8080']\n    environment:\n      NAME: Zoë\n";
const PROCFILE: &str = "# Zoë\nweb: serve $PORT\nrelease: migrate\n";

struct Project {
    environment: TestEnvironment,
    directory: PathBuf,
}

impl Project {
    fn new(files: &[(&str, impl AsRef<[u8]>)]) -> Self {
        let environment = TestEnvironment::new();
        let directory = environment.path().join("shop");
        for (name, content) in files {
            let path = directory.join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        }
        allow_all_users(&directory);
        Self { environment, directory }
    }

    fn command(&self, user: User, line: &str) -> Command {
        let mut command = self.environment.command_as_user(user);
        command.current_dir(&self.directory).args(line.split(' '));
        command
    }

    #[track_caller]
    fn launch(&self, options: &str) -> CommandResult {
        run(&mut self.command(User::Root, format!("launch {options}").trim_end()), COMMAND_TIMEOUT)
    }

    /// The files directly in the project's directory.
    fn files(&self) -> BTreeMap<String, Vec<u8>> {
        let paths = fs::read_dir(&self.directory).unwrap().map(|entry| entry.unwrap().path());
        let name = |path: &PathBuf| path.file_name().unwrap().to_str().unwrap().to_owned();
        paths.filter(|path| path.is_file()).map(|path| (name(&path), fs::read(path).unwrap())).collect()
    }

    /// Starts the launched project as an ordinary user without subordinate ids.
    fn up(&self) -> Registry {
        for entry in walkdir::WalkDir::new(&self.directory) {
            std::os::unix::fs::chown(entry.unwrap().path(), Some(65534), None).unwrap();
        }
        let mut layout = Layout::new(self.environment.path().join("hub"));
        layout.add("1", web_server(), &[&Layer::busybox().bytes(), &Layer::new().directory("www").bytes()]);
        add_postgres(&mut layout);
        add_redis(&mut layout);
        let registry = Registry::of(&layout);

        let options =
            format!("--detach --acme-resolver 127.0.0.1:9 --registry-mirror http://{}", registry.host);
        self.skein(&format!("up skein.toml {options}"), &[]);
        registry
    }

    #[track_caller]
    fn skein(&self, line: &str, more: &[&str]) -> String {
        let mut command = self.command(User::Nobody, &format!("--cluster {} {line}", self.environment.name));
        run(command.args(more), COMMAND_TIMEOUT * 3).expect_success()
    }

    fn list(&self, what: &str, app: &str, field: &str) -> Vec<String> {
        let list: Vec<Value> =
            serde_json::from_str(&self.skein(&format!("{what} list -a {app} --json"), &[])).unwrap();
        let mut values = Vec::from_iter(list.iter().map(|item| json_string(&item[field])));
        values.sort();
        values
    }

    /// Runs a script in a Machine of an app.
    #[track_caller]
    fn run_in(&self, app: &str, script: &str) -> String {
        let id = &self.list("machines", app, "id")[0];
        self.skein(&format!("machines exec -a {app} {id} -- sh -c"), &[script])
    }
}

#[test]
fn services_of_a_compose_file_start_in_order_and_find_each_other_by_name() {
    require!(root);
    require!("docker-compose", "busybox", "psql", "redis-server");
    let compose = r#"
services:
  web:
    image: site:1
    command: httpd -f -p 0.0.0.0:8080 -h /www
    ports: ["8000:8080"]
    volumes: [./site:/www]
    env_file: web.env
    environment: {FILES: "http://file_store:7000/page"}
    depends_on: {schema: {condition: service_completed_successfully}}
  file_store:
    image: site:1
    command: httpd -f -p 0.0.0.0:7000 -h /www
    volumes: [./site/page:/www/page, one:/one, two:/two]
  schema:
    image: postgres:17
    command: psql -h db -U postgres -c "insert into notes values ('migrated')"
    environment: ["PGPASSWORD=${PASSWORD}"]
    depends_on: [db]
  db:
    image: postgres:17
    environment: {POSTGRES_PASSWORD: "${PASSWORD}"}
    volumes: [./init.sql:/docker-entrypoint-initdb.d/init.sql, data:/var/lib/postgresql/data]
  cache:
    image: redis:7
    command: redis-server --requirepass ${PASSWORD}
volumes: {data: {}, one: {}, two: {}}
"#;
    let variables = r#"MAIL_HOST=smtp.example.com
A="it's\n$$HOME"
B='say "a" # \b'
C=it's "a"
"#;
    let project = Project::new(&[
        ("compose.yaml", compose),
        (".env", "PASSWORD=hunter2"),
        ("web.env", variables),
        ("init.sql", "create table notes (text text);"),
        ("site/page", "a page"),
    ]);

    let output = project.launch("").expect_success();
    assert!(output.ends_with("Next:\n  skein up skein.toml\n"), "{output}");
    let has_password = |content: &Vec<u8>| String::from_utf8_lossy(content).contains("hunter2");
    let with_password = project.files().into_iter().filter(|(_, content)| has_password(content));
    assert_eq!(Vec::from_iter(with_password.map(|(name, _)| name)), [".env"]);
    let _registry = project.up();

    assert_eq!(project.list("machines", "web", "region"), ["iad", "lhr", "nrt"]);
    assert_eq!(project.skein("curl -a web --from nrt /page", &[]), "a page");
    assert_eq!(project.list("machines", "db", "region"), ["iad"]);
    assert_eq!(project.list("ips", "db", "type"), ["private_v6"]);
    assert_eq!(project.run_in("db", "psql -U postgres -tAc 'select * from notes'"), "migrated\n");
    assert_eq!(project.run_in("web", "wget -qO- $FILES"), "a page");
    assert_eq!(project.run_in("file-store", "wget -qO- http://web:8080/page"), "a page");
    assert_eq!(project.run_in("cache", "redis-cli -h cache --no-auth-warning -a hunter2 ping"), "PONG\n");
    assert_eq!(
        project.run_in("web", r#"printf '%s|' "$MAIL_HOST" "$A" "$B" "$C""#),
        "withheld.invalid|it's\n$HOME|say \"a\" # \\b|it's \"a\"|"
    );
}

#[test]
fn added_databases_accept_the_urls_that_the_app_gets() {
    require!(root);
    require!("busybox", "psql", "redis-server");
    let project = Project::new(&[("Procfile", "web: busybox httpd -f -p $PORT")]);

    project.launch("--db postgres --db redis").expect_success();
    let _registry = project.up();

    assert_eq!(project.run_in("shop", "psql $DATABASE_URL -tAc 'show server_encoding'"), "UTF8\n");
    assert_eq!(project.run_in("shop", "redis-cli --no-auth-warning -u $REDIS_URL ping"), "PONG\n");
    assert!(project.run_in("shop", "redis-cli -h redis.flycast ping").contains("NOAUTH"));
    assert_eq!(project.list("volumes", "db", "name"), ["data"]);
}

#[test]
fn only_force_replaces_a_file() {
    let project = Project::new(&[("Procfile", PROCFILE)]);
    project.launch("--db postgres").expect_success();
    let first = project.files();
    let secrets = project.directory.join(".skein/db.env");
    let password = fs::read(&secrets).unwrap();
    assert_eq!(secrets.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    fs::write(project.directory.join("skein.toml"), "mine").unwrap();

    let report: Value =
        serde_json::from_str(&project.launch("--db postgres --json").expect_success()).unwrap();

    let changed = report["files"].as_array().unwrap().iter().filter(|file| file["outcome"] != "unchanged");
    assert_eq!(Vec::from_iter(changed), [&serde_json::json!({"path": "skein.toml", "outcome": "kept"})]);
    assert_eq!(project.files()["skein.toml"], b"mine");

    project.launch("--db postgres --force").expect_success();

    assert_eq!(project.files(), first);
    assert_eq!(fs::read(&secrets).unwrap(), password);
}

#[test]
fn symbolic_link_leads_no_file_out_of_the_project() {
    let project = Project::new(&[("Procfile", PROCFILE)]);
    let outside = project.environment.path().join("outside");
    fs::create_dir(&outside).unwrap();
    symlink(&outside, project.directory.join(".skein")).unwrap();
    symlink(outside.join("scenario"), project.directory.join("skein.toml")).unwrap();

    let error = project.launch("--db redis --force").refused();
    assert!(error.contains(".skein is no directory inside the project"), "{error}");
    assert_eq!(project.files().len(), 1);
    project.launch("--force").expect_success();

    assert_eq!(fs::read_dir(outside).unwrap().count(), 0);
}

#[test]
fn files_as_people_save_them_give_the_same_result() {
    require!("docker-compose");
    for (name, text) in [("compose.yaml", COMPOSE), ("Procfile", PROCFILE)] {
        let result = |content: &[u8]| {
            let project = Project::new(&[(name, content)]);
            let output = project.launch("").expect_success();
            let mut files = project.files();
            files.remove(name);
            (output, files)
        };
        let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        let utf16 = Vec::from_iter(windows.encode_utf16().flat_map(u16::to_le_bytes));
        let tabs = text.replace(": ", ":\t");

        let expected = result(text.as_bytes());
        for content in [windows.as_bytes(), &utf16, tabs.as_bytes()] {
            assert_eq!(result(content), expected, "{name}");
        }
    }
}

#[test]
fn error_of_compose_passes_through_and_nothing_is_written() {
    require!("docker-compose");
    let project = Project::new(&[("compose.yaml", format!("{COMPOSE}    prots: []\n"))]);

    let error = project.launch("").refused();

    assert!(error.contains("Compose refuses compose.yaml") && error.contains("prots"), "{error}");
    assert_eq!(project.files().len(), 1);
}

#[test]
fn without_compose_bad_syntax_is_refused_first_and_a_good_file_with_the_remedy() {
    for (text, expected) in
        [("services:\n  web: [\n}", "compose.yaml:3:"), (COMPOSE, "docker-compose of conda-forge")]
    {
        let project = Project::new(&[("compose.yaml", text)]);

        let error =
            run(project.command(User::Root, "launch").env("PATH", &project.directory), COMMAND_TIMEOUT)
                .refused();

        assert!(error.contains(expected), "{error}");
        assert_eq!(project.files().len(), 1);
    }
}
