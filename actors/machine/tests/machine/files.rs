//! The files and devices that a Machine with its own namespaces can access, and the privileges of
//! its programs.
//!
//! These tests need root, which CI has. Without root they are skipped.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use skein_machine::privileged::Author;
use skein_machine::{Exec, MachinesConfig};
use skein_model::MachineId;
use skein_model::isolation::Isolation;
use skein_model::machine::MachineState::Started;
use tempfile::TempDir;

use crate::common::{Node, TEST_TIMEOUT, make_readable_by_all_users, settings, skipped_without_root};

/// A node whose Machines have their own namespaces; `None` without root.
async fn node() -> Option<Node> {
    if !nix::unistd::geteuid().is_root() {
        skipped_without_root("files and devices of a Machine");
        return None;
    }
    Some(Node::with_namespaces(tempfile::tempdir().unwrap(), Duration::ZERO).await)
}

/// Creates a Machine that runs until it is stopped, for use with `exec`.
async fn machine(node: &Node, config: Value) -> MachineId {
    let id = node.script("exec tail -f /dev/null", config).await.id;
    node.wait_for_state(id, Started).await;
    id
}

/// The configuration of a Machine whose programs run as root.
fn as_root() -> Value {
    json!({"metadata": {"skein_user": "root"}})
}

/// Runs a shell script in a Machine, and returns its output and errors.
async fn run(node: &Node, id: MachineId, script: &str) -> String {
    let command = ["sh", "-c", &format!("exec 2>&1; {script}")].map(str::to_owned).to_vec();
    let result = node
        .machines
        .exec(id, Exec { command, stdin: Vec::new(), timeout: TEST_TIMEOUT, author: Author::Operator })
        .await
        .unwrap();
    String::from_utf8(result.stdout).unwrap()
}

#[tokio::test]
async fn machines_share_no_memory_terminals_queues_or_temporary_files() {
    let Some(node) = node().await else { return };
    let [one, other] = [machine(&node, json!({})).await, machine(&node, json!({})).await];
    let name = format!("skein-test-{one}");
    let paths = format!("/dev/shm/{name} /dev/mqueue/{name} /tmp/{name}");
    // `script` allocates a terminal while its command runs.
    let create = format!(
        "touch {paths} && (setsid script -qc 'tail -f /dev/null' /dev/null &) && \
                         until [ -e /dev/pts/0 ]; do :; done; ls {paths} /dev/pts/0"
    );
    let created = run(&node, one, &create).await;
    assert_eq!(created.lines().count(), 4, "{created}");
    let visible = run(&node, other, &format!("ls -d {paths} /dev/pts/0 2>/dev/null")).await;
    assert_eq!(visible, "");
    for path in paths.split(' ') {
        assert!(!Path::new(path).exists(), "{path} is on this host");
    }
    node.end().await;
}

#[tokio::test]
async fn machine_does_not_see_the_sockets_of_the_hosts_services() {
    let Some(node) = node().await else { return };
    let path = format!("/run/skein-test-{}", std::process::id());
    let service = UnixListener::bind(&path).unwrap();
    let id = machine(&node, as_root()).await;
    let visible =
        run(&node, id, &format!("ls {path} /run/dbus /run/systemd /run/docker.sock 2>/dev/null")).await;
    fs::remove_file(&path).unwrap();
    drop(service);
    assert_eq!(visible, "");
    node.end().await;
}

#[tokio::test]
async fn app_starts_in_its_working_directory_wherever_that_is() {
    let Some(node) = node().await else { return };
    node.end().await;
    for parent in ["/tmp", "/dev/shm", "/run", "/var/tmp"] {
        let directory = tempfile::tempdir_in(parent).unwrap();
        fs::write(directory.path().join("server.js"), "hello\n").unwrap();
        make_readable_by_all_users(directory.path());
        let dir = tempfile::tempdir().unwrap();
        let working_dir = directory.path().to_owned();
        let settings =
            MachinesConfig { working_dir, isolation: Isolation::Netns, ..settings(dir.path()).await };
        let node = Node::start(dir, settings).await;
        let id = machine(&node, json!({})).await;
        let output = run(&node, id, "pwd; cat server.js").await;
        assert_eq!(output, format!("{}\nhello\n", directory.path().display()));
        node.end().await;
    }
}

#[tokio::test]
async fn machine_cannot_read_its_nodes_files_even_as_root() {
    let Some(node) = node().await else { return };
    let dir = node.dir.path().display().to_string();
    fs::write(node.dir.path().join("operator.token"), "secret").unwrap();
    make_readable_by_all_users(node.dir.path());
    for config in [json!({}), as_root()] {
        let id = machine(&node, config).await;
        // Tries the path itself, the path after unmounting what covers it, and the root directory
        // and open files of PID 1.
        let remove = format!("umount {dir}; unshare --user --map-root-user --mount umount {dir}");
        let read = format!("cat {dir}/* /proc/1/root{dir}/operator.token /proc/1/fd/*{dir}/operator.token");
        let output = run(&node, id, &format!("{remove}; {read}")).await;
        assert!(!output.contains("secret"), "{output}");
        assert_eq!(run(&node, id, &format!("ls -A {dir} 2>/dev/null")).await, "");
    }
    assert_eq!(
        fs::read_to_string(node.dir.path().join("operator.token")).unwrap(),
        "secret",
        "the file of the node is unchanged"
    );
    node.end().await;
}

