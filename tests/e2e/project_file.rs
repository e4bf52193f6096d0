//! A scenario as the description of a project, for `skein up`, `skein run` and the built-in scenarios, and the table
//! `[skein]` of its apps.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;

use crate::support::cluster::{COMMAND_TIMEOUT, TestEnvironment, User, allow_all_users, json_string};
use crate::support::images::{Layer, Layout, web_server};
use crate::support::official_images::add_redis;
use crate::support::process::{CommandResult, run, write_program};
use crate::support::registry::Registry;
use crate::support::run_with_load;

const NO_RESOLVER: [&str; 2] = ["--acme-resolver", "127.0.0.1:9"];

/// This host has the program of its command too.
const REDIS: &str = "app = 'cache'
    build.image = 'redis:7'
    processes.app = 'redis-server --save 1 1'
    skein = { runtime = 'image', user = 'redis', addresses = 'private' }
    mounts = { source = 'data', destination = '/data' }
    services = [{ internal_port = 6379, protocol = 'tcp', ports = [{ port = 6379 }], processes = ['app'] }]";
/// Serves the files of the directory `site`, in which `/` is missing.
const SITE: &str = "app = 'web'
    build.image = 'site:1'
    skein = { runtime = 'image', addresses = 'both' }
    http_service.internal_port = 8080";
const PROJECT: &str = "title = 'A site and its cache'
    cluster = { regions = ['iad', 'fra'], latency = 'none' }
    app = [{ config = 'cache.toml', regions = ['fra'] }, { config = 'web.toml' }]
    load = [{ rate = '10/s', path = '/up' }]";

struct Project {
    environment: TestEnvironment,
    directory: PathBuf,
}

