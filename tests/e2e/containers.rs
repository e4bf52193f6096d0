//! What programs find in the Machine of an image: what a container has, and with trust what a virtual machine has.

use std::path::Path;
use std::sync::Arc;

use serde_json::json;

use crate::images::App;
use crate::support::cluster::User;
use crate::support::images::Layer;
use crate::support::process::{pids_with_env, program};
use crate::support::{Cluster, TIMEOUT, eventually};

/// A mount whose daemon never answers.
const MOUNT_FUSE: &str =
    "mkdir /mnt; exec 7<> /dev/fuse; mount -t fuse -o fd=7,rootmode=40000,user_id=0,group_id=0 x /mnt";
const SAVING_APP: &str = "trap 'sleep 0.3; echo saved; exit 3' TERM; echo up; while :; do sleep 0.1; done";
/// What only a trusted Machine may do.
const PRIVILEGES: [&str; 5] = [
    MOUNT_FUSE,
    "/usr/local/bin/ip tuntap add tun9 mode tun",
    "sysctl -w net.core.somaxconn=1024",
    "test $(unshare --pid --fork --mount-proc sh -c 'echo $$') = 1",
    "unshare -U true",
];

fn start(app: &mut App, user: &str, script: &str) {
    let ip = program("ip").unwrap().canonicalize().unwrap();
    let layer = Layer::busybox()
        .libraries_of(ip.to_str().unwrap())
        .file("saving", SAVING_APP)
        .program("usr/local/bin/ip", std::fs::read(ip).unwrap());
    app.layout.add("1", json!({"User": user, "Cmd": ["sh", "-ec", script]}), &[&layer.bytes()]);
    app.write(
        "fly.toml",
        format!("app = {:?}\nprimary_region = \"iad\"\n[[restart]]\npolicy = \"never\"", app.name),
    );
    app.deploy("1").expect_success();
}

#[test]
fn process_1_holds_only_the_log_and_the_usual_devices_work() {
    require!(root);
    require!("busybox", "ip");
    let mut app = App::new("contained").untrusted();
    start(
        &mut app,
        "root",
        "echo from cron > /proc/1/fd/1; chown web /dev/stdout; echo $FLY_IMAGE_REF; exec sleep 600",
    );
    app.expect_log("from cron");
    app.expect_log("registry.fly.io/contained:deployment-");
    let seen = |script| app.exec(script).expect_success();
    assert_eq!(
        seen("echo $(ls /proc/1/fd) $(wc -c < /proc/1/environ) $(grep CapBnd /proc/1/status)"),
        "0 1 2 0 CapBnd: 0000000000000020\n"
    );
    assert!(!seen("ps").contains("machine-init"));
    seen(
        "cd /dev; ls null zero full random urandom tty ptmx pts shm mqueue fd stdin; ln -s /tmp/socket log; cat /etc/mtab",
    );
    seen("ping -c 1 -W 10 127.0.0.1; ping -c 1 -W 10 $FLY_PRIVATE_IP; ping -c 1 -W 10 $(hostname)");
    seen("(sleep 0.1 &); sleep 1; ! ps -o stat | grep Z");
    for script in PRIVILEGES {
        assert!(!app.exec(script).status.success(), "{script}");
    }
}

#[test]
fn exit_code_of_the_app_is_kept_behind_a_shell() {
    require!(root);
    require!("busybox", "ip");
    let mut app = App::new("shelled");
    start(&mut app, "web", "sh /saving; exit");
    app.expect_log("up");
    let machine = app.machine();
    app.skein(&["machines", "stop", "--signal", "SIGTERM", &machine]).expect_success();
    app.expect_log("saved");
    eventually("the exit is recorded", TIMEOUT, || {
        let events = app.cluster.machines("shelled")[0]["events"].to_string();
        if events.contains("\"exit_code\":3") { Ok(()) } else { Err(events) }
    });
}

#[test]
fn trusted_machine_has_its_own_kernel_objects_and_nothing_of_others() {
    require!(root);
    require!("busybox", "ip");
    let cluster = Cluster::up_as_user(User::Root, &["--regions", "iad", "--no-demo"]);
    let mut app = App::of(Arc::new(cluster), "trusted");
    start(&mut app, "root", "exec sleep 600");
    let server_setting = || std::fs::read_to_string("/proc/sys/net/core/somaxconn").unwrap();
    let before = server_setting();
    for script in PRIVILEGES {
        app.exec(script).expect_success();
    }
    assert_eq!(server_setting(), before);
    for script in ["mknod /disk b 8 0", "umount /proc", "umount /dev/null", "mount -o remount,rw /sys"] {
        assert!(!app.exec(script).status.success(), "{script}");
    }

    // The node's name server answers the Machine's own address, and no other that the Machine takes.
    let ping = |source: &str, seconds: u8| app.exec(&format!("ping -c 1 -W {seconds} -I {source} fdaa::3"));
    ping("$FLY_PRIVATE_IP", 20).expect_success();
    app.exec("/usr/local/bin/ip address add fdaa:0:9::9/128 dev eth0 nodad").expect_success();
    assert!(!ping("fdaa:0:9::9", 2).status.success());

    // Its own firewall rules and routes would know no link to a hub, so only its neighbour gets one.
    app.cluster
        .skein(&["machines", "run", "-a", "trusted", "-r", "iad", "--", "sleep", "600"])
        .expect_success();
    eventually("the neighbour has a link", TIMEOUT, || {
        let linked = app.cluster.metric_sum("iad-1", "skein_hub_machines");
        if linked > 0.0 { Ok(()) } else { Err(linked) }
    });
    assert_eq!(app.cluster.metric_sum("iad-1", "skein_hub_machines"), 1.0);
}

#[test]
fn machine_stops_while_its_processes_wait_for_fuse() {
    require!(root);
    require!("busybox", "ip");
    assert!(Path::new("/dev/fuse").exists(), "the kernel has FUSE");
    let cluster = Cluster::up_as_user(User::Root, &["--regions", "iad", "--no-demo"]);
    let mut app = App::of(Arc::new(cluster), "hanging");
    start(&mut app, "root", &format!("{MOUNT_FUSE}; ls /mnt & cat /mnt/file & echo waiting; exec sleep 600"));
    app.expect_log("waiting");
    let machine = app.machine();
    app.cluster.api("GET", &format!("/v1/apps/hanging/machines/{machine}/ps")).expect_success();
    app.cluster.api("GET", "/metrics").expect_success();
    app.skein(&["machines", "destroy", "--force", &machine]).expect_success();
    eventually("all processes have ended", TIMEOUT, || {
        let left = pids_with_env("FLY_MACHINE_ID", &machine);
        if left.is_empty() { Ok(()) } else { Err(left) }
    });
}
