//! From a repository to three regions with `skein launch` and `skein up`, as an ordinary user.
//!
//! The repositories have no file for Skein, and get no edit but those that `skein launch` prints.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;

use crate::install::{node_project, python_packages};
use crate::support::cluster::{TestEnvironment, User, json_string};
use crate::support::images::Layout;
use crate::support::official_images::{add_node, add_postgres};
use crate::support::process::{program, run};
use crate::support::registry::Registry;
use crate::support::run_with_load;

const TIMEOUT: Duration = Duration::from_secs(10 * 60);
const REGIONS: [&str; 3] = ["iad", "lhr", "nrt"];

/// Declares each test for both kinds of users.
macro_rules! with_and_without_subordinate_ids {
    ($($test:ident)*) => {
        mod with_subordinate_ids {
            $(#[test] fn $test() { super::$test(super::User::WithSubordinateIds); })*
        }
        mod without_subordinate_ids {
            $(#[test] fn $test() { super::$test(super::User::Nobody); })*
        }
    };
}

with_and_without_subordinate_ids! {
    rails_scaffold_stores_a_row_from_each_region
    django_project_stores_a_row_from_each_region
    express_app_with_a_compose_file_stores_a_row_from_each_region
}

fn rails_scaffold_stores_a_row_from_each_region(user: User) {
    require!(root);
    require!("busybox", "psql", "rails", "bundle", "puma");
    let laptop = Laptop::new(user);
    laptop.generate(include_str!("scaffold/generate.sh"));

    let launched = laptop.launch(&["--db", "postgres"]);
    assert_eq!(launched.edits, [""; 0]);
    laptop.up(&launched);

    laptop.submit_in_each_region(Some(("/notes/new", "authenticity_token")), "note[text]");
    laptop.expect_rows("app", "notes");
}

fn django_project_stores_a_row_from_each_region(user: User) {
    require!(root);
    require!("busybox", "psql");
    let laptop = Laptop::new(user);
    let packages = Vec::from_iter(include_str!("launch/requirements.txt").lines());
    python_packages(&packages, &laptop.project.join(".venv")).unwrap();
    laptop.generate(include_str!("launch/django.sh"));

    let launched = laptop.launch(&["--db", "postgres"]);
    let [edit] = &launched.edits[..] else { panic!("{:#?}", launched.edits) };
    assert!(edit.contains("config/settings.py"), "{edit}");
    let settings = laptop.project.join("config/settings.py");
    let line = edit.split('`').nth(1).unwrap();
    fs::write(&settings, fs::read_to_string(&settings).unwrap() + line + "\n").unwrap();
    laptop.up(&launched);

    laptop.submit_in_each_region(Some(("/notes", "csrfmiddlewaretoken")), "text");
    laptop.expect_rows("app", "notes_note");
}

fn express_app_with_a_compose_file_stores_a_row_from_each_region(user: User) {
    require!(root);
    require!("busybox", "psql", "node", "npm", "buildah", "docker-compose");
    let laptop = Laptop::new(user);
    node_project("tests/real_apps/launch/express", &laptop.project).unwrap();
    laptop.generate("echo POSTGRES_PASSWORD=swordfish >.env; echo .env >.dockerignore");
    // The user may be unable to reach the directory in which it is installed.
    fs::copy(program("docker-compose").unwrap(), laptop.home.join("bin/docker-compose")).unwrap();

    let launched = laptop.launch(&[]);
    assert_eq!(launched.edits, [""; 0]);
    laptop.up(&launched);

    laptop.submit_in_each_region(None, "text");
    laptop.expect_rows("notes", "notes");
}

/// An ordinary user with a project, and a registry that stands in for Docker Hub.
struct Laptop {
    environment: TestEnvironment,
    registry: Registry,
    user: User,
    home: PathBuf,
    project: PathBuf,
}

/// What `skein launch` has printed.
struct Launched {
    edits: Vec<String>,
    next_command: String,
}

impl Laptop {
    fn new(user: User) -> Self {
        run_with_load();
        let environment = TestEnvironment::new();
        let home = environment.path().join("home");
        let project = home.join("shop");
        for directory in [&project, &home.join("bin"), &home.join("run"), &home.join(".config/containers")] {
            fs::create_dir_all(directory).unwrap();
        }

        let mut layout = Layout::new(environment.path().join("hub"));
        add_postgres(&mut layout);
        add_node(&mut layout);
        let registry = Registry::of(&layout);

        // Buildah has its own setting for a mirror.
        let registries = format!(
            "unqualified-search-registries = ['docker.io']\n\
             [[registry]]\nprefix = 'docker.io'\nlocation = '{}'\ninsecure = true\n",
            registry.host
        );
        fs::write(home.join(".config/containers/registries.conf"), registries).unwrap();
        // It also fails if `DOCKER_CONFIG` names a directory without this file.
        fs::write(environment.path().join("config.json"), "{}").unwrap();
        Self { environment, registry, user, home, project }
    }

    /// Runs a script that writes the project, and gives all files to the user.
    fn generate(&self, script: &str) {
        run(Command::new("sh").args(["-c", script]).current_dir(&self.project), TIMEOUT).expect_success();
        let owner = if self.user == User::Nobody { "nobody:" } else { "games:" };
        run(Command::new("chown").args(["-R", owner]).arg(&self.home), TIMEOUT).expect_success();
    }

    #[track_caller]
    fn skein(&self, args: &[&str]) -> String {
        let mut command = self.environment.command_as_user(self.user);
        command.current_dir(&self.project).args(["--cluster", &self.environment.name]).args(args);
        command.env("HOME", &self.home).env("XDG_RUNTIME_DIR", self.home.join("run"));
        command.env("PATH", format!("{}/bin:/usr/sbin:/usr/bin:/sbin:/bin", self.home.display()));
        command
            .env("SKEIN_BUILDER", "buildah")
            .env("BUILDAH_ISOLATION", "chroot")
            .env("STORAGE_DRIVER", "vfs");
        run(&mut command, TIMEOUT).expect_success()
    }

    fn launch(&self, options: &[&str]) -> Launched {
        let report: Value =
            serde_json::from_str(&self.skein(&[&["launch", "--json"], options].concat())).unwrap();
        let edits = report["notes"].as_array().unwrap().iter().filter(|note| note["kind"] == "edit");
        Launched {
            edits: edits.map(|note| json_string(&note["text"])).collect(),
            next_command: json_string(&report["next"]),
        }
    }

    fn up(&self, launched: &Launched) {
        let mirror = format!("http://{}", self.registry.host);
        let mut args = Vec::from_iter(launched.next_command.strip_prefix("skein ").unwrap().split(' '));
        args.extend(["--detach", "--registry-mirror", &mirror, "--acme-resolver", "127.0.0.1:9"]);
        self.skein(&args);
    }

    fn machines(&self, app: &str) -> Vec<Value> {
        serde_json::from_str(&self.skein(&["machines", "list", "-a", app, "--json"])).unwrap()
    }

    /// Posts a note from each region to the Machine there. `form` is a page, and its field with a token against CSRF.
    fn submit_in_each_region(&self, form: Option<(&str, &str)>, field: &str) {
        let config: toml::Table = fs::read_to_string(self.project.join("fly.toml")).unwrap().parse().unwrap();
        let app = config["app"].as_str().unwrap();
        let machines = self.machines(app);
        let jar = self.home.join("cookies").display().to_string();

        for region in REGIONS {
            let machine = machines.iter().find(|machine| machine["region"] == region).unwrap();
            let header = format!("fly-force-instance-id: {}", json_string(&machine["id"]));
            let curl = ["curl", "-a", app, "--from", region];
            let options = ["-sS", "--fail-with-body", "-H", &header, "-b", &jar, "-c", &jar];

            let mut fields = vec![format!("{field}=Grüße aus {region}")];
            if let Some((path, name)) = form {
                let page = self.skein(&[&curl[..], &[path], &options].concat());
                let (_, rest) = page.split_once(&format!("name=\"{name}\" value=\"")).expect(&page);
                fields.push(format!("{name}={}", rest.split('"').next().unwrap()));
            }
            let data = Vec::from_iter(fields.iter().flat_map(|field| ["--data-urlencode", field]));
            self.skein(&[&curl[..], &["/notes"], &options, &data].concat());
        }
    }

    /// Asks the database itself, which has one Machine and no public address.
    fn expect_rows(&self, database: &str, table: &str) {
        let [machine] = &self.machines("db")[..] else { panic!("the database has not one Machine") };
        let id = json_string(&machine["id"]);
        let query = format!("select text, length(text) from {table} order by id");

        let rows =
            self.skein(&["machines", "exec", &id, "--", "psql", "-U", "postgres", "-Atc", &query, database]);

        // Only in UTF-8 are these 13 characters.
        assert_eq!(rows, REGIONS.map(|region| format!("Grüße aus {region}|13\n")).concat());
        let addresses: Vec<Value> =
            serde_json::from_str(&self.skein(&["ips", "list", "-a", "db", "--json"])).unwrap();
        assert_eq!(Vec::from_iter(addresses.iter().map(|address| &address["type"])), ["private_v6"]);
    }
}
