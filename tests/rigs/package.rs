//! The Debian package, in a fresh system.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::support::cluster::{SKEIN, TestEnvironment};
use crate::support::process::run;
use crate::support::{env, run_alone};

/// Runs in namespaces of its own, so that its mounts and processes end with it.
const INSTALL: &str = r#"cd "$0"; mount --bind root root; mount -t proc proc root/proc; mount --rbind /dev root/dev; ip link set lo up
cp *.deb root/tmp/skein.deb
exec chroot root sh -ec 'dpkg -i /tmp/skein.deb >&2; systemd-analyze verify skein.service
    skein up --detach --regions iad,lhr --acme-resolver 127.0.0.1:9 >/dev/null 2>&1; skein status; skein machines list; skein down
    dpkg -L skein'"#;

/// `SKEIN_PACKAGE` names a package of `just package`; by default one is made of the binary that the tests have.
#[test]
fn package_installs_in_a_fresh_debian_and_runs_a_cluster() {
    require!(root);
    require!("debootstrap", "dpkg-deb", "apt-get");
    run_alone();
    let environment = TestEnvironment::new();
    let directory = environment.path();
    let timeout = Duration::from_secs(900);
    match env("SKEIN_PACKAGE") {
        Some(package) => drop(std::fs::copy(package, directory.join("skein.deb")).unwrap()),
        None => {
            let mut pack = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("packaging/pack"));
            run(pack.arg(SKEIN).arg(directory).env("SKEIN_COMPRESSION", "1"), timeout).expect_success();
        }
    }
    // The same release and mirror as this host's.
    let bootstrap = r#". /etc/os-release; mirror=$(apt-get indextargets --format '$(REPO_URI)' "Codename: $VERSION_CODENAME" | head -n 1)
        debootstrap --variant=minbase --include=systemd "$VERSION_CODENAME" "$0/root" "$mirror""#;
    run(Command::new("unshare").args(["--mount", "sh", "-ec", bootstrap]).arg(directory), timeout)
        .expect_success();

    let mut install = Command::new("unshare");
    install
        .args(["--mount", "--net", "--pid", "--fork", "--kill-child", "sh", "-ec", INSTALL])
        .arg(directory);
    let result = run(install.env_clear().env("HOME", "/root").env("PATH", "/usr/sbin:/usr/bin"), timeout);

    assert!(!result.stderr.contains("skein.service"), "systemd has no warning about the unit: {result:#?}");
    let printed = result.expect_success();
    for expected in [
        "lhr-1",
        "started",
        "/usr/share/man/man1/skein-server-init.1.gz",
        "bash-completion/completions/skein",
    ] {
        assert!(printed.contains(expected), "{expected}: {printed}");
    }
}
