//! Machines that run images and packed directories.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use serde_json::{Value, json};
use tar::EntryType;

use crate::support::cluster::{COMMAND_TIMEOUT, User, json_string};
use crate::support::images::{Layer, Layout, fly_toml, web_server};
use crate::support::process::{CommandResult, run};
use crate::support::{Cluster, Request, TIMEOUT, eventually};

const ONE_NODE: &[&str] = &["--regions", "iad", "--no-demo"];

/// An app with a directory and images of its own.
pub(crate) struct App {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) name: &'static str,
    pub(crate) directory: PathBuf,
    pub(crate) layout: Layout,
}

impl App {
    pub(crate) fn new(name: &'static str) -> Self {
        Self::of(Cluster::shared(&["--regions", "iad,lhr", "--no-demo", "--isolation", "netns"]), name)
    }

    pub(crate) fn of(cluster: Arc<Cluster>, name: &'static str) -> Self {
        let directory = cluster.environment.path().join(name);
        let layout = Layout::new(directory.with_extension("oci"));
        let app = Self { cluster, name, directory, layout };
        app.write("fly.toml", fly_toml(name, ""));
        app
    }

    pub(crate) fn write(&self, path: &str, content: impl AsRef<[u8]>) {
        fs::create_dir_all(self.directory.join(path).parent().unwrap()).unwrap();
        fs::write(self.directory.join(path), content).unwrap();
    }

    /// `skein` in the app's directory.
    pub(crate) fn command(&self, args: &[&str]) -> Command {
        let mut command = self.cluster.environment.command();
        command.current_dir(&self.directory).args(["--cluster", self.cluster.name()]).args(args);
        command
    }

    #[track_caller]
    pub(crate) fn skein(&self, args: &[&str]) -> CommandResult {
        run(&mut self.command(args), COMMAND_TIMEOUT)
    }

    #[track_caller]
    pub(crate) fn deploy(&self, tag: &str) -> CommandResult {
        self.skein(&["deploy", "--image", &self.layout.name(tag)])
    }

    /// Adds an image whose page is its tag.
    pub(crate) fn add_site(&mut self, tag: &str) -> Value {
        self.layout.add(
            tag,
            web_server(),
            &[&Layer::busybox().bytes(), &Layer::new().file("www/index.html", tag).bytes()],
        )
    }

    /// Creates the app in an organization of its own, which the testbed does not trust.
    pub(crate) fn untrusted(self) -> Self {
        self.skein(&["orgs", "create", self.name]).expect_success();
        self.skein(&["apps", "create", self.name, "-o", self.name]).expect_success();
        self
    }

    /// Runs a script in the app's directory, in which `skein` is the program for this cluster.
    #[track_caller]
    pub(crate) fn sh(&self, script: &str) -> CommandResult {
        let skein = self.command(&[]);
        let mut shell = Command::new("bash");
        for (name, value) in skein.get_envs() {
            match value {
                Some(value) => shell.env(name, value),
                None => shell.env_remove(name),
            };
        }
        let script = format!("line=(\"$0\" \"$@\"); skein() {{ \"${{line[@]}}\" \"$@\"; }}\n{script}");
        shell.current_dir(&self.directory).args(["-o", "pipefail", "-ec", &script]);
        run(shell.arg(skein.get_program()).args(skein.get_args()), COMMAND_TIMEOUT)
    }

    #[track_caller]
    pub(crate) fn page(&self) -> String {
        self.cluster.get(self.name, "iad-1", "/").text()
    }

    pub(crate) fn machine(&self) -> String {
        self.cluster.machines_in(self.name, "iad").remove(0)
    }

    /// Runs a script in the Machine in iad.
    #[track_caller]
    pub(crate) fn exec(&self, script: &str) -> CommandResult {
        self.skein(&["machines", "exec", &self.machine(), "--", "sh", "-ec", script])
    }

    #[track_caller]
    pub(crate) fn expect_log(&self, text: &str) {
        eventually(text, TIMEOUT, || {
            Some(self.skein(&["logs"]).expect_success()).filter(|log| !log.contains(text)).map_or(Ok(()), Err)
        });
    }
}

