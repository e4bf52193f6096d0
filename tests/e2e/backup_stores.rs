//! Backups of one node to a bucket that is busy, full or silent, and a node that is killed meanwhile.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use serde_json::{Value, json};

use crate::support::cluster::{COMMAND_TIMEOUT, TestEnvironment, json_string};
use crate::support::node::Node;
use crate::support::process::{ChildGuard, CommandResult, run};
use crate::support::servers::{directory_of, first_node};
use crate::support::{Request, TIMEOUT, eventually};

/// A node with the app `shop`, whose volume has a file that stays and the file `orders`. It keeps two backups.
struct Shop {
    node: Node,
    volume: String,
    bucket: SocketAddr,
    _bucket: ChildGuard,
    environment: TestEnvironment,
}

impl Shop {
    fn open() -> Self {
        let environment = TestEnvironment::new();
        let port_file = environment.path().join("port");
        let mut python = Command::new("python3");
        python.args(["-c", include_str!("../support/bucket.py")]).stdout(File::create(&port_file).unwrap());
        let _bucket = ChildGuard::start(&mut python);
        let port = eventually("the bucket listens", TIMEOUT, || {
            fs::read_to_string(&port_file).unwrap().trim().parse()
        });
        let node = first_node(&environment, "");
        node.call_as_operator("POST", "/v1/apps", json!({"app_name": "shop", "org_slug": "personal"}));
        let volume =
            node.call_as_operator("POST", "/v1/apps/shop/volumes", json!({"name": "data", "region": "iad"}));
        let bucket = ([127, 0, 0, 1], port).into();
        let shop = Self { node, volume: json_string(&volume["id"]), bucket, _bucket, environment };
        fs::create_dir_all(shop.volumes().join(&shop.volume)).unwrap();
        fs::write(shop.volumes().join(&shop.volume).join("catalog"), "stays").unwrap();
        shop.skein("backup setup --to s3://bucket/shop --every never --keep 2").expect_success();
        shop
    }

    fn volumes(&self) -> PathBuf {
        directory_of(&self.environment, "iad").join("data/volumes")
    }

    fn command(&self, line: &str) -> Command {
        let mut command = self.environment.command();
        command.args(line.split(' ')).envs([
            ("SKEIN_API_URL", format!("http://{}", self.node.api).as_str()),
            ("SKEIN_API_TOKEN", self.node.operator.trim()),
            ("AWS_ENDPOINT_URL_S3", &format!("http://{}", self.bucket)),
            ("AWS_ACCESS_KEY_ID", "id"),
            ("AWS_SECRET_ACCESS_KEY", "secret"),
            ("AWS_SESSION_TOKEN", "today"),
        ]);
        command
    }

    fn skein(&self, line: &str) -> CommandResult {
        run(&mut self.command(line), COMMAND_TIMEOUT)
    }

    #[track_caller]
    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.skein(&format!("{line} --json")).expect_success()).unwrap()
    }

    fn write(&self, orders: &str) {
        fs::write(self.volumes().join(&self.volume).join("orders"), orders).unwrap();
    }

    fn back_up(&self, orders: &str) -> CommandResult {
        self.write(orders);
        self.skein("backup create")
    }

    fn fail(&self, fault: Value) {
        Request::new("PUT", self.bucket, "/fault").body(fault.to_string()).expect_success();
    }

    fn has_failed(&self) -> bool {
        Request::get(self.bucket, "/fault").expect_success().text() != "0"
    }

    /// Heals the bucket, and restores the file `orders` of each backup without gaps, the oldest first.
    #[track_caller]
    fn restore_all(&self) -> Vec<String> {
        self.fail(json!({}));
        let restore = |backup: &Value| {
            let restored =
                self.json(&format!("backup restore {} --volume {}", json_string(&backup["id"]), self.volume));
            let directory = self.volumes().join(json_string(&restored["copies"][0]["id"]));
            assert_eq!(fs::read_to_string(directory.join("catalog")).unwrap(), "stays");
            let orders = fs::read_to_string(directory.join("orders")).unwrap();
            let path = format!("/v1/apps/shop/volumes/{}", directory.file_name().unwrap().display());
            self.node.call_as_operator("DELETE", &path, Value::Null);
            orders
        };
        let backups = self.json("backup list");
        backups.as_array().unwrap().iter().filter(|backup| backup["gaps"][0].is_null()).map(restore).collect()
    }

    /// Returns when the command waits for the answer to such a request.
    fn hold(&self, line: &str, methods: &[&str], path: &str) -> ChildGuard {
        self.fail(json!({"methods": methods, "path": path, "status": 0}));
        let command = ChildGuard::start(self.command(line).stdout(Stdio::null()).stderr(Stdio::null()));
        eventually("the bucket has the request", COMMAND_TIMEOUT, || {
            self.has_failed().then_some(()).ok_or(line)
        });
        command
    }

    fn kill_and_start(mut self) -> Self {
        drop(self.node);
        self.node = first_node(&self.environment, "");
        self
    }
}

