//! `examples/replicas` as its guide shows it, with base images that are made of this host's own programs.

use std::path::Path;

use crate::dockerfiles::add_python;
use crate::support::postgres::add_postgres;
use crate::support::rig::Rig;
use crate::support::run_alone;

#[test]
fn writes_are_replayed_to_the_primary_and_reads_outlast_its_region() {
    require!(root);
    require!("busybox", "buildah", "psql");
    // Three nodes unpack two images each, within the time of one command.
    run_alone();
    let rig = Rig::new();
    let laptop = rig.host("laptop", 100);
    let example = Path::new(env!("CARGO_MANIFEST_DIR")).join("examples/replicas");
    for name in "db/fly.toml db/start.sh web/fly.toml web/Dockerfile web/app.py web/requirements.txt primary-away.toml".split(' ') {
        laptop.write(&format!("/home/replicas/{name}"), std::fs::read(example.join(name)).unwrap());
    }
    laptop.write("/root/profile", "BUILDAH_ISOLATION=chroot");
    add_python(
        &laptop,
        &Vec::from_iter(include_str!("../../examples/replicas/web/requirements.txt").lines()),
    );
    add_postgres(&laptop, "17");
    laptop.write("/root/registry.py", include_str!("../support/registry.py"));
    laptop.daemon("registry", "python3 /root/registry.py /root/postgres 127.0.0.1 5000");

    let options = "--registry-mirror http://127.0.0.1:5000 --acme-resolver 127.0.0.1:9";
    laptop.sh(&format!("cd /home/replicas; skein up --detach --regions iad,lhr,nrt -c db/fly.toml -c web/fly.toml {options}")).expect_success();
    let written = laptop.sh("skein curl -a web --from lhr / -d text=hello").expect_success();
    assert!(written.contains(r#"{"region":"iad"}"#), "{written}");
    let read =
        || laptop.until(r#"skein curl -a web --from nrt / | grep -F '{"notes":["hello"],"region":"nrt"}'"#);
    read();

    let report = laptop
        .sh("cd /home/replicas; skein chaos run primary-away.toml --cluster default --app web")
        .expect_success();
    assert!(report.contains("kill iad-1"), "{report}");
    read();
    laptop.until("skein curl -a web --from nrt / -d text=again | grep iad");
    laptop.until("skein curl -a web --from lhr / | grep again");
    laptop.sh("skein down").expect_success();
}