/// Layers above BusyBox, by the name of what they test.
fn shapes() -> Vec<(&'static str, Vec<Layer>)> {
    let new = || Layer::new().directory("t");
    let tree = || {
        new().directory("t/a").file("t/a/one", "1").directory("t/a/b").file("t/a/b/two", "2").file("t/f", "f")
    };
    let hard_link =
        |layer: Layer, path, to: &str| layer.entry(path, EntryType::Link, (0o644, 0), to.as_bytes());
    let long = format!("t/{}é {}", "n".repeat(120), "m".repeat(100));
    vec![
        ("plain", vec![tree()]),
        ("whiteout", vec![tree(), new().file("t/.wh.f", "").file("t/a/.wh.b", "")]),
        ("opaque", vec![tree(), new().directory("t/a").file("t/a/kept", "k").file("t/a/.wh..wh..opq", "")]),
        ("replaced", vec![tree(), new().file("t/a", "now a file").directory("t/f").file("t/f/in", "i")]),
        ("hard-links", vec![hard_link(tree(), "t/same", "t/f"), hard_link(new(), "t/lower", "t/a/one")]),
        ("below-link", vec![tree().symlink("t/run", "/t/a"), new().file("t/run/pid", "7")]),
        (
            "owners",
            vec![new().entry("t/own", EntryType::Directory, (0o2750, 1000), b"").entry(
                "t/own/su",
                EntryType::Regular,
                (0o4755, 999),
                b"x",
            )],
        ),
        (
            "special",
            vec![new().entry("t/pipe", EntryType::Fifo, (0o600, 0), b"").symlink("t/nowhere", "../missing")],
        ),
        ("names", vec![new().file(&long, "l").file("./t/dot", "d").file("t/empty", "")]),
        ("repeated", vec![tree(), new().file("t/f", "changed"), tree(), Layer::new()]),
    ]
}

/// Prints all that matters about the files below the current directory.
const LISTING: &str = "find . | sort | while read -r f; do stat -c '%N %F %a %u:%g' \"$f\"; \
                       if [ -f \"$f\" ]; then stat -c '%h %Y' \"$f\"; sha256sum \"$f\"; fi; done";

fn shapes_unpack_as_with_umoci(user: User) {
    require!(root);
    require!("busybox", "umoci");
    let mut app = App::of(Arc::new(Cluster::up_as_user(user, ONE_NODE)), "shapes");
    app.skein(&["apps", "create", "shapes"]).expect_success();
    let base = Layer::busybox().bytes();
    for (index, (name, layers)) in shapes().into_iter().enumerate() {
        let mut layers: Vec<_> = layers.into_iter().map(Layer::bytes).collect();
        if name == "plain" {
            // As `umoci insert` writes it: without the padding of the last file, and without the end.
            let end = layers[0].len() - 1024 - 511;
            layers[0].truncate(end);
        }
        let layers: Vec<&[u8]> = std::iter::once(&base).chain(&layers).map(Vec::as_slice).collect();
        app.layout.add(name, json!({"Cmd": ["sleep", "600"], "gzip": index % 2 == 1}), &layers);
        let image = app.layout.name(name);
        let expected = app.directory.join(name);
        run(Command::new("umoci").args(["raw", "unpack", "--image", &image[4..]]).arg(&expected), TIMEOUT)
            .expect_success();
        let script = format!("export PATH=/bin LC_ALL=C; cd /t; {LISTING}");
        let expected = run(Command::new("chroot").arg(expected).args(["/bin/sh", "-ec", &script]), TIMEOUT);

        let created =
            app.skein(&["machines", "run", "--json", "--skip-start", "--image", &image]).expect_success();
        let id = json_string(&serde_json::from_str::<Value>(&created).unwrap()["id"]);
        app.skein(&["machines", "start", &id]).expect_success();
        let seen = app.skein(&["machines", "exec", &id, "--", "sh", "-ec", &script]);
        assert_eq!(seen.expect_success(), expected.expect_success(), "{name}");
    }
    let down = app
        .cluster
        .environment
        .command_as_user(user)
        .args(["down", "--name", app.cluster.name()])
        .output()
        .unwrap();
    assert!(down.status.success() && !app.cluster.data_dir("iad-1").exists(), "{down:?}");
}

