//! What a cluster does, and what is done to it, has spans.

use std::collections::BTreeSet;

use super::{deploy, inject, up};
use crate::images::App;
use crate::support::cluster::json_string;
use crate::support::{TIMEOUT, eventually};

/// One fault of each kind that lasts until it is healed.
const LASTING: &[&str] = &[
    "drain lhr-1",
    "overload lhr-1 10%",
    "freeze lhr-1",
    "skew lhr-1 +5s",
    "disk lhr-1 slow 10ms",
    "dns lhr-1 dead",
    "poison lhr-1",
    "hang hello lhr",
    "slow hello lhr 10%",
    "fail-checks hello lhr",
    "expire hello.localhost",
    "latency iad lhr 20ms",
    "jitter iad lhr 5ms",
    "loss iad lhr 1%",
    "duplicate iad lhr 10%",
    "reorder iad lhr 10%",
    "rate iad lhr 10mbit",
    "age lhr-1 1d",
    "stall lhr-1",
    "partition iad lhr",
    "pause lhr-1",
    "kill lhr-1",
];
/// And of each kind that is over by itself.
const MOMENTARY: &[&str] =
    &["crash hello lhr", "crash-actor lhr-1 dns", "clone lhr-1", "restart lhr-1", "restore lhr-1"];
/// And of each kind that needs Machines with networks of their own.
const BETWEEN_APPS: &[&str] = &["refuse hello outside", "reset hello outside"];

#[test]
fn each_kind_of_fault_has_a_trace() {
    crate::support::run_with_load();
    let (cluster, collector) = up(&["--regions", "iad,lhr,nrt"]);
    let kind = |fault: &str| fault.split(' ').next().unwrap().to_owned();
    let forms = cluster.api("GET", "/skein/v1/testbed/faults/forms").expect_success().json();
    let kinds: BTreeSet<_> = forms.as_array().unwrap().iter().map(|form| kind(&json_string(form))).collect();
    assert_eq!(kinds, LASTING.iter().chain(MOMENTARY).chain(BETWEEN_APPS).map(|fault| kind(fault)).collect());

    let injection = |fault: &str| {
        let span = collector.event("fault injection", &format!("Injected: {} ", kind(fault)));
        assert!(!span.failed && span.get("skein.kind") == "fault", "{span:?}");
        span
    };
    for fault in LASTING {
        inject(&cluster, fault);
        cluster.skein(&["chaos", "heal"]).expect_success();
    }
    for fault in LASTING {
        let whole = collector.child(&injection(fault), "fault");
        assert!(whole.is_event("fault", &format!("Healed: {} ", kind(fault))), "{whole:?}");
    }
    let machine = cluster.machines_in("hello", "lhr").remove(0);
    eventually("the Machine runs again", TIMEOUT, || {
        let reply = cluster.wait_for_app("hello", "lhr-1");
        if reply.field("machine") == machine { Ok(()) } else { Err(reply) }
    });
    MOMENTARY.iter().for_each(|fault| inject(&cluster, fault));
    let injections: Vec<_> = MOMENTARY.iter().map(|fault| injection(fault)).collect();
    let restart = collector.event("actor restart", "");
    assert!(restart.links.contains(&injections[1].id), "{restart:?}");
}

#[test]
fn faults_of_connections_between_apps_have_traces() {
    require!(root);
    let (cluster, collector) = up(&["--regions", "iad", "--isolation", "netns"]);
    for fault in BETWEEN_APPS {
        inject(&cluster, fault);
        assert!(!collector.event("fault injection", &format!("Injected: {fault}")).failed);
    }
}

#[test]
fn release_backup_and_election_have_traces() {
    let (cluster, collector) = up(&["--regions", "iad,lhr,nrt", "--no-demo"]);
    let settings = "[build]\nimage = \"skein/hello\"\n[http_service]\n\
                    [[http_service.checks]]\npath = \"/health\"\ninterval = \"1s\"\ntimeout = \"5s\"\n";
    let machine = deploy(&cluster, "shop", settings, &[]);
    let release = collector.event("release", "Release v1 of shop");
    assert_eq!((release.failed, release.get("skein.app.name")), (false, "shop"));
    collector.child(&release, "release step");
    collector.child(&collector.event("machine start", &machine), "machine readiness");

    inject(&cluster, "fail-checks shop");
    // An event can have further causes, and a check can fail earlier on a busy host.
    let fault = collector.event("fault injection", "fail-checks shop");
    let check = collector.span("a check that the fault makes fail", |span| {
        span.is_event("machine check", "fails its check") && span.links.contains(&fault.id)
    });
    assert!(check.failed, "{check:?}");
    let log = cluster.skein(&["logs", "-a", "shop"]).expect_success();
    assert!(log.contains(&format!("health[{machine}]")) && log.contains("is ready after"), "{log}");
    cluster.skein(&["chaos", "heal"]).expect_success();

    let store = cluster.environment.path().join("store");
    cluster.skein(&["backup", "setup", "--to", store.to_str().unwrap(), "--node", "iad-1"]).expect_success();
    cluster.skein(&["backup", "create"]).expect_success();
    assert!(!collector.event("backup", "").failed);

    let earlier: BTreeSet<String> = collector.spans().into_iter().map(|span| span.id).collect();
    inject(&cluster, "kill leader");
    let election =
        collector.span("an election", |span| span.name == "election" && !earlier.contains(&span.id));
    assert!(
        collector.linked(&election).iter().any(|cause| cause.is_event("fault injection", "kill ")),
        "{election:?}"
    );
}

#[test]
fn start_from_an_image_has_its_pull_and_its_unpacking() {
    require!(root);
    let (cluster, collector) = up(&["--regions", "iad,lhr", "--no-demo", "--isolation", "netns"]);
    let mut app = App::of(cluster.into(), "site");
    app.add_site("one");
    app.skein(&["deploy", "--image", &app.layout.name("one"), "--regions", "iad,lhr"]).expect_success();
    let pull =
        collector.span("a pull within a start", |span| span.name == "image pull" && !span.parent.is_empty());
    let start = collector.span("its start", |span| span.id == pull.parent);
    assert_eq!(start.name, "machine start");
    for part in ["image unpack", "machine process", "machine readiness"] {
        assert!(!collector.child(&start, part).failed, "{part}");
    }

    let machine = format!("instance=\"{}\"", app.machine());
    assert_eq!(app.page(), "one");
    let page = app.cluster.metrics_page("iad-1");
    for name in ["cpu", "memory_mem_total", "memory_mem_available", "net_recv_bytes", "net_sent_packets"] {
        let mut samples = page.lines().filter(|line| line.starts_with(&format!("fly_instance_{name}{{")));
        assert!(samples.any(|line| line.contains(&machine) && !line.ends_with(" 0")), "{name}: {page}");
    }
}
