//! Tests of changed secrets for Machines that can't simply be restarted.

use crate::support::{Cluster, TIMEOUT, eventually};

/// Waits until a command in the Machine sees `expected` as the value of the secret `KEY`.
fn until_key_is(cluster: &Cluster, machine: &str, expected: &str) {
    eventually("the Machine has the secret", TIMEOUT, || {
        let result = cluster.skein(&["machines", "exec", "-a", "hello", machine, "--", "printenv", "KEY"]);
        if result.stdout.trim() == expected { Ok(()) } else { Err(result) }
    });
}

#[test]
fn suspended_machine_gets_a_new_secret_and_an_unreachable_one_holds_up_no_other() {
    let cluster = Cluster::up(&["--regions", "iad,lhr"]);
    let near = cluster.machines_in("hello", "iad").remove(0);
    let far = cluster.machines_in("hello", "lhr").remove(0);
    cluster.skein(&["machines", "suspend", "-a", "hello", &near]).expect_success();

    cluster.skein(&["secrets", "set", "-a", "hello", "KEY=first"]).expect_success();
    cluster.skein(&["machines", "start", "-a", "hello", &near]).expect_success();
    until_key_is(&cluster, &near, "first");

    cluster.kill("lhr-1");
    let set = cluster.skein(&["secrets", "set", "-a", "hello", "KEY=second"]);
    assert!(
        set.status.success() && set.stderr.contains(&format!("when their nodes are back: {far} (lhr)")),
        "{set:#?}"
    );
    until_key_is(&cluster, &near, "second");
}