impl Project {
    fn new(files: &[(&str, &str)]) -> Self {
        let environment = TestEnvironment::new();
        let directory = environment.path().join("project");
        for (name, text) in files {
            let path = directory.join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        allow_all_users(&directory);
        Self { environment, directory }
    }

    /// The apps of [`PROJECT`], and a registry with their images.
    fn with_images(web: &str) -> (Self, Registry) {
        let dockerfile = ("Dockerfile", "FROM scratch\nCMD [\"sleep\", \"600\"]");
        let project =
            Self::new(&[("skein.toml", PROJECT), ("cache.toml", REDIS), ("web.toml", web), dockerfile]);
        let page = Layer::new().file("www/up", "up").bytes();
        let mut layout = Layout::new(project.environment.path().join("hub"));
        layout.add("1", web_server(), &[&Layer::busybox().bytes(), &page]);
        add_redis(&mut layout);
        (project, Registry::of(&layout))
    }

    fn command(&self, user: User, line: &str) -> Command {
        let mut command = self.environment.command_as_user(user);
        command.current_dir(&self.directory).args(line.split(' '));
        command
    }

    #[track_caller]
    fn skein(&self, user: User, line: &str) -> CommandResult {
        run(&mut self.command(user, line), COMMAND_TIMEOUT * 3)
    }
}

fn sorted(list: &str, field: &str) -> Vec<String> {
    let list: Vec<Value> = serde_json::from_str(list).unwrap();
    let mut values = Vec::from_iter(list.iter().map(|item| json_string(&item[field])));
    values.sort();
    values
}

#[test]
fn up_takes_the_apps_and_regions_of_a_scenario_and_a_deploy_keeps_image_user_and_addresses() {
    require!(root);
    require!("busybox", "redis-server");
    let (project, registry) = Project::with_images(SITE);
    let name = &project.environment.name;
    // Without subordinate ids, the entry point could not change its user.
    let skein =
        |line: &str| project.skein(User::Nobody, &format!("--cluster {name} {line}")).expect_success();

    skein(&format!(
        "up skein.toml --detach {} --registry-mirror http://{}",
        NO_RESOLVER.join(" "),
        registry.host
    ));

    for is_redeployed in [false, true] {
        if is_redeployed {
            skein("deploy -c cache.toml");
        }
        let machines = skein("machines list -a cache --json");
        assert_eq!(sorted(&machines, "region"), ["fra"]);
        assert_eq!(sorted(&skein("ips list -a cache --json"), "type"), ["private_v6"]);
        let id = &sorted(&machines, "id")[0];
        assert_eq!(skein(&format!("machines exec {id} -- id -un")), "redis\n");
        assert_eq!(skein(&format!("machines exec {id} -- redis-cli -h cache.flycast ping")), "PONG\n");
        assert_eq!(skein(&format!("machines exec {id} -- wget -qO- http://web.flycast/up")), "up");
    }
    assert_eq!(sorted(&skein("machines list -a web --json"), "region"), ["fra", "iad"]);
    assert_eq!(skein("curl -a web --from fra /up"), "up");
}

#[test]
fn run_gets_the_url_of_the_app_with_the_load_after_an_app_that_runs_once() {
    require!("curl", "python3");
    let scenario = "title = 'A migration and a site'
        cluster = { regions = ['fra'], isolation = 'portable' }
        app = [{ config = 'apps/migrate.toml', directory = '.' }, { config = 'site/fly.toml' }]";
    let migration = "app = 'migrate'
        experimental.exec = ['true']
        restart = [{ policy = 'never' }]
        deploy.release_command = 'cp schema site/migrated'";
    let project = Project::new(&[
        ("skein.toml", scenario),
        ("apps/migrate.toml", migration),
        ("schema", "the schema"),
        ("site/fly.toml", "app = 'site'\nhttp_service.internal_port = 8080"),
        ("site/Procfile", "web: python3 -m http.server $PORT"),
    ]);

    let mut command = project.command(User::Root, "run skein.toml");
    command.args(NO_RESOLVER).args(["--", "sh", "-c", "curl -fsS $SKEIN_URL/migrated"]);

    assert_eq!(run(&mut command, COMMAND_TIMEOUT).expect_success(), "the schema");
}

#[test]
fn built_in_scenario_takes_the_project_and_the_path_of_its_load() {
    require!(root);
    require!("busybox", "redis-server");
    run_with_load();
    let (project, registry) = Project::with_images(SITE);
    let chaos = |line: &str| {
        project.skein(
            User::Root,
            &format!("chaos run {line} -c skein.toml --registry-mirror http://{}", registry.host),
        )
    };

    // Its cluster lacks the region of the cache.
    let survived = chaos("dependency-resets").stdout;
    let missing = chaos("node-dies --path /missing");
    let unrelated = chaos("database-restarts");

    assert!(survived.contains("reset web cache") && survived.contains("survive? yes"), "{survived}");
    assert!(missing.status.code() == Some(1) && missing.stdout.contains("404"), "{missing:#?}");
    assert!(unrelated.stderr.contains("only to apps of its own"), "{unrelated:#?}");
}

#[test]
fn search_pulls_and_builds_each_image_once() {
    require!(root);
    require!("busybox", "redis-server");
    run_with_load();
    let (project, registry) = Project::with_images(&SITE.replace("build.image = 'site:1'", ""));
    let root = project.environment.path();
    let page = Layer::new().file("www/up", "up").bytes();
    Layout::new(root.join("built")).add("1", web_server(), &[&Layer::busybox().bytes(), &page]);
    let docker = "#!/bin/sh -e\ncd \"$(dirname \"$0\")\"\n\
        case \"$1 $2\" in 'buildx build') echo built >> builds;; save*) tar -c -C built .;; esac";
    write_program(&root.join("docker"), docker);
    fs::create_dir(root.join("tmp")).unwrap();

    let mut explore =
        project.command(User::Root, "chaos explore ../project/skein.toml --faults deploy --random 0 --json");
    explore.args(["--registry-mirror", &format!("http://{}", registry.host)]);
    explore.env("SKEIN_BUILDER", root.join("docker")).env("TMPDIR", root.join("tmp"));
    let result = run(&mut explore, COMMAND_TIMEOUT * 4);

    assert!(result.status.success() && result.stderr.contains("#2 "), "{result:#?}");
    assert_eq!(fs::read_to_string(root.join("builds")).unwrap(), "built\n");
    assert_eq!((registry.requests("/manifests/"), registry.requests("/blobs/")), (1, 3));
    assert_eq!(fs::read_dir(root.join("tmp")).unwrap().count(), 0, "the images are removed");
}

#[test]
fn detached_up_shows_why_a_build_has_failed() {
    require!(root);
    let project =
        Project::new(&[("fly.toml", "app = 'web'\nskein.runtime = 'image'"), ("Dockerfile", "FROM a")]);
    let docker = project.environment.path().join("docker");
    write_program(
        &docker,
        "#!/bin/sh\n[ \"$2\" = build ] || exit 0\necho step 1; echo no such image >&2; exit 1",
    );

    let mut up = project.command(User::Root, "up -c fly.toml --regions iad --detach --name");
    up.arg(&project.environment.name).args(NO_RESOLVER).env("SKEIN_BUILDER", docker);
    let error = run(&mut up, COMMAND_TIMEOUT).refused();

    assert!(error.contains("step 1\nno such image\n") && error.contains("the build failed"), "{error}");
}

#[test]
fn project_that_needs_private_networks_is_refused_at_once_with_the_remedy() {
    require!(root);
    let project = Project::new(&[("skein.toml", PROJECT), ("cache.toml", REDIS), ("web.toml", SITE)]);
    // The commands of an ordinary user get this file as /dev/net/tun.
    let mut device = Command::new("mknod");
    device.args(["-m", "0600"]).arg(project.environment.path().join("tun")).args(["c", "10", "200"]);
    run(&mut device, COMMAND_TIMEOUT).expect_success();
    let closed = "--registry-mirror http://127.0.0.1:9";
    let up = format!("skein.toml {closed} {}", NO_RESOLVER.join(" "));

    for line in [
        format!("up {up} --detach --name {}", project.environment.name),
        format!("run {up} -- true"),
        format!("chaos run skein.toml {closed}"),
        format!("chaos run node-dies -c skein.toml {closed}"),
        format!("chaos explore skein.toml {closed}"),
    ] {
        let result = project.skein(User::Nobody, &line);
        assert!(!result.status.success(), "{line}: {result:#?}");
        for words in ["cache.toml needs a private network", "chmod 666 /dev/net/tun"] {
            assert!(result.stderr.contains(words), "{line}: {result:#?}");
        }
    }
}

#[test]
fn compose_file_and_scenario_lead_to_the_command_that_takes_them() {
    let compose = "\u{feff}services:\r\n  db:\r\n    image: postgres:17\r\n";
    let project = Project::new(&[("compose.yaml", compose), ("skein.toml", PROJECT)]);

    for (line, advice) in [
        ("up -c compose.yaml", "`skein launch`"),
        ("chaos run node-dies -c compose.yaml", "`skein launch`"),
        ("config validate -c compose.yaml", "`skein launch`"),
        ("config validate -c skein.toml", "`skein up skein.toml`"),
    ] {
        let result = project.skein(User::Root, line);
        assert!(!result.status.success() && result.stderr.contains(advice), "{line}: {result:#?}");
    }
}
