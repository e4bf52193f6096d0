//! Volumes move between nodes while their apps serve, and no failure of a move loses a write.

use std::fs;
use std::thread::scope;

use serde_json::json;

use crate::images::App;
use crate::support::cluster::{User, json_string};
use crate::support::disk::Disk;
use crate::support::images::{Layer, fly_toml};
use crate::support::process::CommandResult;
use crate::support::{Cluster, Request, TIMEOUT, eventually};

/// Serves its volume, in which it notes the region of each start. With the file `fails`, it crashes in iad.
const SERVER: &str = "echo $FLY_REGION >> /data/starts; [ $FLY_REGION = iad -a -e /data/fails ] && exit 1
exec httpd -f -p 8080 -h /data";

struct Shop {
    /// The volumes of lhr-1. It is unmounted before the cluster's files are removed.
    _disk: Disk,
    app: App,
}

impl Shop {
    /// The app has a volume of `megabytes` in lhr, on a disk of 20.
    fn new(megabytes: u32) -> Self {
        let cluster =
            Cluster::up_as_user(User::Root, &["--regions", "iad,lhr", "--no-demo", "--latency", "none"]);
        let disk = Disk::new(&cluster.data_dir("lhr-1").join("volumes"), 20).unwrap();
        let mut app = App::of(cluster.into(), "shop");
        app.layout.add("1", json!({"Cmd": ["sh", "-c", SERVER]}), &[&Layer::busybox().bytes()]);
        app.write("fly.toml", fly_toml("shop", "[mounts]\nsource = 'data'\ndestination = '/data'"));
        app.skein(&["deploy", "--regions", "lhr", "--image", &app.layout.name("1")]).expect_success();
        let shop = Self { _disk: disk, app };
        shop.inside(&format!("dd if=/dev/urandom of=/data/table bs=1M count={megabytes}"));
        shop
    }

    #[track_caller]
    fn inside(&self, script: &str) -> String {
        let machine = json_string(&self.app.cluster.machines("shop")[0]["id"]);
        self.app.skein(&["machines", "exec", &machine, "--", "sh", "-ec", script]).expect_success()
    }

    fn remove_lhr(&self) -> CommandResult {
        self.app.sh("skein node remove lhr-1 --move-volumes --to iad-1 --yes")
    }

    fn starts(&self) -> String {
        eventually("the app serves", TIMEOUT, || {
            let reply = Request::get(self.app.cluster.dedicated_endpoint("shop", "iad-1"), "/starts").reply();
            if reply.status == 200 { Ok(reply.text()) } else { Err(reply) }
        })
    }

    fn until_copying(&self) {
        eventually("the copy makes progress", TIMEOUT, || {
            let copies = self.app.cluster.api("GET", "/skein/v1/volume_copies").expect_success().json();
            if copies[0]["done_bytes"].as_u64() > Some(0) { Ok(()) } else { Err(copies) }
        });
    }

    fn until_directories(&self, node: &str, count: usize) {
        eventually("nothing is left of other copies", TIMEOUT, || {
            let entries =
                Vec::from_iter(fs::read_dir(self.app.cluster.data_dir(node).join("volumes")).unwrap());
            if entries.len() == count { Ok(()) } else { Err(entries) }
        });
    }
}

