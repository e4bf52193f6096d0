//! Servers return after a recovery has removed them, and standbys start only beside a quorum.

use std::thread::scope;

use crate::support::rig::{Host, Rig};
use crate::support::{Cluster, TIMEOUT, eventually};

const RECOVER: &str = "skein node recover --config /root/node.toml --yes";

fn until_voters(laptop: &Host, servers: &[Host], count: usize) {
    for server in servers {
        eventually("the node knows the voters", TIMEOUT, || {
            let nodes = laptop.json(&at(server, "node list --json"));
            let voters = nodes.as_array().unwrap().iter().filter(|node| node["registry"] != "learner");
            if voters.count() == count { Ok(()) } else { Err(nodes) }
        });
    }
    // A change of the voters has two entries.
    create_app(laptop, &servers[0]);
}

fn at(server: &Host, command: &str) -> String {
    format!("SKEIN_API_URL=http://{}:4280 skein {command}", server.ip())
}

fn create_app(laptop: &Host, server: &Host) {
    laptop.until(&at(server, "apps create app-$(date +%s%N)"));
}

fn reboot_without_nodes(rig: &Rig, servers: &mut [Host]) {
    servers.iter_mut().for_each(Host::power_off);
    servers.iter_mut().for_each(|server| rig.power_on(server));
}

fn start_nodes<const N: usize>(servers: [&Host; N]) {
    scope(|scope| servers.iter().for_each(|server| drop(scope.spawn(|| server.start_node()))));
}

#[test]
fn removed_servers_that_return_together_end_and_keep_their_volumes() {
    require!(root);
    let rig = Rig::new();
    let (laptop, mut servers) = rig.cluster(["iad", "ewr", "ord", "lhr", "nrt"], "");
    until_voters(&laptop, &servers, 5);
    laptop.sh("skein apps create db; skein volumes create data -a db -r iad").expect_success();
    laptop
        .sh("skein machines run -a db -r iad -v data:/data -- sh -c 'echo 42 > /data/orders; exec sleep 600'")
        .expect_success();
    servers[0].until("grep 42 /var/lib/skein/volumes/*/orders");
    reboot_without_nodes(&rig, &mut servers);
    let [iad, ewr, ord, lhr, nrt] = &servers;

    assert!(lhr.sh(RECOVER).refused().contains("--lost"));
    assert!(lhr.sh(&format!("{RECOVER} --lost iad-1,ewr-1")).refused().contains("are a quorum"));
    lhr.sh(&format!("{RECOVER} --lost iad-1,ewr-1,ord-1")).expect_success();
    start_nodes([lhr, nrt]);
    create_app(&laptop, nrt);
    let set_link =
        |server: &Host, state| drop(server.sh(&format!("ip link set eth0 {state}")).expect_success());
    [lhr, nrt].iter().for_each(|server| set_link(server, "down"));
    start_nodes([iad, ewr, ord]);
    create_app(&laptop, iad);

    set_link(lhr, "up");

    for server in [iad, ewr, ord] {
        server.until("grep 'was removed from the cluster.*newer than the backups' /var/log/skein");
    }
    iad.sh("grep 42 /var/lib/skein/volumes/*/orders && ! pgrep -fx 'sleep 600'").expect_success();
    create_app(&laptop, lhr);
    set_link(lhr, "down");
    assert!(iad.sh("skein node run --config /root/node.toml").refused().contains("is data of db"));
    assert!(iad.sh(RECOVER).refused().contains("was removed"));
}

#[test]
fn two_sides_that_were_both_recovered_do_not_end_each_other() {
    require!(root);
    let rig = Rig::new();
    let (laptop, mut servers) = rig.cluster(["iad", "lhr", "nrt", "syd"], "");
    until_voters(&laptop, &servers, 3);
    reboot_without_nodes(&rig, &mut servers);
    let [iad, lhr, _, syd] = &servers;
    iad.sh(&format!("{RECOVER} --lost lhr-1,nrt-1")).expect_success();
    lhr.sh(&format!("{RECOVER} --lost iad-1,nrt-1")).expect_success();
    start_nodes([iad, syd]);
    create_app(&laptop, syd);

    // syd-1 is a member of both sides, and follows iad-1.
    lhr.start_node();

    syd.until("grep 'node 2 was removed' /var/log/skein");
    for server in [iad, lhr, syd, lhr] {
        create_app(&laptop, server);
    }
}

#[test]
fn two_servers_name_the_one_without_which_no_quorum_and_no_standby_works() {
    let cluster = Cluster::up(&["--regions", "iad,lhr"]);
    let checked = cluster.skein(&["node", "check"]).stderr;
    assert!(checked.contains("would not survive the loss of the server iad-1"), "{checked}");

    let [on_voter, on_learner] = ["iad", "lhr"].map(|region| cluster.machines_in("hello", region).remove(0));
    for (watched, region, is_useless) in [(on_voter, "lhr", true), (on_learner, "iad", false)] {
        let created =
            cluster.skein(&["machines", "clone", &watched, "-r", region, "--standby-for", &watched]);
        assert_eq!(created.stderr.contains("the standby will not start"), is_useless, "{created:?}");
        created.expect_success();
    }
    eventually("the app's log has the warning", TIMEOUT, || {
        let log = cluster.skein(&["logs", "-a", "hello"]).expect_success();
        if log.matches("can't step in").count() == 1 { Ok(()) } else { Err(log) }
    });
}
