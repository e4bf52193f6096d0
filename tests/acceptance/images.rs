//! Images on several servers, among them PostgreSQL in one that is made of this host's own programs.

use std::fs;

use serde_json::json;

use crate::support::images::{Layer, Layout, fly_toml};
use crate::support::postgres::add_postgres;
use crate::support::rig::Rig;
use crate::support::{TIMEOUT, eventually};

const MIRROR: &str = "[registry_mirrors]\n\"docker.io\" = \"http://10.66.0.100:5000\"";

#[test]
fn server_that_joins_later_gets_images_without_the_laptop_and_the_registry() {
    require!(root);
    require!("busybox");
    let rig = Rig::new();
    let (mut laptop, [iad, mut lhr, nrt]) = rig.cluster(["iad", "lhr", "nrt"], MIRROR);
    let serve =
        "mkdir -p /tmp/www; echo $WORD $FLY_REGION > /tmp/www/index.html; exec httpd -f -p 8080 -h /tmp/www";
    let process = json!({"Env": ["WORD=pulled"], "Cmd": ["sh", "-c", serve]});
    Layout::new(laptop.path("/root/hub")).add("latest", process, &[&Layer::busybox().bytes()]);
    laptop.write("/root/registry.py", include_str!("../support/registry.py"));
    laptop.daemon("registry", "python3 /root/registry.py /root/hub 10.66.0.100 5000");
    laptop.write("/home/pulled/fly.toml", fly_toml("pulled", "[build]\nimage = \"site\""));
    laptop.write("/home/folder/fly.toml", fly_toml("folder", ""));
    laptop.write(
        "/home/folder/Procfile",
        "web: echo folder $FLY_REGION > index.html; exec python3 -m http.server 8080",
    );
    for app in ["folder", "pulled"] {
        laptop.sh(&format!("cd /home/{app}; skein deploy --regions iad,lhr,nrt")).expect_success();
        for server in [&iad, &lhr, &nrt] {
            laptop.expect_page(server, app, "/", &format!("{app} {}", server.name));
        }
    }
    let pulls = fs::read_to_string(laptop.path("/var/log/registry")).unwrap();
    assert_eq!((pulls.matches("/manifests/").count(), pulls.matches("/blobs/").count()), (1, 2), "{pulls}");

    iad.write("/root/profile", fs::read(laptop.path("/root/profile")).unwrap());
    laptop.power_off();
    let syd = rig.host("syd", 40);
    syd.join(&iad.sh("skein node token").expect_success(), MIRROR);
    for app in ["folder", "pulled"] {
        let config = &iad.json(&format!("skein machines list -a {app} --json"))[0]["config"];
        iad.write("/root/body", json!({"region": "syd", "config": config}).to_string());
        iad.sh(&format!("curl -sSf -H \"authorization: Bearer $SKEIN_API_TOKEN\" -d @/root/body $SKEIN_API_URL/v1/apps/{app}/machines")).expect_success();
        iad.expect_page(&syd, app, "/", &format!("{app} syd"));
    }
    lhr.power_off();
    rig.power_on(&mut lhr);
    lhr.start_node();
    iad.expect_page(&lhr, "pulled", "/", "pulled lhr");
}

#[test]
fn lost_copy_of_an_image_is_made_again() {
    require!(root);
    let rig = Rig::new();
    let (laptop, mut servers) = rig.cluster(["iad", "lhr", "nrt"], "");
    Layout::new(laptop.path("/root/image")).add(
        "1",
        json!({"Cmd": ["x"]}),
        &[&Layer::new().file("x", "x").bytes()],
    );
    laptop
        .sh("skein apps create kept; skein machines run -a kept -r iad --skip-start --image oci:/root/image")
        .expect_success();
    let holders = || laptop.json("skein images list -a kept --json")[0]["nodes"].as_array().unwrap().clone();
    let first = holders();
    assert_eq!(first.len(), 2, "{first:?}");
    servers[1..]
        .iter_mut()
        .find(|server| first.contains(&json!(format!("{}-1", server.name))))
        .unwrap()
        .power_off();
    eventually("the third server has a copy", TIMEOUT * 2, || {
        if holders().iter().any(|node| !first.contains(node)) { Ok(()) } else { Err(holders()) }
    });
}

#[test]
fn postgresql_switches_its_user_and_keeps_its_data_over_a_deploy() {
    require!(root);
    require!("busybox", "psql");
    let rig = Rig::new();
    let (laptop, _servers) = rig.cluster(["iad"], "");
    laptop.write("/home/db/fly.toml", "app = \"db\"\n[mounts]\nsource = \"data\"\ndestination = \"/data\"");
    let query = |sql: &str| {
        let id = &laptop.json("skein machines list -a db --json")[0]["id"];
        eventually("PostgreSQL answers", TIMEOUT, || {
            let result = laptop.sh(&format!("skein machines exec {id} -- psql -U postgres -qAtc '{sql}'"));
            if result.status.success() { Ok(result.stdout) } else { Err(result) }
        })
    };
    for (version, rows) in [("1", "1\n"), ("2", "1\n2\n")] {
        add_postgres(&laptop, version);
        laptop
            .sh(&format!("cd /home/db; skein deploy --image oci:/root/postgres:{version}"))
            .expect_success();
        assert_eq!(
            query(&format!(
                "create table if not exists t (n int); insert into t values ({version}); table t"
            )),
            rows
        );
    }
}
