//! Faults that make a request, a write or a query wait. The load of other tests would look like them.

use std::cell::Cell;
use std::time::Duration;

use crate::faults::{dig_new_name, inject_and_heal, use_own_upstream};
use crate::support::{Cluster, Request, TIMEOUT, eventually, now, run_alone};

#[test]
fn each_fault_delays_its_target_until_it_is_healed() {
    run_alone();
    let cluster = Cluster::up(&["--regions", "iad,lhr"]);
    use_own_upstream(&cluster, "lhr-1");
    let lhr = cluster.machines_in("hello", "lhr")[0].clone();
    let edge = cluster.dedicated_endpoint("hello", "lhr-1");
    let took = |work: &dyn Fn()| {
        let began = now();
        work();
        now() - began
    };
    eventually("lhr serves after its restart", TIMEOUT, || {
        let reply = Request::get(edge, "/").reply();
        if reply.status == 200 && reply.field("region") == "lhr" { Ok(()) } else { Err(reply) }
    });

    inject_and_heal(&cluster, "slow hello lhr 90%", || {
        let slowest =
            (0..50).map(|_| took(&|| drop(Request::get(edge, "/").expect_success()))).max().unwrap();
        (slowest > Duration::from_millis(100), format!("{slowest:?}").into())
    });
    let metadata = format!("/v1/apps/hello/machines/{lhr}/metadata/key");
    inject_and_heal(&cluster, "disk lhr-1 slow 500ms", || {
        let write = cluster.api("POST", &metadata).body(r#"{"value":"written"}"#);
        let took = took(&|| assert!(write.reply().status < 300, "{:?}", write.reply()));
        (took > Duration::from_millis(500), format!("{took:?}").into())
    });
    let name_count = Cell::new(0);
    inject_and_heal(&cluster, "dns lhr-1 slow 1s", || {
        let took = took(&|| drop(dig_new_name(&cluster, &name_count)));
        (took > Duration::from_secs(1), format!("{took:?}").into())
    });
}