#[test]
fn shapes_unpack_as_with_umoci_for_root() {
    shapes_unpack_as_with_umoci(User::Root);
}

#[test]
fn shapes_unpack_as_with_umoci_for_an_ordinary_user() {
    shapes_unpack_as_with_umoci(User::WithSubordinateIds);
}

#[test]
fn user_without_subordinate_ids_runs_an_image_as_its_user() {
    require!(root);
    require!("busybox");
    let mut app = App::of(Arc::new(Cluster::up_as_user(User::Nobody, ONE_NODE)), "single");
    let script = "mkdir /www; id -u > /www/index.html; exec httpd -f -p 8080 -h /www";
    app.layout.add("1", json!({"User": "web", "Cmd": ["sh", "-ec", script]}), &[&Layer::busybox().bytes()]);
    app.deploy("1").expect_success();
    assert_eq!(app.page(), "1000\n");
}

#[test]
fn process_is_that_of_the_image_and_the_fly_toml_together() {
    require!(root);
    require!("busybox");
    let mut app = App::new("process");
    let entry = "#!/bin/sh\necho \"$* as $(id -un):$(id -Gn) in $PWD $HOME $A $B $TOKEN $(cat /etc/local /etc/secret)\"\n\
                 [ -z \"$RELEASE_COMMAND\" ] || exit 0\ntrap 'echo stopped by QUIT; exit' QUIT\nwhile :; do sleep 0.1; done\n";
    let process = json!({
        "Entrypoint": ["entry"], "Cmd": ["default"], "Env": ["A=image", "B=image", "PATH=/opt:/bin"], "WorkingDir": "/work",
        "User": "web", "StopSignal": "SIGQUIT",
    });
    app.layout.add("1", process, &[&Layer::busybox().program("opt/entry", entry).bytes()]);
    app.write("local.txt", "from-disk,");
    app.write(
        "fly.toml",
        "app = \"process\"\nprimary_region = \"iad\"\n[env]\nB = \"file\"\n[deploy]\nrelease_command = \"migrate\"\n\
         [[files]]\nguest_path = \"/etc/local\"\nlocal_path = \"local.txt\"\n\
         [[files]]\nguest_path = \"/etc/secret\"\nsecret_name = \"TOKEN\"\n",
    );
    app.skein(&["apps", "create", "process"]).expect_success();
    app.skein(&["secrets", "set", "TOKEN=aGk="]).expect_success();
    let deployed = app.deploy("1");
    assert!(deployed.status.success() && deployed.stderr.contains("  migrate as web"), "{deployed:#?}");
    app.expect_log("default as web:web staff in /work /home/web image file aGk= from-disk,hi");
    let status = app.skein(&["machines", "status", &app.machine()]).expect_success();
    assert!(
        status.contains(&format!("digest: {}", json_string(&app.layout.descriptor("1")["digest"]))),
        "{status}"
    );
    app.skein(&["machines", "stop", &app.machine()]).expect_success();
    app.expect_log("stopped by QUIT");
    app.skein(&["deploy", "--image", &app.layout.name("1"), "--", "given"]).expect_success();
    app.expect_log("given as web");
}

