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
use crate::support::process::{CommandResult, program, run};
use crate::support::registry::Registry;

const COMPOSE: &str =
    "services:\n  web:\n    image: site:1\n    ports: ['80:8080']\n    environment:\n      NAME: Zoë\n";
const PROCFILE: &str = "# Zoë\nweb: serve $PORT\nrelease: migrate\n";
/// Needs the file `busybox` in its context, and no registry.
const DOCKERFILE: &str = "FROM scratch AS slim\nCOPY busybox /bin/sh\nCOPY busybox /bin/httpd\n";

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

    /// The texts of all files that Git would commit, by their paths.
    fn committed(&self) -> BTreeMap<String, String> {
        let git = |args: &[&str]| {
            let mut command = Command::new("git");
            command.args(["-c", "core.excludesFile=/dev/null"]).args(args).current_dir(&self.directory);
            run(&mut command, COMMAND_TIMEOUT).expect_success()
        };
        git(&["init", "--quiet"]);

        let paths = git(&["ls-files", "--others", "--exclude-standard"]);
        let read = |path: &str| fs::read_to_string(self.directory.join(path)).unwrap();
        paths.lines().map(|path| (path.to_owned(), read(path))).collect()
    }

    fn add_busybox(&self, directory: &str) {
        fs::copy(program("busybox").unwrap(), self.directory.join(directory).join("busybox")).unwrap();
    }

    /// Starts the launched project as an ordinary user without subordinate ids.
    fn up(&self, scenario: &str) -> Registry {
        let home = self.environment.path().join("home");
        fs::create_dir(&home).unwrap();
        // Buildah fails if `DOCKER_CONFIG` names a directory without this file.
        fs::write(self.environment.path().join("config.json"), "{}").unwrap();
        for entry in [&self.directory, &home].into_iter().flat_map(walkdir::WalkDir::new) {
            std::os::unix::fs::chown(entry.unwrap().path(), Some(65534), None).unwrap();
        }
        let mut layout = Layout::new(self.environment.path().join("hub"));
        layout.add("1", web_server(), &[&Layer::busybox().bytes(), &Layer::new().directory("www").bytes()]);
        add_postgres(&mut layout);
        add_redis(&mut layout);
        let registry = Registry::of(&layout);

        let options =
            format!("--detach --acme-resolver 127.0.0.1:9 --registry-mirror http://{}", registry.host);
        self.skein(&format!("up {scenario} {options}"), &[]);
        registry
    }

    #[track_caller]
    fn skein(&self, line: &str, more: &[&str]) -> String {
        let mut command = self.command(User::Nobody, &format!("--cluster {} {line}", self.environment.name));
        let home = self.environment.path().join("home");
        command.env("HOME", &home).env("XDG_RUNTIME_DIR", &home);
        command.envs([
            ("SKEIN_BUILDER", "buildah"),
            ("BUILDAH_ISOLATION", "chroot"),
            ("STORAGE_DRIVER", "vfs"),
        ]);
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
    let _registry = project.up("skein.toml");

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
fn mounted_source_is_copied_into_the_image_without_its_dependencies() {
    require!(root);
    require!("docker-compose", "busybox", "buildah", "psql", "redis-server");
    let compose = "
services:
  web:
    build: docker
    command: httpd -f -p 8080
    working_dir: /app
    ports: ['80:8080']
    volumes: [./source:/app, /app/node_modules]
";
    let project = Project::new(&[
        ("compose.yaml", compose),
        ("docker/Dockerfile", &format!("{DOCKERFILE}COPY module /app/node_modules/module")),
        ("docker/module", "of the image"),
        ("source/page", "a page"),
        ("source/node_modules/module", "of the host"),
    ]);
    project.add_busybox("docker");

    project.launch("").expect_success();
    let _registry = project.up("skein.toml");

    assert_eq!(project.skein("curl -a web /page", &[]), "a page");
    assert_eq!(project.skein("curl -a web /node_modules/module", &[]), "of the image");
}

#[test]
fn no_key_brings_a_value_of_an_env_file_into_a_commit() {
    require!("docker-compose", "git");
    let services = [
        ("image", "image: 'site:${WORD}'"),
        ("build.context", "build: '${WORD}'"),
        ("build.dockerfile", "build: {dockerfile: '${WORD}/Dockerfile'}"),
        ("build.dockerfile_inline", "build: {dockerfile_inline: 'FROM ${WORD}'}"),
        ("build.target", "build: {target: '${WORD}'}"),
        ("build.args", "build: {args: [A=$WORD]}"),
        ("build.args", "build: {args: ['${WORD}=']}"),
        ("working_dir", "image: site, working_dir: '/${WORD}'"),
        ("restart", "image: site, restart: '${POLICY}'"),
        ("ports", "image: site, ports: ['80:${NUMBER}']"),
        ("ports", "image: site, expose: ['${NUMBER}']"),
        ("ports", "image: redis, command: 'redis-server --port ${NUMBER}'"),
        ("ports", "image: postgres, environment: {PGPORT: '${NUMBER}'}"),
        ("ports", "image: site, env_file: more/web.env"),
        ("ports", "image: site, volumes: [./more/web.env:/app/.env]"),
        ("volumes", "image: site, volumes: ['data:/${WORD}']"),
        ("volumes", "image: site, volumes: ['./${WORD}:/etc/site']"),
        ("volumes", "build: ., volumes: ['./${WORD}:/app']"),
        ("volumes", "build: ., volumes: ['.:/${WORD}']"),
        ("volumes", "build: ., volumes: ['.:/app', '/app/${WORD}']"),
        ("secrets", "image: site, secrets: [key]"),
        ("configs", "image: site, configs: [{source: site, target: '/${WORD}'}]"),
    ];
    let sections = "volumes: {data: {}}\nsecrets: {key: {file: '${WORD}/Dockerfile'}}\nconfigs: {site: {file: compose.yaml}}";

    for (key, service) in services {
        let project = Project::new(&[
            ("compose.yaml", &*format!("services: {{web: {{{service}}}}}\n{sections}")),
            (".env", "WORD=hunter2\nNUMBER=4711\nPOLICY=always"),
            ("more/web.env", "URL=http://web:4711"),
            ("Dockerfile", "FROM site AS hunter2"),
            ("hunter2/Dockerfile", "FROM site"),
            (".gitignore", "/.env\n/more\nDockerfile"),
        ]);

        let output = project.launch("").expect_success();

        for (path, text) in project.committed() {
            let is_leak = |value: &&str| path.contains(value) || text.contains(value);
            let leak = ["hunter2", "4711", "always"].into_iter().find(is_leak);
            assert_eq!(leak, None, "{service}: {path}\n{text}");
        }
        assert!(output.contains(&format!("web: variables decide its `{key}`;")), "{service}: {output}");
    }
}

#[test]
fn defaults_and_values_that_no_file_needs_leave_the_apps_in_commits() {
    require!("docker-compose", "git");
    let compose = "
services:
  web:
    build: {context: '${SOURCE:-site}', args: ['MODE=${MODE:-dev}']}
    ports: ['${PORT}:3000']
    env_file: .env
    volumes: ['${PWD}/site:/app', '${DATA}/uploads:/uploads', '${HOME}/.cache:${HOME}/.cache']
  db:
    image: postgres:${VERSION:-17}
    ports: ['${DB_PORT}:5432']
    volumes: ['${DATA}/db:/var/lib/postgresql/data', '${INIT:-./init.sql}:/docker-entrypoint-initdb.d/init.sql']
";
    let project = Project::new(&[
        ("compose.yaml", compose),
        (".env", "PORT=4711\nDB_PORT=4711\nDATA=./hunter2\nVERSION=17\nURL=postgres://db:5432/shop"),
        (".gitignore", ".env"),
        ("init.sql", ""),
        ("site/Dockerfile", "FROM site"),
    ]);

    project.launch("").expect_success();

    let committed = project.committed();
    assert!(committed["fly.db.toml"].contains("postgres:17"));
    assert!(committed["site/fly.toml"].contains("internal_port = 3000"));
    assert!(committed["site/fly.web.Dockerfile"].contains("/app"));
    assert!(committed["skein.toml"].contains("site/fly.toml"));
    for (path, text) in committed {
        assert!(!text.contains("hunter2") && !text.contains("4711"), "{path}\n{text}");
    }
}

#[test]
fn apps_with_values_of_an_env_file_run_and_deploy_by_the_printed_commands() {
    require!(root);
    require!("docker-compose", "busybox", "buildah", "psql", "redis-server");
    let compose = "
services:
  web:
    build: {context: '${SOURCE}', target: '${STAGE}'}
    command: httpd -f -p ${PORT} -h /www
    ports: ['${PORT}:${PORT}']
    volumes: ['${SOURCE}/pages:/www']
  cache:
    image: redis:${VERSION}
    volumes: [./note:/note]
";
    let project = Project::new(&[
        ("compose.yaml", compose),
        (".env", "SOURCE=./site\nSTAGE=slim\nPORT=4711\nVERSION=7"),
        ("site/Dockerfile", DOCKERFILE),
        ("site/pages/page", "first"),
        ("note", "a note"),
    ]);
    project.add_busybox("site");

    let output = project.launch("").expect_success();
    let (_, scenario) = output.trim_end().rsplit_once("skein up ").unwrap();
    let _registry = project.up(scenario);

    assert_eq!(project.skein("curl -a web /page", &[]), "first");
    assert_eq!(project.run_in("cache", "wget -qO- http://web:4711/page; cat /note"), "firsta note");

    let line = output.lines().find(|line| line.contains("web: variables decide")).unwrap();
    let (_, deploy) = line.trim_end_matches('`').rsplit_once("`skein ").unwrap();
    fs::write(project.directory.join("site/pages/page"), "second").unwrap();
    project.skein(deploy, &[]);

    assert_eq!(project.skein("curl -a web /page", &[]), "second");
}

#[test]
fn added_databases_accept_the_urls_that_the_app_gets() {
    require!(root);
    require!("busybox", "psql", "redis-server");
    let project = Project::new(&[("Procfile", "web: busybox httpd -f -p $PORT")]);

    project.launch("--db postgres --db redis").expect_success();
    let _registry = project.up("skein.toml");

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
    for (line, expected) in [
        ("prots: []", ["Compose refuses compose.yaml", "prots"]),
        ("pull_policy: ${POLICY:-always}", ["a value without a variable", "pull_policy"]),
    ] {
        let project = Project::new(&[("compose.yaml", format!("{COMPOSE}    {line}\n"))]);

        let error = project.launch("").refused();

        assert!(expected.iter().all(|part| error.contains(part)), "{error}");
        assert_eq!(project.files().len(), 1);
    }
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