#[test]
fn busy_store_is_waited_for_and_other_refusals_are_named() {
    require!("python3");
    let shop = Shop::open();
    let mut expired = shop.command("backup setup --to s3://bucket/shop");
    let error = run(expired.env("AWS_SESSION_TOKEN", "yesterday"), COMMAND_TIMEOUT).refused();
    assert!(error.contains("The token has expired"), "{error}");

    shop.fail(json!({"methods": ["PUT"], "path": "/index/", "times": 5, "status": 503}));
    shop.back_up("1").expect_success();
    assert!(shop.has_failed());

    shop.fail(json!({"methods": ["PUT"], "path": "/data/", "status": 507}));
    for _ in 0..3 {
        let failed = shop.back_up("lost");
        assert!(!failed.status.success() && failed.stderr.contains("it is full"), "{failed:?}");
    }
    assert_eq!(shop.restore_all(), ["1"]);

    shop.fail(json!({"methods": ["POST", "DELETE"], "status": 403}));
    shop.back_up("2").expect_success();
    let third = shop.back_up("3");
    assert!(third.status.success() && third.stderr.contains("old backups were not removed"), "{third:?}");
    assert_eq!(shop.restore_all(), ["1", "2", "3"]);
}

#[test]
fn setup_names_each_operation_that_does_not_work() {
    require!("python3");
    let shop = Shop::open();
    let setup = "backup setup --to s3://bucket/other";
    for (methods, path, operation) in [
        (["PUT"], "", "writing an object fails"),
        (["GET"], ".whole", "reading an object fails"),
        (["GET"], ".aborted", "asking for an object that does not exist fails"),
        (["GET"], "list-type", "listing objects fails"),
        (["POST"], "", "a multipart upload fails"),
    ] {
        shop.fail(json!({"methods": methods, "path": path, "status": 403}));
        let error = shop.skein(setup).refused();
        assert!(error.contains(operation) && error.matches(" fails").count() == 1, "{error}");
    }
    assert_eq!(shop.json("backup setup")["location"], "s3://bucket/shop", "the plan stays");

    shop.fail(json!({"methods": ["DELETE"], "status": 403}));
    let output = shop.skein(setup).expect_success();
    assert!(
        output.contains("old backups will stay") && output.contains("failed uploads will stay"),
        "{output}"
    );
    shop.fail(json!({}));
    assert!(!shop.skein(setup).expect_success().contains("will stay"));
    let output = shop.skein("backup setup --to s3://bucket/versioned").expect_success();
    assert!(output.contains("keeps deleted objects as versions"), "{output}");
}

#[test]
fn endpoint_may_name_the_bucket() {
    require!("python3");
    let shop = Shop::open();
    let mut setup = shop.command("backup setup --to s3://bucket/named");
    run(setup.env("AWS_ENDPOINT_URL_S3", format!("http://{}/bucket/", shop.bucket)), COMMAND_TIMEOUT)
        .expect_success();
    shop.back_up("1").expect_success();
    assert_eq!(shop.restore_all(), ["1"]);
}

#[test]
fn backup_and_prune_can_end_after_any_change_of_the_store() {
    require!("python3");
    let shop = Shop::open();
    for changes in 0.. {
        shop.back_up(&format!("old {changes}")).expect_success();
        shop.back_up(&format!("good {changes}")).expect_success();
        shop.fail(json!({"methods": ["PUT", "POST", "DELETE"], "after": changes, "status": 403}));
        let is_made = shop.back_up(&format!("new {changes}")).status.success();
        let is_cut = shop.has_failed();

        let newest = if is_made { ["good", "new"] } else { ["old", "good"] };
        let restored = shop.restore_all();
        assert!(restored.ends_with(&newest.map(|word| format!("{word} {changes}"))), "{restored:?}");
        if !is_cut {
            assert!(changes > 10 && restored.len() == 2, "{changes}: {restored:?}");
            break;
        }
    }
}

#[test]
fn node_that_is_killed_during_a_backup_or_a_restore_keeps_nothing_of_it() {
    require!("python3");
    let mut shop = Shop::open();
    shop.back_up("1").expect_success();
    shop.write("lost");
    let _backup = shop.hold("backup create", &["PUT"], "/index/");
    shop = shop.kill_and_start();

    let restore = format!("backup restore --volume {}", shop.volume);
    let _restore = shop.hold(&restore, &["GET"], "/data/");
    assert!(shop.skein(&restore).refused().contains("another restore is under way"));
    shop = shop.kill_and_start();

    assert_eq!(shop.json("volumes list -a shop").as_array().unwrap().len(), 1);
    assert_eq!(shop.restore_all(), ["1"]);
    shop.back_up("2").expect_success();
    assert_eq!(shop.restore_all(), ["1", "2"]);
    eventually("only the volume is left", TIMEOUT, || {
        let counts = ["", "../archives"].map(|name| fs::read_dir(shop.volumes().join(name)).unwrap().count());
        if counts == [1, 0] { Ok(()) } else { Err(counts) }
    });
}

#[test]
fn machine_runs_while_its_backup_waits_for_the_store() {
    require!(root);
    require!("python3");
    let shop = Shop::open();
    let script = "while :; do echo order >> $SKEIN_MOUNT_DATA/orders; sleep 0.01; done";
    let config =
        json!({"init": {"exec": ["sh", "-c", script]}, "mounts": [{"volume": shop.volume, "path": "/data"}]});
    shop.node.call_as_operator("POST", "/v1/apps/shop/machines", json!({"config": config}));
    let size = || fs::metadata(shop.volumes().join(&shop.volume).join("orders")).map(|file| file.len());
    eventually("the Machine writes", TIMEOUT, size);

    let _backup = shop.hold("backup create", &["PUT"], "/data/");

    let before = size().unwrap();
    eventually("it goes on", TIMEOUT, || (size().unwrap() > before).then_some(()).ok_or(before));
    shop.node.stop();
}
