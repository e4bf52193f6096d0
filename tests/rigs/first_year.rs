//! The life of a cluster: three commands, an upgrade under load, a stolen server, and the loss of all servers.

use serde_json::json;

use crate::support::process::program;
use crate::support::rig::BASE_DOMAIN;
use crate::support::{now, run_alone};
use crate::world::{ACME, Server, World};

const SHOP: &str = "shop.apps.example.net";

#[test]
fn three_commands_give_https_and_the_cluster_outlives_an_upgrade_and_its_servers() {
    require!(root);
    require!("sshd", "ssh", "sudo", "nft", "pebble", "pebble-challtestsrv", "busybox", "weed", "skopeo");
    run_alone();
    let world = World::new();
    world.start_authority();
    world.start_s3(&program("weed").unwrap());
    world.write_shop("");
    let servers = [world.server(10), world.server(20), world.server_behind_nat(30)];
    servers[1].imitate_systemd();

    set_up(&world, &servers);
    use_the_api_with_tls(&world, &servers);
    upgrade_under_load(&world, &servers);
    let key = back_up(&world);
    replace_the_keys(&world, &servers);
    let mut former = servers;
    former.iter_mut().for_each(|server| server.host.power_off());
    restore(&world, &key, &mut former[1]);
}

fn addresses(servers: &[Server]) -> Vec<&str> {
    servers.iter().map(|server| server.ip.as_str()).collect()
}

#[track_caller]
fn assert_warns_if_unoptimized(printed: &str) {
    assert_eq!(
        printed.contains("built without optimization"),
        env!("SKEIN_BUILD_OPT_LEVEL") == "0",
        "{printed}"
    );
}

fn set_up(world: &World, servers: &[Server; 3]) {
    let [iad, lhr, syd] = servers;
    let began = now();
    let printed =
        world.run(&format!("skein server init root@{} --region iad --domain {BASE_DOMAIN} {ACME}", iad.ip));
    assert!(
        printed.contains("under its terms: data:text/plain") && printed.contains("no systemd"),
        "{printed}"
    );
    assert!(printed.ends_with("*.apps.example.net  A     10.66.0.10\n"), "{printed}");
    assert_warns_if_unoptimized(&printed);
    assert_warns_if_unoptimized(&world.run(&format!("skein server add deploy@{} --region lhr", lhr.ip)));
    world.run(&format!("skein server add root@{} --region syd", syd.ip));
    world.set_dns(SHOP, &addresses(servers));
    assert!(world.run("skein deploy").starts_with(&format!("target: context {BASE_DOMAIN}\n")));
    for server in servers {
        assert_eq!(world.page(server, ""), "iad");
    }
    eprintln!("from empty servers to HTTPS at each: {:.0?}", now() - began);
    assert!(now() - began < std::time::Duration::from_secs(120));

    assert!(lhr.host.sh("cat /var/log/systemctl").expect_success().contains("enable skein\n"));
    let records = world.run(&format!("skein certs setup {SHOP}"));
    assert!(
        addresses(servers).iter().all(|ip| records.contains(ip)) && !records.contains("203.0.113"),
        "{records}"
    );
    world.set_alias("www.example.org", SHOP);
    world.run("skein certs add www.example.org");
    world.laptop.until("curl -sSf --cacert /root/ca.pem https://www.example.org/");
    assert!(
        world
            .run("skein wireguard create personal syd laptop stdout")
            .contains(&format!("Endpoint = {}:51820", syd.ip))
    );
    world.run("skein node check");
}

fn use_the_api_with_tls(world: &World, servers: &[Server; 3]) {
    let api = format!("https://{}:4443", servers[2].ip);
    assert!(!world.run("skein status").contains("target:"), "only changes announce their target");
    assert_eq!(world.run("stat -c %a /root/.config/skein/contexts.toml").trim(), "600");
    assert!(world.run("skein ssh console -C 'cat /www/index.html' </dev/null").contains("iad"));
    assert!(world.run("skein top --once").contains("syd-1"));
    world.run(&format!(
        "skein context ca > /root/api.pem; curl -sSf -o /dev/null --cacert /root/api.pem {api}/dashboard/"
    ));

    // A job of CI has the CA and a token for its app.
    let token = world.laptop.sh("skein tokens create --app shop --expiry 1h").expect_success();
    let job = format!("export HOME=/root/job SKEIN_API_TOKEN={}", token.trim());
    world.refused(&format!("{job}; skein login {api}"), &["not trusted", "--ca"]);
    world.run(&format!("{job}; skein login {api} --ca /root/api.pem; unset SKEIN_API_TOKEN; skein deploy --regions iad,lhr,syd"));
    world.refused(&format!("{job}; skein apps create other"), &["limited to one app"]);
    let push = format!(
        "skopeo --insecure-policy copy --dest-creds x:{} oci:/srv/image:shop docker://{}:4443/shop:pushed",
        token.trim(),
        servers[2].ip
    );
    world.refused(&push, &["unknown authority"]);
    world.run(&format!(
        "mkdir /root/certs; cp /root/api.pem /root/certs/ca.crt; {push} --dest-cert-dir /root/certs"
    ));
    assert!(world.run("skein images list -a shop").contains("pushed"));

    let name = format!("skein.{BASE_DOMAIN}");
    world.set_dns(&name, &addresses(servers));
    world.run(&format!(
        "skein apps create skein; skein ips allocate-v4 --shared -a skein; skein certs add {name} -a skein"
    ));
    world.laptop.until(&format!("curl -sSf --cacert /root/ca.pem https://{name}:4443/ready"));
}