#[test]
fn app_serves_and_writes_while_its_volume_leaves_a_nearly_full_disk() {
    require!(root);
    require!("busybox");
    let shop = Shop::new(18);
    let app = &shop.app;
    let original = app.cluster.machines_in("shop", "lhr").remove(0);
    let stranger = app.sh("skein orgs create zoo >&2; skein tokens create -o zoo").expect_success();
    app.sh("skein chaos inject rate iad lhr 2mbit").expect_success();

    scope(|scope| {
        let removal = scope.spawn(|| shop.remove_lhr());
        shop.until_copying();
        let copies = app.cluster.api("GET", "/skein/v1/volume_copies").with_token(stranger.trim());
        assert_eq!(copies.expect_success().json(), json!([]));
        app.sh("skein releases cancel").expect_success();
        assert!(removal.join().unwrap().refused().contains("lhr-1 stays"));
    });
    shop.until_directories("iad-1", 0);

    let (sum, standby) = scope(|scope| {
        let removal = scope.spawn(|| shop.remove_lhr());
        shop.until_copying();
        assert_eq!(shop.starts(), "lhr\n");
        let sum = shop.inside("echo row | dd of=/data/table conv=notrunc; md5sum /data/table");
        let standby = [
            "machines",
            "run",
            "skein/hello",
            "-a",
            "shop",
            "-r",
            "iad",
            "--json",
            "--standby-for",
            &original,
        ];
        let standby = json_string(&app.cluster.skein_json(&standby)["id"]);
        app.sh("skein chaos heal").expect_success();
        removal.join().unwrap().expect_success();
        (sum, standby)
    });

    let successor = app.cluster.machines_in("shop", "iad").into_iter().find(|id| *id != standby).unwrap();
    eventually("the standby watches the successor", TIMEOUT, || {
        let machine =
            app.cluster.api("GET", &format!("/v1/apps/shop/machines/{standby}")).expect_success().json();
        let watched = &machine["config"]["metadata"][format!("skein_successor_of_{original}")];
        if *watched == successor && machine["state"] == "created" { Ok(()) } else { Err(machine) }
    });
    app.skein(&["machines", "destroy", &standby, "--force"]).expect_success();
    assert_eq!(shop.inside("md5sum /data/table"), sum);
    assert_eq!(shop.starts(), "lhr\niad\n");
    shop.until_directories("iad-1", 1);
}

#[test]
fn writes_of_a_failing_successor_are_copied_back_or_else_both_volumes_stay() {
    require!(root);
    require!("busybox");
    let shop = Shop::new(1);
    shop.inside("touch /data/fails");

    let undone = shop.remove_lhr().refused();

    assert!(undone.contains("its writes are copied back"), "{undone}");
    let starts = shop.starts();
    assert!(starts.starts_with("lhr\niad\n") && starts.ends_with("iad\nlhr\n"), "{starts}");
    shop.until_directories("iad-1", 0);
    shop.until_directories("lhr-1", 1);

    // The disk has no room for the way back.
    shop.inside("dd if=/dev/zero of=/data/table bs=1M count=12");
    let stuck = shop.remove_lhr().refused();

    let volumes = shop.app.cluster.skein_json(&["volumes", "list", "-a", "shop", "--json"]);
    let (_, named) = stuck.split_once("both volumes stay").expect(&stuck);
    assert!([0, 1].iter().all(|index| named.contains(&json_string(&volumes[index]["id"]))), "{stuck}");
}

#[test]
fn copy_outlasts_an_outage_and_its_successor_gets_the_state_of_the_pause() {
    require!(root);
    require!("busybox");
    let shop = Shop::new(18);
    let app = &shop.app;
    let original = app.cluster.machines_in("shop", "lhr").remove(0);
    app.sh("skein chaos inject rate iad lhr 2mbit").expect_success();

    scope(|scope| {
        let removal = scope.spawn(|| shop.remove_lhr());
        shop.until_copying();
        app.sh(&format!("skein machines stop {original}; skein chaos inject partition iad lhr"))
            .expect_success();
        eventually("the node counts as dead", TIMEOUT, || {
            let nodes = app.cluster.api_at("iad-1", "GET", "/skein/v1/nodes").expect_success().json();
            if nodes[1]["alive"] == false { Ok(()) } else { Err(nodes) }
        });
        app.sh("skein chaos heal").expect_success();
        removal.join().unwrap().expect_success();
    });

    assert_eq!(app.cluster.machines("shop")[0]["state"], "stopped");
    assert_eq!(shop.starts(), "lhr\niad\n");
}

#[test]
fn volume_without_a_machine_is_reserved_until_its_move_ends() {
    require!(root);
    require!("busybox");
    let shop = Shop::new(18);
    let app = &shop.app;
    let volume = json_string(&app.cluster.machines("shop")[0]["config"]["mounts"][0]["volume"]);
    app.sh("skein scale count 0; skein chaos inject rate iad lhr 2mbit").expect_success();
    let job = format!("skein machines run skein/hello -r lhr --volume {volume}:/data");

    scope(|scope| {
        let removal = scope.spawn(|| shop.remove_lhr());
        shop.until_copying();
        for command in [&job, &format!("skein volumes destroy {volume} --yes")] {
            assert!(app.sh(command).refused().contains("moves to another node"));
        }
        app.sh("skein releases cancel").expect_success();
        removal.join().unwrap().refused();
    });

    app.sh(&job).expect_success();
}
