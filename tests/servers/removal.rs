//! Servers with firewalls and odd logins are set up, and removed again.

use crate::support::streams_app::{self, CURL};
use crate::world::{World, init_command};

#[test]
fn closed_ports_are_named_at_once_and_servers_leave_with_or_without_their_data() {
    require!(root);
    require!("sshd", "ssh", "sudo", "nft", "jq");
    let world = World::new();
    let [first, second] = [10, 20].map(|number| world.server(number));
    for (server, program, state) in [(&first, "ufw", "Status: active"), (&second, "firewall-cmd", "running")]
    {
        server.host.write(&format!("/own/local/bin/{program}"), format!("#!/bin/sh\necho {state}"));
        server.host.sh("chmod 755 /usr/local/bin/*").expect_success();
        server.host.write("/root/.bashrc", b"umask 077; printf 'Gr\xfc\xdfe\\0'; yes | head -c 3000000 >&2");
    }
    let init = init_command(&first).replace(&first.ip, &format!("{}:22", first.ip));
    let add = "skein server add root@10.66.0.20 --region iad";
    first.firewall("meta l4proto { tcp, udp } th dport != 22");
    let commands = ["53/tcp", "53/udp", "80/tcp", "443/tcp", "4443/tcp", "4281/udp", "51820/udp"]
        .map(|port| format!("ufw allow {port}"));
    world.refused(&format!("{init} --name-server"), &commands.each_ref().map(String::as_str));
    first.firewall("udp dport 51820");
    assert!(world.run(&init).contains("ufw allow 51820/udp"));
    second.firewall("udp dport 4281");
    world.refused(add, &["ufw allow 51820/udp", "firewall-cmd --permanent --add-port=4281/udp"]);
    [&first, &second].iter().for_each(|server| server.firewall(""));
    streams_app::deploy(&world.laptop, "");
    assert_eq!(world.run(&format!("{CURL} {}/umask", first.ip)), "0022\n");
    world.run("skein volumes create data -a web -r iad");
    assert!(world.run(add).contains("a cluster of two survives the loss of iad-2"));

    assert!(second.host.sh("skein status").expect_success().contains("iad-1"));
    second.host.sh("skein ssh console -a web -C 'sleep 3'").expect_success();
    second.host.sh("skein secrets set -a web COLOUR=green").expect_success();
    assert!(second.host.sh("sudo -u guest skein status").refused().contains("as root"));

    world.run("skein backup create; skein volumes snapshots create -a web $(skein volumes list -a web --json | jq -r .[0].id)");
    world.refused(
        "skein server remove iad-1 --yes",
        &["the volume vol_", "the snapshot", "--abandon volumes,snapshots"],
    );
    world.refused("skein server remove iad-1 --abandon Volumes,snapshots", &["loses the volumes", "--yes"]);
    world.prints(
        "skein server remove iad-1 --move-volumes --abandon snapshots --yes",
        &["copying the backups"],
    );
    world.run("skein backup verify --key ~/.config/skein/backup-*.key");
    assert!(world.run("skein volumes list -a web").contains("iad-2"));
    assert_eq!(first.files(), ["/etc/skein/node.toml", "/var/lib/skein"]);
    first.host.until("! pgrep -f '^(skein|python3|/usr/local)'");
    world.run("skein server remove root@10.66.0.10 --purge --yes");
    first.expect_untouched();
    assert!(first.host.path("/var/backups/skein").exists());

    world.refused("skein server remove iad-2", &["last server"]);
    second.host.sh("kill $(jq .pid /var/lib/skein/bound.json)").expect_success();
    second.host.until("! pgrep -f '^/usr/local/bin/skein node'");
    world.run("skein server remove iad-2 --purge --yes");
    second.expect_untouched();
    second.host.until("! pgrep -f '^(skein|/usr/local)'");
}
