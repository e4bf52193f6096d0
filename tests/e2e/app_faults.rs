//! Faults between apps, on each way from an app to what it depends on.

use crate::support::rig::{Host, Rig};

const ECHO: &str = include_str!("app_faults/echo.py");
const SERVICE: &str = "[[services]]\nprotocol = 'tcp'\ninternal_port = 7000\nports = [{ port = 7000 }]";

/// The ways from `web` in Virginia: the host that it calls, and the place that a fault names.
const WAYS: [(&str, &str); 5] = [
    ("iad.db.internal", "db@iad"),
    ("lhr.db.internal", "db@lhr"),
    ("db.flycast", "db@iad"),
    ("legacy.internal", "legacy"),
    ("10.66.0.50", "outside"),
];

/// Starts a cluster with the apps of [`WAYS`], and the host outside.
fn start(rig: &Rig) -> [Host; 2] {
    let laptop = rig.host("laptop", 100);
    let outside = rig.host("outside", 50);
    outside.write("/srv/echo.py", ECHO);
    outside.daemon("echo", "python3 /srv/echo.py");
    laptop.write("/srv/echo.py", ECHO);
    laptop.write("/srv/web.toml", "app = 'web'\n[http_service]\ninternal_port = 8080");
    laptop.write("/srv/db.toml", format!("app = 'db'\n{SERVICE}"));
    laptop.write("/srv/legacy.toml", format!("app = 'legacy'\n{SERVICE}"));
    laptop.sh("cd /srv && skein up --detach --regions iad,lhr --acme-resolver 127.0.0.1:9 -c db.toml --flycast -- python3 echo.py \
        && skein deploy -c web.toml --regions iad -- python3 echo.py \
        && skein deploy -c legacy.toml --regions lhr --external 10.66.0.50:7000").expect_success();
    for (host, _) in WAYS {
        laptop.until(&format!("skein curl -a web /{host}/{host}/7000/1 -s | grep -x '[0-9]*'"));
    }
    [laptop, outside]
}

/// The milliseconds of an exchange on the connection `name`, or its error.
fn call(laptop: &Host, name: &str, host: &str, size: usize) -> Result<u64, String> {
    let answer = laptop.sh(&format!("skein curl -a web /{name}/{host}/7000/{size} -s")).expect_success();
    answer.trim().parse().map_err(|_| answer.trim().to_owned())
}

fn replace_fault(laptop: &Host, fault: &str) {
    laptop.sh(&format!("skein chaos heal && skein chaos inject {fault}")).expect_success();
}

#[test]
fn open_connections_are_delayed_throttled_and_cut() {
    require!(root);
    let rig = Rig::new();
    let [laptop, _outside] = start(&rig);
    for (host, place) in WAYS {
        replace_fault(&laptop, &format!("latency web {place} 300ms"));
        assert!(call(&laptop, host, host, 1).unwrap() >= 600, "{host}");
        replace_fault(&laptop, &format!("rate web {place} 40kB/s"));
        assert!(call(&laptop, host, host, 20_000).unwrap() >= 500, "{host}");
        replace_fault(&laptop, &format!("partition web {place}"));
        assert_eq!(call(&laptop, host, host, 1), Err("TimeoutError".into()), "{host}");
        for (other, _) in WAYS.iter().filter(|(_, other)| *other != place) {
            assert!(call(&laptop, other, other, 1).is_ok(), "{other} is not in {place}");
        }
    }
    replace_fault(&laptop, "hang legacy");
    assert_eq!(call(&laptop, "new", "legacy.internal", 1), Err("TimeoutError".into()));

    replace_fault(&laptop, "loss web db 100%");
    laptop.sh("skein node restart iad-1").expect_success();
    laptop.until("skein curl -a web /new/iad.db.internal/7000/1 -s | grep TimeoutError");
    laptop.sh("skein chaos heal").expect_success();
    laptop.until("skein curl -a web /new/iad.db.internal/7000/1 -s | grep -x '[0-9]*'");
    laptop.sh("skein down").expect_success();
}

#[test]
fn reset_breaks_idle_connections_and_refuse_only_new_ones() {
    require!(root);
    let rig = Rig::new();
    let [laptop, outside] = start(&rig);
    replace_fault(&laptop, "refuse web db,legacy,outside");
    for (host, _) in WAYS {
        assert!(call(&laptop, host, host, 1).is_ok(), "{host}");
        assert_eq!(call(&laptop, "new", host, 1), Err("ConnectionRefusedError".into()), "{host}");
    }
    replace_fault(&laptop, "reset web db,legacy,outside");
    outside.until("! ss -Htn state established sport 7000 | grep .");
    for (host, _) in WAYS {
        assert_eq!(call(&laptop, host, host, 0), Err("ConnectionResetError".into()), "{host}");
        assert!(call(&laptop, host, host, 1).is_ok(), "{host}");
    }
    replace_fault(&laptop, "reset web db --for 1m");
    assert_eq!(call(&laptop, "new", "lhr.db.internal", 1), Err("ConnectionResetError".into()));

    let inject = |fault: &str| laptop.sh(&format!("skein chaos inject {fault}"));
    assert!(inject("partition web bd").refused().contains("db, legacy, web"));
    assert!(inject("partition legacy outside").refused().contains("do not pass through Skein"));
    assert!(inject("partition web@lhr db").stderr.contains("may have no effect: web@lhr has no Machine now"));
    assert!(inject("partition iad iad-1").stderr.contains("may have no effect"));
    laptop.sh("skein down").expect_success();
}

#[test]
fn request_names_the_fault_before_the_dependency_that_its_machine_has_used() {
    require!(root);
    let rig = Rig::new();
    let [laptop, _outside] = start(&rig);
    let story = |edge: &str, host: &str| {
        let request = format!(
            "skein curl -a web --from {edge} /{host}/{host}/7000/1 -s -o /dev/null -w '%header{{fly-request-id}}'"
        );
        laptop.sh(&format!("id=$({request}); skein trace $id && skein explain $id")).expect_success()
    };
    for (fault, edge, host, dependency, unaffected) in [
        ("latency web db@lhr 300ms", "lhr", "lhr.db.internal", "db", "iad.db.internal"),
        ("latency web db@iad 300ms", "iad", "db.flycast", "db", "lhr.db.internal"),
        ("latency iad lhr 300ms", "iad", "lhr.db.internal", "db", "iad.db.internal"),
        ("hang db iad", "iad", "iad.db.internal", "db", "lhr.db.internal"),
        ("partition web outside", "iad", "10.66.0.50", "a host outside the cluster", "legacy.internal"),
    ] {
        replace_fault(&laptop, fault);
        let clear = story(edge, unaffected);
        assert!(!clear.contains("the fault") && !clear.contains("fault at"), "{clear}");
        let slow = story(edge, host);
        let cause =
            format!("cause: during the request, its Machine used {dependency} under the fault `{fault}");
        assert_eq!(slow.matches(&cause).count(), 2, "{slow}");
        let name = if dependency == "db" { dependency } else { "outside" };
        assert_eq!(slow.matches(&format!("─ fault at {name}: {fault}")).count(), 1, "{slow}");
    }
    laptop.sh("skein down").expect_success();
}
