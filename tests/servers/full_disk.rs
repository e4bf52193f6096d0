//! The disk of the first server fills up. That server leads the cluster store, and the laptop asks it first.

use crate::support::streams_app;
use crate::world::World;

fn commands_for_other_nodes_succeed(others: &[&str]) {
    require!(root);
    require!("sshd", "ssh", "sudo");
    let world = World::new();
    let first = world.server(10);
    first.host.sh("mount -t tmpfs -o size=200m,mode=755 disk /var/lib").expect_success();
    world.init(&first);
    let _others = Vec::from_iter(others.iter().zip([20, 30]).map(|(region, number)| {
        let server = world.server(number);
        server.host.sh("mount -t tmpfs -o size=200m,mode=755 disk /var/lib").expect_success();
        world.run(&format!("skein server add root@{} --region {region}", server.ip));
        server
    }));
    streams_app::deploy(&world.laptop, "--regions lhr");
    if others.len() == 1 {
        first
            .host
            .sh("fallocate -l $(($(df --output=avail /var/lib | tail -n 1) - 4000))K /var/lib/most")
            .expect_success();
        world.laptop.until("skein node list | grep 'lhr-1.*leader'");
    }

    first.host.sh("! cat /dev/zero > /var/lib/rest").expect_success();
    first.host.until("skein node list | grep 'its disk is full'");

    world.run("skein secrets set KEY=new -a web; cd /home/web; date > new; skein deploy --regions lhr");
    assert!(world.run("skein ssh console -a web -C env").contains("KEY=new"));
}

#[test]
fn full_disk_stays_local_with_two_servers() {
    commands_for_other_nodes_succeed(&["lhr"]);
}

#[test]
fn full_disk_stays_local_with_three_servers() {
    commands_for_other_nodes_succeed(&["lhr", "nrt"]);
}
