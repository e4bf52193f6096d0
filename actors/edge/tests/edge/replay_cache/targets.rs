//! Cached instructions whose target is gone, refuses connections, or may no longer be used.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use skein_model::MachineId;

use super::{Apps, cacheable_replay, last_cache_status, status};
use crate::backend::request;
use crate::cluster::HTTP;

/// The edge removes the cached instruction and forwards the request, with its whole body, to the
/// app.
#[tokio::test]
async fn request_goes_back_to_the_app_when_the_cached_target_is_gone() {
    #[derive(Debug, Clone, Copy, PartialEq)]
    enum TargetLoss {
        MachineDestroyed,
        AppDestroyed,
        ConnectionRefused,
    }
    for (first, loss) in [
        ("app=target;instance=00000000000002", TargetLoss::MachineDestroyed),
        ("app=target;region=ewr", TargetLoss::MachineDestroyed),
        ("app=target", TargetLoss::MachineDestroyed),
        ("app=target", TargetLoss::AppDestroyed),
        ("app=target", TargetLoss::ConnectionRefused),
    ] {
        let target_is_gone = Arc::new(AtomicBool::new(false));
        let gone = Arc::clone(&target_is_gone);
        let mut apps = Apps::new(move |_| {
            cacheable_replay(if gone.load(Ordering::SeqCst) { "app=other" } else { first }, "/x", "60")
        })
        .await;
        for _ in 0..2 {
            assert_eq!(apps.get("/x").await.text(), "target", "{first}");
        }
        assert_eq!(apps.request_counts(), (1, 2), "{first}");
        let machine = MachineId::from_bits(2);
        let app = apps.cluster.cluster_view(0).app_by_name("target").unwrap().app.id;
        match loss {
            TargetLoss::MachineDestroyed => apps.cluster.destroy(machine),
            TargetLoss::AppDestroyed => apps.cluster.destroy_app(app),
            TargetLoss::ConnectionRefused => {
                let address = skein_testing::unused_address();
                apps.cluster.change(machine, |machine| machine.address = address);
            }
        }
        apps.cluster.publish();
        target_is_gone.store(true, Ordering::SeqCst);
        let response = apps.send(request("POST", "/x", "the whole body")).await;
        assert_eq!((response.status, response.text()), (200, "other"), "{first} {loss:?}");
        assert_eq!(apps.hello.requests().last().unwrap().body, "the whole body");
        assert_eq!(apps.other.requests().last().unwrap().body, "the whole body");
        assert_eq!(last_cache_status(&apps.other), (status("miss"), true), "{first} {loss:?}");
        let steps = apps.cache_steps(&response).await;
        assert!(
            steps.iter().any(|line| line.starts_with("the cached replay of /x/* led to no Machine")),
            "{steps:?}"
        );
        assert_eq!(steps.last().unwrap(), "the replay was cached for /x/*, for 60 s");
        // The new instruction is cached.
        apps.get("/x").await;
        assert_eq!(
            (apps.request_counts(), last_cache_status(&apps.other).0),
            ((2, 2), status("hit")),
            "{first} {loss:?}"
        );
        assert_eq!(apps.count(0, "nowhere_count"), 1);
    }
}

/// The edge checks the permission each time it applies a cached instruction, because another
/// organization or network can have taken the app's name meanwhile.
#[tokio::test]
async fn cached_instruction_is_not_applied_to_another_organizations_app() {
    for (org, network) in [(2, "default"), (1, "another")] {
        let mut apps = Apps::new(|_| cacheable_replay("app=target", "/x", "60")).await;
        assert_eq!(apps.get("/x").await.text(), "target");
        let app = apps.cluster.cluster_view(0).app_by_name("target").unwrap().app.id;
        apps.cluster.destroy_app(app);
        let new_owner = apps.cluster.app_of("target", org, network);
        let address = apps.target.address;
        apps.cluster.machine(1, new_owner, address, HTTP);
        apps.cluster.publish();
        let response = apps.get("/x").await;
        assert_eq!((response.status, response.header("skein-error")), (502, Some("PA05")));
        assert_eq!(apps.request_counts(), (2, 1), "the app was asked again, and the target was not");
        assert_eq!(apps.count(0, "entries"), 0);
    }
}

/// Requests that a cached instruction sends to a target count towards the target's retry budget.
#[tokio::test]
async fn cache_hits_count_towards_the_retry_budget_of_the_target() {
    let mut apps = Apps::new(|_| cacheable_replay("app=target", "/x", "60")).await;
    apps.get("/x").await;
    let address = skein_testing::unused_address();
    apps.cluster.change(MachineId::from_bits(2), |machine| machine.address = address);
    let target = apps.cluster.cluster_view(0).app_by_name("target").unwrap().app.id;
    apps.cluster.machine(1, target, address, HTTP);
    apps.cluster.publish();
    for _ in 0..60 {
        assert_ne!(apps.get("/x").await.status, 200);
    }
    // Each request was sent to the target twice: by the cached instruction and by the app's own
    // answer. The retry budget is a fifth of these.
    let metrics = apps.cluster.nodes[0].edge.metrics().text();
    let line = metrics.lines().find(|line| line.starts_with("skein_edge_retries_count{")).unwrap();
    let retries: u32 = line.rsplit(' ').next().unwrap().parse().unwrap();
    assert!(retries >= 20, "{retries}");
    assert_eq!((apps.count(0, "hits_count"), apps.count(0, "nowhere_count")), (60, 60));
}
