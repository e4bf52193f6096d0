//! Opens what earlier versions have left on a server, in its backups, and in a stopped testbed.

use std::fs;

use crate::support::rig::{BASE_DOMAIN, Host, Rig};

/// The operator's files of the archive `servers`.
const LAPTOP: &str = "/home/laptop/root";
const PROFILE: &str =
    "SKEIN_API_URL=http://127.0.0.1:4280\nSKEIN_API_TOKEN=$(cat /var/lib/skein/operator.token)";

/// An earlier version, and what the archive of its server contains.
struct Version {
    level: u32,
    /// The minute in which the app `notes` wrote its log line.
    logged_at: &'static str,
    backup: &'static str,
    volume: &'static str,
}

const VERSION_0_4: Version = Version {
    level: 4,
    logged_at: "2026-12-31T00:34",
    backup: "20261231T003502937",
    volume: "vol_01mb4rasdk56e6tmx5nv2wk703",
};
const VERSION_0_5: Version = Version {
    level: 5,
    logged_at: "2027-01-03T01:54",
    backup: "20270103T015427583",
    volume: "vol_01mbcm2bn7zbg1tsc2spxqc882",
};

fn unpack(host: &Host, version: &Version, kind: &str, directory: &str) {
    let archive =
        format!("{}/tests/released/{kind}/level-{}.tar.gz", env!("CARGO_MANIFEST_DIR"), version.level);
    host.write("/tmp/archive", fs::read(archive).unwrap());
    host.sh(&format!("tar --numeric-owner -xzf /tmp/archive -C {directory}")).expect_success();
}

/// Starts a server with these directories of the archive.
fn start_server(rig: &Rig, version: &Version, directories: &[&str]) -> Host {
    let server = rig.host("iad", 10);
    unpack(&server, version, "servers", "/home");
    for directory in directories {
        server.sh(&format!("mv /home/server{directory} {directory}")).expect_success();
    }
    server.configure(&format!("bootstrap = true\nbase_domain = {BASE_DOMAIN:?}"), "");
    server.start_node();
    server.write("/root/profile", PROFILE);
    server
}

fn await_level(server: &Host, level: u32) {
    server.until(&format!("curl -s 127.0.0.1:4280/metrics | grep '^skein_cluster_format_level.* {level}$'"));
}

fn expect_apps(server: &Host) {
    server.expect_page(server, "shop", "/", "v2 iad");
    server.until("skein machines list -a notes | grep started");
    server.until("grep -qz '=kept-secret$' /proc/$(pgrep -x note)/environ");
    let with_token = |name: &str, app: &str| {
        server.sh(&format!("SKEIN_API_TOKEN=$(cat {LAPTOP}/{name}.token) skein machines list -a {app}"))
    };
    with_token("notes", "notes").expect_success();
    assert!(!with_token("notes", "shop").status.success());
    server.sh("skein releases rollback -a shop").expect_success();
    server.expect_page(server, "shop", "/", "v1 iad");
}

fn continue_server(version: &Version) {
    require!(root);
    require!("python3");
    let rig = Rig::new();
    let server = start_server(&rig, version, &["/var/lib/skein", "/var/backups"]);
    await_level(&server, skein_model::facts::NEWEST_LEVEL);
    expect_apps(&server);
    let Version { logged_at, backup, volume, .. } = version;
    server.sh(&format!("skein logs -a notes | grep '^{logged_at}.*kept-log'")).expect_success();
    let key = format!("--key {LAPTOP}/.config/skein/*.key");
    // No Machine has the restored volume, so the file in it is that of the backup.
    server.sh(&format!("skein backup restore {backup} --volume {volume} {key}")).expect_success();
    let notes = server.sh("head -qn 1 /var/lib/skein/volumes/*/note").expect_success();
    assert_eq!(notes, "kept-file\nkept-file\n");
    // The daily backup may be overdue, and still be running.
    server.until("skein backup create");
    server.sh(&format!("skein backup verify {key}")).expect_success();
}

fn restore_backup(version: &Version) {
    require!(root);
    require!("python3");
    let rig = Rig::new();
    let server = start_server(&rig, version, &["/var/backups"]);
    server
        .sh(&format!("skein backup restore --from /var/backups/skein --key {LAPTOP}/.config/skein/*.key"))
        .expect_success();
    expect_apps(&server);
}

fn resume_testbed(version: &Version) {
    require!(root);
    require!("python3");
    let rig = Rig::new();
    let laptop = rig.host("laptop", 100);
    unpack(&laptop, version, "testbeds", "/");
    laptop.sh("cd /srv; skein up --detach").expect_success();
    let expect_page = || laptop.until("skein curl -a shop --from iad / | grep -x 'kept-file kept-secret'");
    expect_page();
    laptop.sh("cd /srv; skein deploy -e VERSION=2").expect_success();
    expect_page();
}

/// The testbed's second node never starts, which keeps the cluster at its format level.
fn move_volume_at_earlier_level(version: &Version) {
    require!(root);
    let rig = Rig::new();
    let first = rig.host("iad", 10);
    unpack(&first, version, "testbeds", "/home");
    first.sh("mv /home/root/.local/state/skein/default/nodes/iad-1 /var/lib/skein").expect_success();
    first.configure("", "");
    first.start_node();
    first.write("/root/profile", PROFILE);
    let [from, to] = [("nrt", 20), ("syd", 30)].map(|(region, number)| {
        let server = rig.host(region, number);
        server.join(&first.until("skein node token"), "");
        server
    });
    first.write(
        "/srv/fly.toml",
        "app = 'notes'\nbuild.image = 'skein/hello'\nmounts = { source = 'data', destination = '/data' }",
    );
    first.sh("cd /srv; skein deploy --regions nrt").expect_success();
    from.sh("cd /var/lib/skein/volumes/vol_*; echo 42 > note").expect_success();

    first.sh("skein node remove nrt-1 --move-volumes --to syd-1 --yes").expect_success();
    assert_eq!(to.sh("cat /var/lib/skein/volumes/vol_*/note").expect_success(), "42\n");
    await_level(&first, version.level);
}

#[test]
fn server_of_0_4_keeps_its_apps_and_continues_its_backups() {
    continue_server(&VERSION_0_4);
}

#[test]
fn server_of_0_5_keeps_its_apps_and_continues_its_backups() {
    continue_server(&VERSION_0_5);
}

#[test]
fn backup_of_0_4_is_restored_into_a_new_cluster() {
    restore_backup(&VERSION_0_4);
}

#[test]
fn backup_of_0_5_is_restored_into_a_new_cluster() {
    restore_backup(&VERSION_0_5);
}

#[test]
fn stopped_testbed_of_0_4_resumes_with_its_secret_and_volume() {
    resume_testbed(&VERSION_0_4);
}

#[test]
fn stopped_testbed_of_0_5_resumes_with_its_secret_and_volume() {
    resume_testbed(&VERSION_0_5);
}

#[test]
fn cluster_at_the_level_of_0_4_moves_a_volume_to_a_fresh_node() {
    move_volume_at_earlier_level(&VERSION_0_4);
}

#[test]
fn cluster_at_the_level_of_0_5_moves_a_volume_to_a_fresh_node() {
    move_volume_at_earlier_level(&VERSION_0_5);
}
