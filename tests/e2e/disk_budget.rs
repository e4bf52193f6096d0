//! Apps that write more than their share of a node's disk.

use std::fs;
use std::process::Command;

use serde_json::{Value, json};

use crate::support::cluster::{TestEnvironment, json_string};
use crate::support::disk::Disk;
use crate::support::images::{Layer, Layout};
use crate::support::node::Node;
use crate::support::process::{CommandResult, run};
use crate::support::servers::{directory_of, first_node, joined_node_with, skein_at};
use crate::support::{Request, TIMEOUT, eventually};

/// Nodes in iad and perhaps lhr, of which the last has a disk of its own and a Machine of `noisy` with a volume.
struct Servers {
    nodes: Vec<Node>,
    region: &'static str,
    layout: Layout,
    _disk: Disk,
    environment: TestEnvironment,
}

impl Servers {
    fn new(region: &'static str, mebibytes: u32, settings: &str) -> Self {
        let environment = TestEnvironment::new();
        let _disk = Disk::new(&directory_of(&environment, region).join("data"), mebibytes).unwrap();
        let settings = &format!("isolation = 'netns'\n{settings}");
        let mut nodes = vec![first_node(&environment, settings)];
        nodes.extend((region != "iad").then(|| joined_node_with(&environment, &nodes[0], region, settings)));
        let layout = Layout::new(environment.path().join("image"));
        let mut servers = Self { nodes, region, layout, _disk, environment };
        servers.deploy(Layer::new().file("old", "old"));
        servers
    }

    fn deploy(&mut self, top: Layer) {
        let base = Layer::busybox().file("library", vec![1; 8 << 20]);
        self.layout.add("1", json!({"Cmd": ["sleep", "600"]}), &[&base.bytes(), &top.bytes()]);
        let config = self.environment.path().join("fly.toml");
        fs::write(
            &config,
            "app = 'noisy'\nkill_signal = 'SIGKILL'\n[mounts]\nsource = 'data'\ndestination = '/data'",
        )
        .unwrap();
        let image = self.layout.name("1");
        self.skein(&["deploy", "-c", config.to_str().unwrap(), "--regions", self.region, "--image", &image])
            .expect_success();
    }

    fn skein(&self, args: &[&str]) -> CommandResult {
        skein_at(&self.environment, &self.nodes[0], args)
    }

    fn machine(&self) -> Value {
        let get = |path: &str| {
            self.nodes[0].call_as_operator("GET", &format!("/v1/apps/noisy/machines{path}"), Value::Null)
        };
        get(&format!("/{}", json_string(&get("")[0]["id"])))
    }

    fn exec(&self, script: &str) -> String {
        self.skein(&["machines", "exec", &json_string(&self.machine()["id"]), "--", "sh", "-ec", script])
            .expect_success()
    }

    fn in_background(&self, script: &str) {
        self.exec(&format!("setsid sh -c '{script}' > /dev/null 2>&1 &"));
    }

    fn used_mebibytes(&self) -> u64 {
        let data = directory_of(&self.environment, self.region).join("data");
        let table = run(Command::new("df").args(["-m", "--output=used"]).arg(data), TIMEOUT).expect_success();
        table.split_whitespace().last().unwrap().parse().unwrap()
    }

    #[track_caller]
    fn expect_room(&self) {
        eventually("the space is back", TIMEOUT * 2, || match self.used_mebibytes() {
            ..40 => Ok(()),
            used => Err(used),
        });
    }
}

#[track_caller]
fn expect_text(expected: &str, text: impl Fn() -> String) {
    eventually(expected, TIMEOUT * 2, || {
        Some(text()).filter(|text| !text.contains(expected)).map_or(Ok(()), Err)
    });
}

