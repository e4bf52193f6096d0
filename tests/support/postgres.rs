//! An image of this host's PostgreSQL.

use std::fs;
use std::path::Path;

use serde_json::json;

use super::images::{Layer, Layout};
use super::rig::Host;

/// As the entry point of the official image: it prepares the data as root, and runs the server as `postgres`.
const POSTGRES_ENTRY: &str = "#!/bin/sh -e
mkdir -p $PGDATA /var/run/postgresql; chown postgres $PGDATA /var/run/postgresql; chmod 700 $PGDATA
[ -s $PGDATA/PG_VERSION ] || su postgres -c \"$PGBIN/initdb --no-sync --locale=C -D $PGDATA\"
echo 'host all all all trust' >> $PGDATA/pg_hba.conf
exec su postgres -c \"exec $PGBIN/$*\"";

/// The official image has this program.
const GOSU: &str = "#!/bin/sh\nuser=$1; shift; exec su $user -c \"PATH=$PATH exec $*\"";

/// Makes the image `oci:/root/postgres:VERSION`, which keeps its data below `/data`.
pub(crate) fn add_postgres(laptop: &Host, version: &str) {
    let home = fs::read_dir("/usr/lib/postgresql").unwrap().map(|entry| entry.unwrap().path()).max().unwrap();
    let parts = [
        "bin/postgres",
        "bin/initdb",
        "bin/psql",
        "bin/pgbench",
        "bin/pg_basebackup",
        "lib/plpgsql.so",
        "lib/dict_snowball.so",
        "lib/libpqwalreceiver.so",
    ]
    .map(|part| home.join(part));
    let data = [
        Path::new("/usr/share/postgresql").join(home.file_name().unwrap()),
        "/usr/share/zoneinfo/UTC".into(),
    ];
    let layer = Layer::new()
        .installed(&[&parts[..], &data].concat())
        .program("entry", POSTGRES_ENTRY)
        .program("bin/docker-entrypoint.sh", "#!/bin/sh\nexec \"$@\"")
        .program("bin/gosu", GOSU)
        .bytes();
    let env = [
        &format!("PATH=/bin:{}/bin", home.display()),
        "PGDATA=/data/pg",
        &format!("PGBIN={}/bin", home.display()),
        &format!("VERSION={version}"),
    ];
    let process = json!({"Entrypoint": ["/entry"], "Cmd": ["postgres", "-h", "0.0.0.0,::"], "Env": env, "StopSignal": "SIGINT"});
    Layout::new(laptop.path("/root/postgres")).add(version, process, &[&Layer::busybox().bytes(), &layer]);
}