fn upgrade_under_load(world: &World, servers: &[Server; 3]) {
    let machines = || servers.each_ref().map(|server| server.host.sh("pgrep httpd").expect_success());
    let before = machines();
    world.laptop.write("/root/load.py", include_str!("load.py"));
    world.laptop.daemon("load", &format!("python3 /root/load.py {}", addresses(servers).join(" ")));

    let printed = world
        .run("cp /opt/bin/skein /root/next; echo >> /root/next; skein server upgrade --program /root/next");
    assert_warns_if_unoptimized(&printed);

    world.laptop.write("/root/enough", "");
    let load: serde_json::Value =
        serde_json::from_str(&world.laptop.until("grep served /var/log/load")).unwrap();
    eprintln!("during the upgrade: {load}");
    assert!(load["failures"] == json!([]) && load["served"].as_u64().unwrap() > 50, "{load}");
    let wanted = world.run("sha256sum < /root/next");
    for server in servers {
        let running =
            "sha256sum < /proc/$(sed -n 's/.*\"pid\": \\([0-9]*\\).*/\\1/p' /var/lib/skein/bound.json)/exe";
        assert_eq!(server.host.sh(running).expect_success(), wanted);
    }
    assert_eq!(machines(), before, "the Machines have kept running");
    assert!(world.run("skein logs -a shop --no-tail").contains("opened in lhr"), "logs outlast the restart");
}

/// Adds a secret and a volume, and makes a backup. Returns the file with its key.
fn back_up(world: &World) -> String {
    world.write_shop("[mounts]\nsource = \"data\"\ndestination = \"/data\"");
    world.run("skein scale count 0 --yes; skein secrets set GREETING=welcome; skein deploy --regions syd");
    world.run("skein ssh console -C \"sh -c 'echo 42 orders > /data/orders; head -c 20000000 /dev/urandom > /data/large'\" </dev/null");
    world.run("curl -sSf --cacert /root/ca.pem https://shop.apps.example.net/data/large | sha256sum > /root/large.sha256");
    world.create_bucket();
    world.refused(
        "AWS_SECRET_ACCESS_KEY=wrong skein backup setup --to s3://backups/shop",
        &["can't be used", "403 Forbidden: The request signature"],
    );
    world.run("skein backup setup --to s3://backups/shop; skein backup create");
    world.run("echo /root/.config/skein/backup-*.key").trim().to_owned()
}

fn replace_the_keys(world: &World, servers: &[Server; 3]) {
    let printed = world.run("skein keys rotate --yes");
    assert!(
        printed.contains("secret GREETING") && printed.contains(&format!("certificate {SHOP}")),
        "{printed}"
    );
    world.refused("HOME=/root/job skein status", &["not trusted", "skein login"]);
    world.run("skein apps restart shop; skein node check");
    world.laptop.until(&format!("curl -sSf --cacert /root/ca.pem https://{SHOP}/"));
    assert_eq!(world.page(&servers[0], ""), "syd welcome");
}

/// The backup is from before the keys were replaced.
fn restore(world: &World, key: &str, former: &mut Server) {
    world.refused("skein status", &["no node answers"]);
    let servers = [world.server(40), world.server(50), world.server(60)];
    world
        .run(&format!("skein server init root@{} --region iad --domain {BASE_DOMAIN} {ACME}", servers[0].ip));
    let restore = format!("skein backup restore --from s3://backups/shop --key {key}");
    world.refused(&restore, &["--region syd"]);
    world.run(&format!(
        "skein server add root@{} --region lhr; skein server add root@{} --region syd",
        servers[1].ip, servers[2].ip
    ));
    // The certificate has to come from the backup.
    world.internet.sh("kill $(cat /run/pebble.pid)").expect_success();

    assert!(world.run(&restore).contains("apps 2, Machines 1, volumes 1"));

    world.set_dns(SHOP, &addresses(&servers));
    world.laptop.until(&format!("curl -sSf --cacert /root/ca.pem https://{SHOP}/"));
    for server in &servers {
        assert_eq!([world.page(server, ""), world.page(server, "data/orders")], ["syd welcome", "42 orders"]);
    }
    world.run(&format!(
        "curl -sSf --cacert /root/ca.pem https://{SHOP}/data/large | sha256sum | cmp - /root/large.sha256"
    ));
    assert!(world.run("skein deploy").contains("of which 0 bytes were sent"), "the cluster has the image");

    // A former node returns, and finds a new one at the address of its first peer.
    servers[0].host.sh("ip addr add 10.66.0.10/24 dev eth0").expect_success();
    servers[0].host.sh("nft 'table ip nat { chain in { type nat hook prerouting priority -100; ip daddr 10.66.0.10 dnat to 10.66.0.40; }; }'").expect_success();
    world.rig.power_on(&mut former.host);
    former.host.sh("sed -e '/^root =/d' -e 's/^log = .*//' -e '1i log = \"skein_cluster=debug\"' /own/etc/skein/node.toml > /root/node.toml").expect_success();
    former.host.daemon("skein", "skein node run --config /root/node.toml");
    former.host.until("grep 'backhaul dial failed.*certificate' /var/log/skein");
    assert_eq!(world.laptop.json("skein node list --json").as_array().unwrap().len(), 3);
}
