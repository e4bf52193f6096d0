//! The permission to replay requests to other apps, networks and organizations. A refused replay
//! gets an error code, and the request does not reach the target.

use std::net::SocketAddr;
use std::sync::Arc;

use http::Request;
use skein_model::facts::Command;
use skein_model::{AppId, OrgId};
use tokio::sync::Notify;
use ulid::Ulid;

use crate::backend::{Body, ReceivedRequest, ReceivedResponse, Server, replay, request, send, text};
use crate::cluster::{HTTP, TestCluster};

/// The organizations of [`TestCluster`].
const PERSONAL: OrgId = OrgId(Ulid(1));
const OTHER: OrgId = OrgId(Ulid(2));

/// A server for the app `name`. It replays each request to the app that follows `name` in the
/// header `x-chain`, and answers with `name` if there is none.
async fn app(name: &'static str) -> Server {
    Server::with_handler(move |received: &ReceivedRequest| {
        let hops = received.header("x-chain").unwrap_or_default().split(',').collect::<Vec<_>>();
        let own_index = hops.iter().position(|hop| *hop == name);
        match own_index.and_then(|index| hops.get(index + 1)) {
            Some(next) => replay(&format!("app={next}")),
            None => text(200, name),
        }
    })
    .await
}

/// A request that starts at the first app in `chain` and is replayed to each following one.
fn replay_chain_request(chain: &[&str]) -> Request<Body> {
    let mut request = request("POST", "/secret?of=mine", "the body");
    request.headers_mut().insert("host", format!("{}.localhost", chain[0]).parse().unwrap());
    request.headers_mut().insert("x-chain", chain.join(",").parse().unwrap());
    request
}

