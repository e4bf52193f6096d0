//! Requests leave a Machine that is unwell for another that they may use, and stay where there is none.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use skein_model::MachineId;
use skein_model::record::Standing;
use skein_routing::budget::MIN_RETRIES;
use skein_routing::outlier::STALL;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::backend::{Server, get, request, send, text};
use crate::cluster::{TestCluster, eventually};
use crate::relays::cut_links;

const CHECKED: &str = r#"{"internal_port":8080,"ports":[{"port":80,"handlers":["http"]}],
    "checks":[{"type":"http","path":"/"}]}"#;
const DEADLINE: Duration = Duration::from_secs(30);

/// An edge, a Machine that clients prefer, and another one. The first holds requests for `/held` until they are released.
struct Shop {
    cluster: TestCluster,
    edge: SocketAddr,
    first: MachineId,
    second: MachineId,
    held: Arc<AtomicUsize>,
    release: watch::Sender<bool>,
    clients: JoinSet<String>,
    second_app: Server,
    _first_app: Server,
}

impl Shop {
    async fn new() -> Self {
        let held = Arc::new(AtomicUsize::new(0));
        let (release, released) = watch::channel(false);
        let count = Arc::clone(&held);
        let first_app = Server::with_service(move |request| {
            let is_held = request.uri().path() == "/held";
            count.fetch_add(is_held.into(), Ordering::Relaxed);
            let mut released = released.clone();
            Box::pin(async move {
                let is_released = released.wait_for(|released| *released || !is_held).await.is_ok();
                text(if is_released { 200 } else { 503 }, "first")
            })
        })
        .await;
        let second_app = Server::with_handler(|_| text(200, "second")).await;

        let mut cluster = TestCluster::new(&["ord", "iad", "lhr"]);
        let app = cluster.app("hello");
        let first = cluster.machine(1, app, first_app.address, CHECKED);
        let second = cluster.machine(2, app, second_app.address, CHECKED);
        cluster.publish();
        let edge = cluster.map_shared(0, 80).await;
        Self {
            cluster,
            edge,
            first,
            second,
            held,
            release,
            clients: JoinSet::new(),
            second_app,
            _first_app: first_app,
        }
    }

    fn ask(&self, method: &str, path: &str, regions: &str) -> impl Future<Output = String> + use<> {
        let mut request = request(method, path, "");
        request.headers_mut().insert("fly-force-region", regions.parse().unwrap());
        let response = timeout(DEADLINE, send(self.edge, request));
        async { response.await.expect("the request hangs").text().to_owned() }
    }

    async fn hold(&mut self, method: &str, regions: &str) {
        let before = self.held.load(Ordering::Relaxed);
        self.clients.spawn(self.ask(method, "/held", regions));
        eventually("the first Machine has the request", || self.held.load(Ordering::Relaxed) > before).await;
    }

    async fn expect_no_response(&mut self) {
        let response = timeout(STALL * 2, self.clients.join_next()).await;
        assert!(response.is_err(), "{response:?}");
    }

    async fn release(&mut self) -> Vec<String> {
        self.release.send_replace(true);
        std::mem::take(&mut self.clients).join_all().await
    }

    fn fail_check(&mut self) {
        self.cluster.change(self.first, |machine| machine.healthy = false);
        self.cluster.publish();
    }
}

#[tokio::test]
async fn list_of_regions_skips_a_dead_one_without_retries() {
    let mut shop = Shop::new().await;
    assert_eq!(shop.ask("GET", "/", "iad,lhr").await, "first");
    assert_eq!(shop.ask("GET", "/", "lhr,iad").await, "second");

    cut_links(&shop.cluster, &[(0, 1), (1, 2)]);
    shop.cluster.nodes[1].alive = false;
    shop.cluster.publish();
    for _ in 0..MIN_RETRIES * 3 {
        assert_eq!(shop.ask("POST", "/", "iad,lhr").await, "second");
    }
}

#[tokio::test]
async fn unanswered_test_is_hedged_and_long_polls_are_not() {
    let mut shop = Shop::new().await;
    shop.hold("GET", "iad,lhr").await;
    shop.hold("GET", "iad,lhr").await;
    shop.expect_no_response().await;

    assert_eq!(shop.ask("GET", "/held", "iad,lhr").await, "second");
    assert_eq!(shop.release().await, ["first", "first"]);
    assert_eq!(shop.second_app.requests().len(), 1);
    assert_eq!(shop.ask("GET", "/", "iad,lhr").await, "first");
}

#[tokio::test]
async fn failed_check_hedges_only_the_gets_that_may_go_elsewhere() {
    let mut shop = Shop::new().await;
    for (method, regions) in [("GET", "iad,lhr"), ("GET", "iad"), ("POST", "iad,lhr"), ("DELETE", "iad,lhr")]
    {
        shop.hold(method, regions).await;
    }

    shop.fail_check();
    assert_eq!(shop.clients.join_next().await.unwrap().unwrap(), "second");
    shop.expect_no_response().await;
    assert_eq!(shop.release().await, ["first"; 3]);
}

#[tokio::test]
async fn hedges_count_against_the_retry_budget() {
    let mut shop = Shop::new().await;
    let count = MIN_RETRIES as usize + 3;
    for _ in 0..count {
        shop.clients.spawn(shop.ask("GET", "/held", "iad,lhr"));
    }
    eventually("all requests wait", || shop.held.load(Ordering::Relaxed) == count).await;

    shop.fail_check();
    for _ in 0..MIN_RETRIES {
        assert_eq!(shop.clients.join_next().await.unwrap().unwrap(), "second");
    }
    shop.expect_no_response().await;
    assert_eq!(shop.release().await, ["first"; 3]);
}

#[tokio::test]
async fn first_attempt_still_answers_after_its_hedge_was_refused() {
    let mut shop = Shop::new().await;
    shop.hold("GET", "iad,lhr").await;
    shop.fail_check();
    shop.cluster.change(shop.second, |machine| machine.cordoned = true);
    shop.cluster.publish_local();

    shop.expect_no_response().await;
    assert_eq!(shop.release().await, ["first"]);
}

#[tokio::test]
async fn machine_on_probation_serves_only_without_another() {
    let mut shop = Shop::new().await;
    shop.cluster.change(shop.first, |machine| machine.standing = Standing::OnProbation);
    shop.cluster.publish();
    assert_eq!(shop.ask("GET", "/", "iad,lhr").await, "second");

    shop.cluster.destroy(shop.second);
    shop.cluster.publish();
    assert_eq!(get(shop.edge, "/").await.text(), "first");
}

#[tokio::test]
async fn node_that_is_about_to_restart_serves_only_without_another() {
    let shop = Shop::new().await;
    assert_eq!(shop.ask("POST", "/", "iad,lhr").await, "first");

    shop.cluster.nodes[0].backhaul.proximity().expect_leaving(shop.cluster.nodes[1].number, 60_000);
    assert_eq!(shop.ask("POST", "/", "iad,lhr").await, "second");
    assert_eq!(shop.ask("POST", "/", "iad").await, "first");
}
