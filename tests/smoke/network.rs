//! Private networks and their DNS.

use serde_json::json;

use crate::clusters::{deploy, three_regions};
use crate::support::cluster::json_string;

#[test]
fn machine_calls_another_region_at_the_address_that_dns_gives() {
    let cluster = three_regions();
    deploy(&cluster, "caller", "iad", "[env]\nALLOW_CALLS = 'true'");
    let machines = cluster.machines("hello");
    let far = machines.iter().find(|machine| machine["region"] == "nrt").unwrap();

    let answers = cluster.skein_json(&["dig", "nrt.hello.internal", "--json"])["answers"].clone();

    assert_eq!(answers, json!([far["private_ip"]]));
    let reply = cluster.get("caller", "iad-1", &format!("/call?to={}", json_string(&answers[0])));
    assert_eq!(reply.json()["machine"], far["id"]);
}
