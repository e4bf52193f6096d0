//! A laptop with its own `/etc` and network: the first pages of the manual, the system's store of CAs, and a reboot.

use std::fs;
use std::path::Path;

use crate::world::World;

#[test]
fn commands_of_the_start_pages_run_as_they_are_written() {
    require!(root);
    require!("ssh", "curl", "jq", "certutil", "update-ca-certificates");
    let world = World::new();
    world.run("mkdir -p /usr/local/share/ca-certificates");
    let pages: Vec<_> =
        fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/start")).unwrap().collect();
    assert!(pages.len() >= 3);
    for (number, page) in pages.into_iter().enumerate() {
        let text = fs::read_to_string(page.unwrap().path()).unwrap();
        let script: String =
            text.split("```sh\n").skip(1).filter_map(|block| block.split("```").next()).collect();
        assert!(script.contains("skein down"), "{text}");
        world.run(&format!("mkdir -m 755 /srv/{number}; cd /srv/{number}\n{script}"));
    }
    let trusted =
        "skein up --detach --regions iad --json > up.json; curl -sSf $(jq -r .apps.hello.https up.json)";
    assert!(world.run(trusted).contains(r#""region":"iad""#));
    world.refused(
        "skein certs trust --remove; curl -sSf $(jq -r .apps.hello.https up.json)",
        &["certificate problem"],
    );
}

#[test]
fn cluster_that_was_stopped_once_outlasts_reboots() {
    require!(root);
    require!("ssh", "curl", "jq");
    let mut world = World::new();
    world.run("skein up --detach --latency none --json > up.json; skein secrets set A=b -a hello --stage; skein stop");
    for _ in 0..2 {
        world.laptop.power_off();
        world.rig.power_on(&mut world.laptop);
        let printed = world.run(
            "skein up --detach; curl -sSf $(jq -r .apps.hello.direct up.json); skein secrets list -a hello",
        );
        assert!(printed.contains(r#""region":"iad""#) && printed.contains("\nA  "), "{printed}");
    }
}