#[test]
fn root_of_an_image_owns_its_files_and_nothing_of_the_server() {
    require!(root);
    require!("busybox");
    let mut app = App::new("rooted").untrusted();
    app.add_site("1");
    app.write("fly.toml", fly_toml("rooted", "[mounts]\nsource = \"data\"\ndestination = \"/data\""));
    app.deploy("1").expect_success();
    let script = "touch /new /data/kept; chown web /new /data/kept; su web -c 'id -un; echo x > /data/kept'; test -S /.fly/api";
    assert_eq!(app.exec(script).expect_success(), "web\n");
    let map = app.exec("cat /proc/self/uid_map").expect_success();
    assert!(map.split_whitespace().nth(1).unwrap().parse::<u32>().unwrap() > 1 << 30, "{map}");
    for forbidden in [
        "mount -t tmpfs x /tmp",
        "mknod /disk b 8 0",
        "unshare -U true",
        "ip link set eth0 down",
        "ls /usr/bin/python3",
    ] {
        assert!(!app.exec(forbidden).status.success(), "{forbidden}");
    }
    for verb in ["suspend", "start"] {
        app.skein(&["machines", verb, &app.machine()]).expect_success();
    }
    app.exec("test -e /new").expect_success();
    app.skein(&["machines", "restart", &app.machine()]).expect_success();
    assert_eq!(app.exec("test ! -e /new; stat -c %U /data/kept").expect_success(), "web\n");
    let console = app.skein(&["ssh", "console", "-C", "cat /www/index.html"]).expect_success();
    assert_eq!(console.trim(), "1");
}

#[test]
fn volume_stays_writable_when_its_machine_moves_to_an_image_and_back() {
    require!(root);
    require!("busybox");
    let mut app = App::new("mover");
    app.layout.add("1", json!({"User": "web"}), &[&Layer::busybox().bytes()]);
    app.write("fly.toml", "app = \"mover\"\nkill_signal = \"SIGKILL\"\nprimary_region = \"iad\"\n[mounts]\nsource = \"data\"\ndestination = \"/data\"");
    let image = app.layout.name("1");
    for (word, options) in [("a", vec![]), ("b", vec!["--image", &image]), ("c", vec![])] {
        let script = format!("printf {word} >> /data/file; exec sleep 600");
        app.skein(&[&["deploy"], &options[..], &["--", "sh", "-ec", &script]].concat()).expect_success();
    }
    assert_eq!(app.exec("cat /data/file").expect_success(), "abc");
}

#[test]
fn bad_images_are_refused_and_the_old_version_keeps_running() {
    require!(root);
    require!("busybox");
    let mut app = App::new("careful");
    app.add_site("good");
    app.deploy("good").expect_success();
    let base = Layer::busybox().bytes();
    let outside = app.directory.join("outside");
    let short = Layer::new().file("big", [1; 9_000]).bytes()[..4_000].to_vec();
    let cases = [
        ("short", web_server(), short, "ends early"),
        ("above", web_server(), Layer::new().file("../../outside", "x").bytes(), "outside"),
        (
            "linked",
            web_server(),
            Layer::new().entry("l", EntryType::Link, (0o644, 0), b"../../../etc/shadow").bytes(),
            "shadow",
        ),
        (
            "device",
            web_server(),
            Layer::new().entry("disk", EntryType::Block, (0o666, 0), b"").bytes(),
            "device",
        ),
        ("foreign", json!({"architecture": "s390x"}), Vec::new(), "s390x"),
        ("stranger", json!({"User": "nobody-here", "Cmd": ["true"]}), Layer::new().bytes(), "nobody-here"),
        ("silent", json!({}), Layer::new().bytes(), "no ENTRYPOINT and no CMD"),
    ];
    for (tag, process, layer, message) in cases {
        app.layout.add(tag, process, &[&base, &layer]);
        let error = app.deploy(tag).refused();
        assert!(error.contains(message), "{tag}: {error}");
    }
    let manifest = app.add_site("forged");
    let layer = app.layout.blob_path(&manifest["layers"][1]);
    fs::write(&layer, fs::read(&layer).unwrap().iter().map(|byte| !byte).collect::<Vec<_>>()).unwrap();
    let error = app.deploy("forged").refused();
    assert!(error.contains("digest"), "{error}");
    app.write("big", "");
    fs::File::options().write(true).open(app.directory.join("big")).unwrap().set_len(5 << 30).unwrap();
    let error = app.skein(&["deploy", "--copy", "--", "true"]).refused();
    assert!(error.contains("2 GiB") && error.contains(".dockerignore"), "{error}");
    assert_eq!(app.page(), "good");

    let through_link =
        Layer::new().symlink("l", app.directory.to_str().unwrap()).file("l/outside", "x").bytes();
    app.layout.add("through", web_server(), &[&base, &through_link]);
    app.deploy("through");
    assert!(!outside.exists());
}

