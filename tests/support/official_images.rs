//! Images of this host's programs that behave like `postgres:17`, `redis:7` and `node:26` of Docker Hub.
//!
//! They have the users, directories, variables and steps at the start that `docker-library/postgres` and
//! `redis/docker-library-redis` describe. Both databases begin as root, take over their data, and then change their user.

use std::fs;
use std::path::Path;

use serde_json::json;
use tar::EntryType;

use super::images::{Layer, Layout};
use super::process::program;

const PATH: &str = "/usr/local/bin:/usr/bin:/bin";
const ENTRYPOINT: &str = "usr/local/bin/docker-entrypoint.sh";
const GOSU: &str =
    "#!/bin/sh\nuser=$1; shift; exec /usr/bin/setpriv --reuid $user --regid $user --clear-groups \"$@\"";
/// Of the user and the group of a database.
const DATABASE_ID: u64 = 999;

/// The users, and the programs that an entry point needs besides BusyBox.
fn base(user: &str, entrypoint: &str) -> Layer {
    Layer::new()
        .installed(&["/usr/bin/bash", "/usr/bin/setpriv"])
        .symlink("bin/bash", "/usr/bin/bash")
        .file(
            "etc/passwd",
            format!("root:x:0:0::/root:/bin/sh\n{user}:x:{DATABASE_ID}:{DATABASE_ID}::/:/bin/sh\n"),
        )
        .file("etc/group", format!("root:x:0:\n{user}:x:{DATABASE_ID}:\n"))
        .program("usr/local/bin/gosu", GOSU)
        .program(ENTRYPOINT, entrypoint)
}

pub(crate) fn add_postgres(layout: &mut Layout) {
    let home = fs::read_dir("/usr/lib/postgresql").unwrap().map(|entry| entry.unwrap().path()).max().unwrap();
    let programs =
        ["postgres", "initdb", "pg_ctl", "pg_isready", "psql"].map(|name| home.join("bin").join(name));
    let libraries = ["plpgsql.so", "dict_snowball.so"].map(|name| home.join("lib").join(name));
    let data = [
        Path::new("/usr/share/postgresql").join(home.file_name().unwrap()),
        "/usr/share/zoneinfo/UTC".into(),
        "/usr/lib/locale/C.utf8".into(),
    ];
    let layer = base("postgres", include_str!("official_images/postgres.sh"))
        .installed(&[&programs[..], &libraries, &data].concat())
        .directory("docker-entrypoint-initdb.d")
        .entry("var/lib/postgresql", EntryType::Directory, (0o1777, DATABASE_ID), b"")
        .entry("var/lib/postgresql/data", EntryType::Directory, (0o1777, DATABASE_ID), b"")
        .symlink("var/run", "/run")
        .entry("run/postgresql", EntryType::Directory, (0o3777, DATABASE_ID), b"");

    let sample = data[0].join("postgresql.conf.sample");
    let settings = fs::read_to_string(&sample).unwrap() + "listen_addresses = '*'\n";
    let settings = Layer::new().file(&sample.to_str().unwrap()[1..], settings);

    let process = json!({
        "Entrypoint": ["docker-entrypoint.sh"], "Cmd": ["postgres"], "StopSignal": "SIGINT",
        "Env": [format!("PATH={PATH}:{}/bin", home.display()), "PGDATA=/var/lib/postgresql/data", "LANG=C.utf8"],
    });
    layout.add("17", process, &[&Layer::busybox().bytes(), &layer.bytes(), &settings.bytes()]);
}

pub(crate) fn add_redis(layout: &mut Layout) {
    let layer = base("redis", include_str!("official_images/redis.sh"))
        .installed(&["/usr/bin/redis-server", "/usr/bin/redis-cli"])
        .entry("data", EntryType::Directory, (0o755, DATABASE_ID), b"");

    let process = json!({
        "Entrypoint": ["docker-entrypoint.sh"], "Cmd": ["redis-server"], "WorkingDir": "/data",
        "Env": [format!("PATH={PATH}")],
    });
    layout.add("7", process, &[&Layer::busybox().bytes(), &layer.bytes()]);
}

/// Without npm, which would have no registry to ask.
pub(crate) fn add_node(layout: &mut Layout) {
    let node = program("node").unwrap().canonicalize().unwrap();
    let layer = Layer::new().installed(&[&node]).on_path("node", &node);
    let process = json!({"Cmd": ["node"], "Env": [format!("PATH={PATH}")]});
    layout.add("26", process, &[&Layer::busybox().bytes(), &layer.bytes()]);
}