#[test]
fn machine_that_eats_the_reserve_is_ended_even_if_its_file_has_no_name() {
    require!(root);
    require!("busybox");
    let servers = Servers::new("iad", 64, "");
    servers.in_background("exec > /tmp/log; rm /tmp/log; sleep 1; cat /dev/zero; sleep 600");
    expect_text("the rest of the node's disk is reserved", || servers.machine()["events"].to_string());
    servers.expect_room();
    expect_text("started", || json_string(&servers.machine()["state"]));
}

#[test]
fn volume_beyond_its_size_is_reported_and_a_layer_beyond_its_limit_ends_the_machine() {
    require!(root);
    require!("busybox");
    let servers = Servers::new("iad", 2_000, "[machines]\ndefault_rootfs_gb = 1");
    servers.exec("fallocate -l 1100000000 /data/large");
    expect_text("beyond its size", || servers.skein(&["volumes", "list", "-a", "noisy"]).expect_success());
    let metrics = Request::get(servers.nodes[0].api, "/metrics").expect_success().text();
    assert!(
        metrics.lines().any(|line| line.starts_with("fly_volume_used_pct") && line.contains("} 102.")),
        "{metrics}"
    );

    servers.in_background("rm /data/large; fallocate -l 1100000000 /tmp/large");

    expect_text("more than 1 GB outside its volumes", || servers.machine()["events"].to_string());
    servers.expect_room();
}

fn disk_that_a_volume_has_filled_is_mended(region: &'static str) {
    require!(root);
    require!("busybox");
    let servers = Servers::new(region, 64, "");
    servers.skein(&["apps", "create", "quiet"]).expect_success();
    let machine = servers.machine();
    let id = json_string(&machine["id"]);
    servers.in_background("sleep 1; while :; do cat /dev/zero >> /data/log; sleep 0.1; done");
    expect_text("100 %", || servers.skein(&["node", "list"]).expect_success());
    let change = || servers.skein(&["secrets", "set", "KEY=new", "-a", "quiet"]);
    let changed = change();
    assert_eq!(changed.status.success(), servers.nodes.len() > 1, "{changed:?}");
    assert!(!servers.machine()["events"].to_string().contains("out_of_disk"));

    servers.skein(&["machines", "stop", &id, "-a", "noisy"]).expect_success();
    servers.skein(&["machines", "destroy", &id, "-a", "noisy"]).expect_success();
    let volume = json_string(&machine["config"]["mounts"][0]["volume"]);
    servers.skein(&["volumes", "destroy", &volume, "-a", "noisy", "--yes"]).expect_success();

    servers.expect_room();
    change().expect_success();
}

#[test]
fn disk_that_a_volume_has_filled_is_mended_on_a_single_node() {
    disk_that_a_volume_has_filled_is_mended("iad");
}

#[test]
fn disk_that_a_volume_has_filled_stays_local_and_is_mended_through_another_node() {
    disk_that_a_volume_has_filled_is_mended("lhr");
}

#[test]
fn small_change_of_an_image_takes_little_disk_and_the_earlier_image_stays_for_its_release() {
    require!(root);
    require!("busybox");
    let mut servers = Servers::new("iad", 128, "");
    let first_image = json_string(&servers.machine()["image_ref"]["digest"]);
    let before = servers.used_mebibytes();

    servers.deploy(Layer::new().file("new", "new").file("bin/.wh.vi", ""));

    assert!(servers.used_mebibytes() < before + 4, "{before} became {}", servers.used_mebibytes());
    assert_eq!(
        servers.exec("[ ! -e /old ]; [ ! -e /bin/vi ]; cat /new; wc -c < /library; : > /library"),
        "new8388608\n"
    );
    let error = servers.skein(&["images", "remove", &first_image, "-a", "noisy"]).refused();
    assert!(error.contains("release"), "{error}");
    servers.skein(&["releases", "rollback", "-a", "noisy"]).expect_success();
    assert_eq!(servers.exec("[ ! -e /new ]; cat /old; wc -c < /library"), "old8388608\n");
}