#[test]
fn copies_of_a_directory_are_private_and_leave_out_what_is_ignored() {
    require!(root);
    let app = App::new("copied");
    app.write(".dockerignore", "\u{feff}*.key\r\n");
    app.write("secret.key", "x");
    app.write("run.sh", "mkdir pid; echo $FLY_REGION * > index.html; exec python3 -m http.server 8080");
    app.skein(&["deploy", "--copy", "--regions", "iad,lhr", "--", "sh", "-e", "run.sh"]).expect_success();
    for region in ["iad", "lhr"] {
        let page = app.cluster.get("copied", &format!("{region}-1"), "/").text();
        assert_eq!(page, format!("{region} fly.toml pid run.sh\n"));
    }
    assert!(!app.directory.join("pid").exists());
    let in_place = app.skein(&["deploy", "--", "python3", "-m", "http.server", "8080"]);
    assert!(in_place.stderr.contains("2 Machines share the app's directory; --build"), "{in_place:#?}");
    assert!(app.page().contains("secret.key"));
}

#[test]
fn statics_have_ranges_and_validators_and_stay_inside_the_machine() {
    require!(root);
    require!("busybox");
    let mut app = App::new("statics");
    let files = Layer::new().file("public/a b.css", "0123456789").symlink("public/link", "/etc/passwd");
    let files = files.file("www/static/own", "from the app").symlink("public/up", "/etc").bytes();
    app.layout.add("1", web_server(), &[&Layer::busybox().bytes(), &files]);
    app.write(
        "fly.toml",
        fly_toml("statics", "[[statics]]\nguest_path = \"/public\"\nurl_prefix = \"/static/\""),
    );
    app.deploy("1").expect_success();
    for node in ["iad-1", "lhr-1"] {
        let at = app.cluster.dedicated_endpoint("statics", node);
        let file = || Request::get(at, "/static/a%20b.css?v=1");
        let whole = file().expect_success();
        assert_eq!(
            (whole.text().as_str(), &whole.header("content-type").unwrap()[..8]),
            ("0123456789", "text/css")
        );
        let part = file().header("range", "bytes=2-4").reply();
        assert_eq!((part.status, part.text().as_str()), (206, "234"));
        assert_eq!(file().header("if-none-match", whole.header("etag").unwrap()).reply().status, 304);
        assert_eq!(Request::get(at, "/static/own").expect_success().text(), "from the app");
        for path in ["link", "up/passwd", "../etc/passwd", "%2e%2e/etc/passwd", "..%2fetc%2fpasswd"] {
            let reply = Request::get(at, &format!("/static/{path}")).reply();
            assert!(reply.status >= 400 && !reply.text().contains("root:"), "{path}: {reply:?}");
        }
    }
}

#[test]
fn portable_cluster_refuses_images_and_a_missing_builder_is_named() {
    require!(root);
    let portable = App::of(Cluster::shared(ONE_NODE), "portable");
    let error = portable.skein(&["deploy", "--image", "nginx"]).refused();
    assert!(error.contains("`portable`"), "{error}");
    portable.skein(&["apps", "create", "portable"]).expect_success();
    let body = json!({"config": {"image": "nginx"}}).to_string();
    let reply = portable.cluster.api("POST", "/v1/apps/portable/machines").body(body).reply();
    assert!(reply.status >= 400 && reply.text().contains("portable"), "{}", reply.text());

    let app = App::new("unbuilt");
    app.write("Dockerfile", "FROM scratch\nCMD [\"/usr/local/bin/only-in-the-image\"]\n");
    let mut deploy = app.command(&["deploy"]);
    let error = run(deploy.env_remove("SKEIN_BUILDER").env("PATH", Path::new("/missing")), TIMEOUT).refused();
    assert!(error.contains("Docker, Podman or Buildah"), "{error}");
}
