//! What goes wrong while a server is set up or upgraded. Each message has the next step, and no server is left half done.

use crate::world::{World, init_command};

#[test]
fn unfit_server_is_refused_and_stays_as_it_was() {
    require!(root);
    require!("sshd", "ssh", "sudo", "nft");
    let world = World::new();
    let server = world.server(10);
    let init = init_command(&server);

    world.refused(
        &init.replace("10.66.0.10", "nowhere.example.org"),
        &["can't be reached with ssh", "check the name"],
    );
    world.refused(&init.replace("root@", "stranger@"), &["Permission denied", "ssh-copy-id"]);
    world.refused(&init.replace("root@", "guest@"), &["without a password", "NOPASSWD"]);
    world.refused(&format!("{init} --program /etc/hosts"), &["no binary for Linux"]);
    world.laptop.write("/root/arm", [&b"\x7fELF"[..], &[0; 14], &[0xb7, 0]].concat());
    world.refused(&format!("{init} --program /root/arm"), &["is for aarch64", "--program FILE"]);
    world.refused(&format!("{init} --program /usr/bin/false"), &["does not run on", "--program FILE"]);
    world.refused(
        &init.replace("--no-acme", "--acme-directory https://10.66.0.2:1/dir"),
        &["does not answer", "--no-acme"],
    );
    assert!(world.run(&format!("{init} --dry-run")).contains("allow_faults = false"));

    server.host.daemon("web", "python3 -m http.server 443");
    server.host.until("curl -s -o /dev/null 127.0.0.1:443");
    world.refused(&init, &["TCP port 443 can't be used", "ss -lnpt"]);
    server.host.sh("kill $(cat /run/web.pid)").expect_success();
    server.firewall("tcp dport 4443");
    world.refused(&init, &["does not reach TCP port 4443", "firewall"]);
    server.firewall("");
    server.imitate_systemd();
    server.host.sh("touch /run/fail-once");
    world.refused(&init, &["has failed and is undone"]);
    server.expect_untouched();

    world.init(&server);
    assert!(world.init(&server).contains("is the node iad-1 already"));
    assert_eq!(world.run("ls /root/.config/skein/*.key").lines().count(), 1);
    world.refused(&init.replace("apps.example", "other.example"), &["belongs to another cluster"]);
    world.refused("skein server add root@10.66.0.10 --region lhr", &["is the node iad-1 in iad"]);
    let other = world.server(20);
    world.run(&format!("HOME=/root/other {}", init_command(&other)));
    world.refused("skein server add root@10.66.0.20 --region lhr", &["belongs to another cluster"]);

    server.host.sh("touch /run/fail-once");
    world.refused(
        "cp /opt/bin/skein /root/next; echo >> /root/next; skein server upgrade --program /root/next",
        &["earlier one runs again"],
    );
    assert_eq!(
        server.host.sh("sha256sum < /usr/local/bin/skein").expect_success(),
        world.run("sha256sum < /opt/bin/skein")
    );
    assert!(world.run("skein server upgrade").contains("runs this binary already"));
}

#[test]
fn connection_that_breaks_at_any_step_leaves_nothing_or_a_node_that_runs() {
    require!(root);
    require!("sshd", "ssh", "sudo");
    let world = World::new();
    let servers = [world.server(10), world.server(20)];
    world.laptop.write("/root/bin/ssh", include_str!("breaking_ssh.py"));
    world.run("chmod 755 /root/bin/ssh");

    for (server, command) in servers
        .iter()
        .zip([init_command(&servers[0]), "skein server add deploy@10.66.0.20 --region lhr".into()])
    {
        let mut step = 0;
        while !server.files().contains(&"/usr/local/bin/skein".to_owned()) {
            world.refused(
                &format!("echo {step} > /root/break-at; PATH=/root/bin:$PATH {command}"),
                &["broke", "repeat the command"],
            );
            server.host.until("! pgrep -f 'server-helpe[r]'");
            assert!(
                server.files().is_empty() || server.host.sh("curl -sf 127.0.0.1:4280/ready").status.success(),
                "{step}: {:?}",
                server.files()
            );
            step += 1;
        }
        assert!(step > 4, "the command has more steps");
        assert!(world.run(&command).contains("already"));
    }
    world.run("skein node check");
}