#[tokio::test]
async fn root_in_a_machine_has_no_disk_access_and_only_its_own_network() {
    let Some(node) = node().await else { return };
    let id = machine(&node, as_root()).await;
    // `test -w` checks the permission without writing.
    let can_write =
        async |path: &str| run(&node, id, &format!("test -w {path} && echo yes || echo no")).await;
    for path in ["/dev/null", "/proc/sys/net/core/somaxconn", "/tmp"] {
        assert_eq!(can_write(path).await, "yes\n", "{path}");
    }
    for path in [
        "/proc/sys/kernel/core_pattern",
        "/proc/sysrq-trigger",
        "/sys/kernel/mm/transparent_hugepage/enabled",
        "/dev/kmsg",
    ] {
        assert_eq!(can_write(path).await, "no\n", "{path}");
    }
    assert_eq!(run(&node, id, "find /dev -type b").await, "");
    assert_eq!(
        run(&node, id, "ls /sys/class/net").await,
        "eth0\nlo\n",
        "the Machine's network, not this host's"
    );
    node.end().await;
}

#[tokio::test]
async fn programs_of_a_machine_cannot_gain_privileges() {
    let Some(inside) = node().await else { return };
    for node in [inside, Node::new().await] {
        for user in ["daemon", "root"] {
            let show = "grep NoNewPrivs /proc/self/status; id -un";
            let config = json!({"metadata": {"skein_user": user}});
            let first = node
                .script(&format!("({show}) | tr '\\n' ' '; echo; exec tail -f /dev/null"), config)
                .await
                .id;
            assert_eq!(node.wait_for_output(first, "NoNewPrivs:").await, format!("\t1 {user} "));
            assert_eq!(run(&node, first, show).await, format!("NoNewPrivs:\t1\n{user}\n"));
        }
        node.end().await;
    }
}

/// Creates the directories of volumes, and returns a configuration that mounts them at `paths`.
fn mounting(node: &Node, paths: &[&Path]) -> Value {
    let mount = |(number, path)| {
        let volume = format!("vol_{number}");
        fs::create_dir_all(node.dir.path().join("volumes").join(&volume)).unwrap();
        json!({"volume": volume, "path": path})
    };
    json!({"mounts": paths.iter().enumerate().map(mount).collect::<Vec<_>>()})
}

/// The reason why a Machine with this configuration does not start.
async fn launch_error(node: &Node, config: Value) -> String {
    let id = node.script("exec tail -f /dev/null", config).await.id;
    let error = node.machines.wait(id, Started, TEST_TIMEOUT).await.unwrap_err().to_string();
    node.machines.destroy(id, true).await.unwrap();
    error
}

/// A directory in `parent` that every user may read.
fn public_directory(parent: &str) -> TempDir {
    let directory = tempfile::tempdir_in(parent).unwrap();
    make_readable_by_all_users(directory.path());
    directory
}

#[tokio::test]
async fn volume_is_not_mounted_where_machine_init_uses_files() {
    let Some(node) = node().await else { return };
    for path in ["/.fly", "/proc/self/root/.fly", "/dev/fd/../root/.fly", "/etc/../dev", "/sys/kernel"] {
        let error = launch_error(&node, mounting(&node, &[Path::new(path)])).await;
        assert!(error.contains("Skein or the kernel uses"), "{path}: {error}");
    }
    node.end().await;
}

#[tokio::test]
async fn mount_path_does_not_lead_through_a_link_that_a_machine_can_make() {
    let Some(node) = node().await else { return };
    let shared = public_directory("/var/tmp");
    let target = public_directory("/var/tmp");
    let in_shared_directory = shared.path().join("link/new");
    for paths in [&[in_shared_directory.as_path()][..], &[Path::new("/data"), Path::new("/data/link/new")]] {
        let config = mounting(&node, paths);
        for directory in [shared.path(), &node.dir.path().join("volumes").join("vol_0")] {
            if !directory.join("link").is_symlink() {
                symlink(target.path(), directory.join("link")).unwrap();
            }
        }
        let error = launch_error(&node, config).await;
        assert!(error.contains("\"link\" is a symbolic link"), "{paths:?}: {error}");
    }
    assert!(!target.path().join("new").exists());
    node.end().await;
}

#[tokio::test]
async fn mount_points_are_created_in_the_machine_or_in_its_volumes_only() {
    let Some(node) = node().await else { return };
    let hosts = [public_directory("/tmp"), public_directory("/var/tmp")];
    let [in_tmp, in_var] = hosts.each_ref().map(|directory| directory.path().join("new/data"));
    // `/var/run` is a link of the system on most hosts.
    let paths = [Path::new("/data/a/b"), Path::new("/data"), Path::new("/var/run/data"), &in_tmp, &in_var];
    let id = machine(&node, mounting(&node, &paths)).await;
    for (number, path) in paths.iter().enumerate() {
        assert_eq!(run(&node, id, &format!("touch {}/file", path.display())).await, "");
        assert!(node.dir.path().join("volumes").join(format!("vol_{number}/file")).exists(), "{path:?}");
    }
    assert_eq!(run(&node, id, "touch /data/a/file").await, "");
    assert!(hosts.iter().all(|directory| !directory.path().join("new").exists()));
    node.end().await;
}

#[tokio::test]
async fn mount_point_in_a_closed_directory_does_not_reveal_its_files() {
    let Some(node) = node().await else { return };
    let open = public_directory("/var/tmp");
    let closed = public_directory("/var/tmp");
    fs::set_permissions(closed.path(), fs::Permissions::from_mode(0o700)).unwrap();
    let paths = [&open, &closed].map(|directory| {
        fs::write(directory.path().join("file"), "").unwrap();
        directory.path().join("data")
    });
    let id = machine(&node, mounting(&node, &[&paths[0], &paths[1]])).await;
    assert_eq!(run(&node, id, &format!("ls {}", open.path().display())).await, "data\nfile\n");
    assert_eq!(run(&node, id, &format!("ls {}", closed.path().display())).await, "data\n");
    node.end().await;
}