/// Apps with one Machine each, all on the first node.
struct Apps {
    cluster: TestCluster,
    servers: Vec<(&'static str, Server)>,
}

impl Apps {
    async fn new(regions: &[&str], apps: &[(&'static str, OrgId, &str)]) -> Self {
        let mut cluster = TestCluster::new(regions);
        let mut servers = Vec::new();
        for (name, org, network) in apps {
            let server = app(name).await;
            let app = cluster.app_of(name, org.0.0, network);
            cluster.machine(0, app, server.address, HTTP);
            servers.push((*name, server));
        }
        cluster.publish();
        Self { cluster, servers }
    }

    fn request_count_of(&self, name: &str) -> usize {
        self.servers.iter().find(|(known, _)| *known == name).unwrap().1.requests().len()
    }

    fn set_cross_network_replays(&mut self, org: OrgId, enabled: bool) {
        self.cluster.apply(Command::SetCrossNetworkReplays { org, enabled });
    }

    /// Sets whether apps of `source` may replay requests to apps of `target`.
    fn set_replay_source(&mut self, target: OrgId, source: OrgId, allowed: bool) {
        let org = target;
        let sources = [source].into();
        self.cluster.apply(match allowed {
            true => Command::AddReplaySources { org, sources },
            false => Command::RemoveReplaySources { org, sources },
        });
    }
}

fn status_and_code(response: &ReceivedResponse) -> (u16, Option<&str>) {
    (response.status, response.header("skein-error"))
}

/// Tests every pair of five apps in two organizations and three networks, with every combination of
/// settings.
#[tokio::test]
async fn replays_pass_only_between_the_documented_pairs_of_apps() {
    let app_specs = [
        ("one", PERSONAL, "default"),
        ("two", PERSONAL, "default"),
        ("blue", PERSONAL, "blue"),
        ("theirs", OTHER, "default"),
        ("red", OTHER, "red"),
    ];
    let mut apps = Apps::new(&["iad"], &app_specs).await;
    let edge = apps.cluster.map_shared(0, 80).await;
    for settings in 0..1 << 4u32 {
        let is_set = |bit: u32| settings & (1 << bit) != 0;
        apps.set_cross_network_replays(PERSONAL, is_set(0));
        apps.set_cross_network_replays(OTHER, is_set(1));
        apps.set_replay_source(OTHER, PERSONAL, is_set(2));
        apps.set_replay_source(PERSONAL, OTHER, is_set(3));
        apps.cluster.publish();
        for (from, from_org, from_network) in app_specs {
            for (to, to_org, to_network) in app_specs.into_iter().filter(|(to, ..)| *to != from) {
                let crossed = is_set(if to_org == PERSONAL { 0 } else { 1 });
                let listed = is_set(if to_org == OTHER { 2 } else { 3 });
                let documented = match (from_org == to_org, from_network == to_network) {
                    (true, same) if same || crossed => (200, None),
                    (true, _) => (502, Some("PA05")),
                    (false, _) if listed => (200, None),
                    (false, _) => (502, Some("PA05")),
                };
                let before = (apps.request_count_of(from), apps.request_count_of(to));
                let response = send(edge, replay_chain_request(&[from, to])).await;
                assert_eq!(status_and_code(&response), documented, "{from} to {to}, settings {settings:04b}");
                let reached = usize::from(documented.0 == 200);
                let after = (before.0 + 1, before.1 + reached);
                assert_eq!(
                    (apps.request_count_of(from), apps.request_count_of(to)),
                    after,
                    "{from} to {to}, settings {settings:04b}"
                );
            }
        }
    }
}

/// An edge checks the current settings for each request.
#[tokio::test]
async fn changed_replay_permission_applies_to_the_next_request_at_every_edge() {
    let app_specs = [("one", PERSONAL, "default"), ("blue", PERSONAL, "blue"), ("theirs", OTHER, "default")];
    let mut apps = Apps::new(&["iad", "lhr"], &app_specs).await;
    let edges: [SocketAddr; 2] = [apps.cluster.map_shared(0, 80).await, apps.cluster.map_shared(1, 80).await];
    for target in ["blue", "theirs"] {
        for allowed in [true, false, true, false] {
            match target {
                "blue" => apps.set_cross_network_replays(PERSONAL, allowed),
                _ => apps.set_replay_source(OTHER, PERSONAL, allowed),
            }
            apps.cluster.publish();
            let before = apps.request_count_of(target);
            for edge in edges {
                let response = send(edge, replay_chain_request(&["one", target])).await;
                let expected = if allowed { (200, None) } else { (502, Some("PA05")) };
                assert_eq!(status_and_code(&response), expected, "{target} {allowed}");
            }
            assert_eq!(apps.request_count_of(target), before + if allowed { 2 } else { 0 });
        }
    }
}

/// The settings change while a Machine processes the request. The edge uses the settings at the
/// time of the response.
#[tokio::test]
async fn replay_permission_is_checked_when_the_instruction_arrives() {
    let mut apps = Apps::new(&["iad"], &[("theirs", OTHER, "default")]).await;
    let (request_arrived, permission_changed): (Arc<Notify>, Arc<Notify>) = Default::default();
    let arrived = Arc::clone(&request_arrived);
    let changed = Arc::clone(&permission_changed);
    let slow = Server::with_service(move |_| {
        let arrived = Arc::clone(&arrived);
        let changed = Arc::clone(&changed);
        Box::pin(async move {
            arrived.notify_one();
            changed.notified().await;
            replay("app=theirs")
        })
    })
    .await;
    let one = apps.cluster.app("one");
    apps.cluster.machine(0, one, slow.address, HTTP);
    apps.set_replay_source(OTHER, PERSONAL, true);
    apps.cluster.publish();
    let edge = apps.cluster.map_shared(0, 80).await;
    for (allowed, expected) in [(true, (200, None)), (false, (502, Some("PA05")))] {
        let change = async {
            request_arrived.notified().await;
            apps.set_replay_source(OTHER, PERSONAL, allowed);
            apps.cluster.publish();
            permission_changed.notify_one();
        };
        let (response, ()) = tokio::join!(send(edge, replay_chain_request(&["one"])), change);
        assert_eq!(status_and_code(&response), expected, "{allowed}");
    }
    assert_eq!(apps.request_count_of("theirs"), 1);
}

/// The permission depends on the app that sent the instruction, not on the app that the client
/// requested.
#[tokio::test]
async fn each_replay_of_a_chain_needs_its_own_permission() {
    let app_specs = [("one", PERSONAL, "default"), ("blue", PERSONAL, "blue"), ("theirs", OTHER, "default")];
    let mut apps = Apps::new(&["iad"], &app_specs).await;
    apps.set_replay_source(OTHER, PERSONAL, true);
    apps.cluster.publish();
    let edge = apps.cluster.map_shared(0, 80).await;
    let response = send(edge, replay_chain_request(&["one", "theirs", "one"])).await;
    assert_eq!(status_and_code(&response), (502, Some("PA05")), "the replay back needs its own permission");
    assert_eq!((apps.request_count_of("one"), apps.request_count_of("theirs")), (1, 1));

    apps.set_replay_source(PERSONAL, OTHER, true);
    apps.cluster.publish();
    let response = send(edge, replay_chain_request(&["one", "blue"])).await;
    assert_eq!(status_and_code(&response), (502, Some("PA05")));
    let response = send(edge, replay_chain_request(&["one", "theirs", "blue"])).await;
    assert_eq!(status_and_code(&response), (200, None), "an allowed organization reaches every network");
    assert_eq!(response.text(), "blue");
    assert_eq!(apps.request_count_of("blue"), 1);
}

/// The app "nobody" does not exist. The app "theirs" belongs to an organization that allows no replays.
#[tokio::test]
async fn client_sees_the_code_of_a_refused_replay_but_not_its_target() {
    let app_specs = [("one", PERSONAL, "default"), ("theirs", OTHER, "default")];
    let apps = Apps::new(&["iad"], &app_specs).await;
    let edge = apps.cluster.map_shared(0, 80).await;
    for (target, code) in [("theirs", "PA05"), ("nobody", "PA04")] {
        let response = send(edge, replay_chain_request(&["one", target])).await;
        assert_eq!(status_and_code(&response), (502, Some(code)));
        assert!(!response.text().contains(target), "{}", response.text());
        assert!(response.headers.keys().all(|name| !name.as_str().starts_with("fly-replay")), "{response:?}");
    }
    assert_eq!(apps.request_count_of("theirs"), 0);
}

/// The edge finds the target's service by the port that the client connected to.
#[tokio::test]
async fn replay_target_needs_no_address_and_is_matched_by_the_inbound_port() {
    let service_on = |port: u16| HTTP.replace(r#""port":80,"#, &format!(r#""port":{port},"#));
    let [source, on_80, on_8081, on_443] =
        [app("one").await, app("80").await, app("8081").await, app("443").await];
    let mut cluster = TestCluster::new(&["iad"]);
    let one = cluster.app("one");
    for port in [80, 8081, 9000] {
        cluster.machine(0, one, source.address, &service_on(port));
    }
    let id = AppId(Ulid(77));
    let name = "hidden".parse().unwrap();
    let network = "default".parse().unwrap();
    cluster.apply(Command::CreateApp { id, name, org: PERSONAL, network });
    cluster.machine(0, id, on_80.address, &service_on(80));
    cluster.machine(0, id, on_8081.address, &service_on(8081));
    cluster.machine(0, id, on_443.address, &service_on(443));
    cluster.publish();
    assert!(cluster.cluster_view(0).cluster_store.addresses_of(id).is_empty());
    for (port, answer) in [(80, "80"), (8081, "8081")] {
        let edge = cluster.map_shared(0, port).await;
        for _ in 0..4 {
            let response = send(edge, replay_chain_request(&["one", "hidden"])).await;
            assert_eq!((response.status, response.text()), (200, answer), "port {port}");
        }
    }
    let response = send(cluster.map_shared(0, 9000).await, replay_chain_request(&["one", "hidden"])).await;
    assert_eq!(status_and_code(&response), (503, Some("PR01")), "a service on another port is not used");
    assert_eq!([&on_80, &on_8081, &on_443].map(|server| server.requests().len()), [4, 4, 0]);
}

/// The edge checks the permission each time it applies a cached instruction. If the check fails,
/// the edge asks the app again.
#[tokio::test]
async fn cached_replay_is_checked_against_the_current_permission() {
    for target in ["blue", "theirs"] {
        let app_specs = [("blue", PERSONAL, "blue"), ("theirs", OTHER, "default")];
        let mut apps = Apps::new(&["iad", "lhr"], &app_specs).await;
        let source = Server::with_handler(move |_| {
            let mut answer = replay(&format!("app={target}"));
            answer.headers_mut().insert("fly-replay-cache", "/*".parse().unwrap());
            answer.headers_mut().insert("fly-replay-cache-ttl-secs", "3600".parse().unwrap());
            answer
        })
        .await;
        let one = apps.cluster.app("one");
        apps.cluster.machine(0, one, source.address, HTTP);
        apps.set_cross_network_replays(PERSONAL, true);
        apps.set_replay_source(OTHER, PERSONAL, true);
        apps.cluster.publish();
        let edges = [apps.cluster.map_shared(0, 80).await, apps.cluster.map_shared(1, 80).await];
        for edge in edges {
            for _ in 0..2 {
                assert_eq!(send(edge, replay_chain_request(&["one"])).await.text(), target);
            }
        }
        assert_eq!(
            (source.requests().len(), apps.request_count_of(target)),
            (2, 4),
            "each edge caches the instruction"
        );

        apps.set_cross_network_replays(PERSONAL, false);
        apps.set_replay_source(OTHER, PERSONAL, false);
        apps.cluster.publish();
        for edge in edges {
            let response = send(edge, replay_chain_request(&["one"])).await;
            assert_eq!(status_and_code(&response), (502, Some("PA05")), "{target}");
        }
        assert_eq!(
            (source.requests().len(), apps.request_count_of(target)),
            (4, 4),
            "requests reach the app, but not the target"
        );
    }
}

/// The response does not reveal whether such a Machine exists.
#[tokio::test]
async fn machine_of_another_app_is_not_reachable_by_its_id() {
    let app_specs =
        [("one", PERSONAL, "default"), ("two", PERSONAL, "default"), ("theirs", OTHER, "default")];
    let mut apps = Apps::new(&["iad"], &app_specs).await;
    let [of_two, of_theirs] = ["00000000000002", "00000000000003"];
    let source =
        Server::with_handler(|received: &ReceivedRequest| replay(received.header("x-instruction").unwrap()))
            .await;
    let source_app = apps.cluster.app("source");
    apps.cluster.machine(0, source_app, source.address, HTTP);
    apps.cluster.publish();
    let edge = apps.cluster.map_shared(0, 80).await;
    for (instruction, code) in [
        (format!("instance={of_two}"), "PR02"),
        (format!("instance={of_theirs}"), "PR02"),
        (format!("app=two;instance={of_theirs}"), "PR02"),
        (format!("app=theirs;instance={of_theirs}"), "PA05"),
        (format!("app=theirs;instance={of_theirs};fallback=force_self"), "PA05"),
        (format!("app=theirs;prefer_instance={of_theirs}"), "PA05"),
        ("app=theirs;region=any;elsewhere=true".to_owned(), "PA05"),
    ] {
        let mut client_request = replay_chain_request(&["source"]);
        client_request.headers_mut().insert("x-instruction", instruction.parse().unwrap());
        let response = send(edge, client_request).await;
        assert_eq!(status_and_code(&response), (502, Some(code)), "{instruction}");
        assert!(
            !response.text().contains(of_two) && !response.text().contains(of_theirs),
            "{}",
            response.text()
        );
    }
    assert_eq!(source.requests().len(), 7, "a refused replay does not fall back to its source");

    for (header, answer) in [("fly-force-instance-id", 502), ("fly-prefer-instance-id", 200)] {
        let mut client_request = replay_chain_request(&["one"]);
        client_request.headers_mut().insert(header, of_theirs.parse().unwrap());
        assert_eq!(send(edge, client_request).await.status, answer, "{header}");
    }
    assert_eq!(
        [apps.request_count_of("one"), apps.request_count_of("two"), apps.request_count_of("theirs")],
        [1, 0, 0]
    );
}
