//! The choice between starting a stopped Machine and sending the request to one that runs.

use std::time::Duration;

use skein_cluster::backhaul::BackhaulConfig;
use skein_model::NodeNumber;
use skein_model::machine::MachineState::{Started, Starting, Stopped, Stopping};
use skein_model::record::Standing;
use skein_model::suspicion::Proximity as _;
use tokio::task::JoinSet;

use super::{AutostartCluster, StartMessage, spawn_request};
use crate::backend::{Server, get, request, send, text};
use crate::cluster::{HTTP, eventually};
use crate::relays::cut_links;

/// A running Machine in another region is used when the round trip to it takes less time than a
/// start.
#[tokio::test]
async fn request_uses_a_nearby_region_while_a_local_machine_starts() {
    let far = Server::with_handler(|_| text(200, "far")).await;
    let mut autostart = AutostartCluster::new(&["iad", "lhr"], |_| {});
    let app = autostart.cluster.app("hello");
    let near = autostart.cluster.machine(0, app, far.address, HTTP);
    autostart.cluster.machine(1, app, far.address, HTTP);
    autostart.set_state(near, Stopped);
    autostart.cluster.publish();
    let edge = autostart.cluster.map_shared(0, 80).await;
    assert_eq!(get(edge, "/").await.text(), "far", "the local Machine is still stopped");
    assert_eq!(autostart.machines_to_start().await, [near]);
    autostart.set_state(near, Started);
    autostart.cluster.publish();
    get(edge, "/").await;
    assert!(autostart.messages.try_recv().is_err(), "the local Machine runs");
}

/// A start that takes far longer than the previous one may never finish.
#[tokio::test]
async fn request_goes_to_a_distant_region_when_the_local_start_is_late() {
    let far = Server::with_handler(|_| text(200, "far")).await;
    let mut autostart = AutostartCluster::new(&["iad", "lhr"], |_| {});
    let app = autostart.cluster.app("hello");
    let near = autostart.cluster.machine(0, app, far.address, HTTP);
    autostart.cluster.machine(1, app, far.address, HTTP);
    autostart.cluster.change(near, |machine| (machine.state, machine.start_ms) = (Stopped, 10));
    autostart.cluster.publish();
    let mut requests = spawn_request(autostart.cluster.map_shared(0, 80).await);
    assert_eq!(autostart.machines_to_start().await, [near], "a start takes less time than the round trip");
    autostart.set_state(near, Starting);
    autostart.cluster.publish();
    let response = requests.join_next().await.unwrap().unwrap();
    assert_eq!((response.status, response.text()), (200, "far"));
}

/// The Machine stopped a moment ago, and the edge does not know it yet.
#[tokio::test]
async fn stopped_machine_is_skipped_or_started_when_there_is_no_other() {
    let server = Server::with_handler(|_| text(200, "hello")).await;
    for has_other in [false, true] {
        let mut autostart = AutostartCluster::new(&["iad", "iad"], |_| {});
        let app = autostart.cluster.app("hello");
        let stopped = autostart.cluster.machine(1, app, server.address, HTTP);
        if has_other {
            autostart.cluster.machine(0, app, server.address, HTTP);
        }
        autostart.cluster.publish();
        autostart.set_state(stopped, Stopped);
        // Only the worker learns that the Machine stopped.
        autostart.cluster.publish_local();
        let edge = autostart.cluster.map_shared(0, 80).await;
        if has_other {
            for _ in 0..4 {
                assert_eq!(get(edge, "/").await.status, 200);
                assert!(autostart.messages.try_recv().is_err(), "the running Machine served the request");
            }
            continue;
        }
        let requests = spawn_request(edge);
        let message = autostart.messages.recv().await.unwrap();
        assert!(matches!(message, StartMessage::Demand { .. }), "{message:?}");
        autostart.set_state(stopped, Started);
        autostart.cluster.publish();
        assert_eq!(autostart.start_until_answered(requests).await[0].status, 200);
    }
}

/// The node of the running Machine may only be slow. A POST cannot be retried after it was sent, so
/// the edge starts another Machine instead.
#[tokio::test]
async fn post_starts_a_machine_when_the_running_one_is_unreachable() {
    let server_answering = async |name| Server::with_handler(move |_| text(200, name)).await;
    let far = server_answering("far").await;
    let woken = server_answering("woken").await;
    let beside = server_answering("beside").await;
    let long_answer_timeout = |config: &mut BackhaulConfig| config.answer_timeout = Duration::from_secs(60);
    let mut autostart = AutostartCluster::with_backhaul(&["iad", "lhr", "nrt"], |_| {}, long_answer_timeout);
    let app = autostart.cluster.app("hello");
    autostart.cluster.machine(2, app, far.address, HTTP);
    let stopped = autostart.cluster.machine(0, app, woken.address, HTTP);
    autostart.set_state(stopped, Stopped);
    let other = autostart.cluster.app("other");
    autostart.cluster.machine(2, other, beside.address, HTTP);
    autostart.cluster.publish();
    let edge = autostart.cluster.map_shared(0, 80).await;
    let send_to_other_app = || {
        let mut client_request = request("GET", "/", "");
        client_request.headers_mut().insert("host", "other.localhost".parse().unwrap());
        send(edge, client_request)
    };
    assert_eq!(send_to_other_app().await.text(), "beside", "the nodes are connected");
    cut_links(&autostart.cluster, &[(0, 2), (1, 2)]);
    // A node suspects a peer only after it has sent packets that were not acknowledged.
    let mut others = JoinSet::new();
    others.spawn(send_to_other_app());
    let suspects = |node: usize| autostart.cluster.nodes[node].backhaul.proximity().suspect(NodeNumber(3));
    eventually("both nodes suspect the third one", || suspects(0) && suspects(1)).await;
    let mut requests = JoinSet::new();
    requests.spawn(send(edge, request("POST", "/", "once")));
    for response in autostart.start_until_answered(requests).await {
        assert_eq!((response.status, response.text()), (200, "woken"));
    }
    assert_eq!(autostart.started(), [stopped]);
    assert!(far.requests().is_empty());
}

/// The returning Machine runs already, so it needs no `autostart`.
#[tokio::test]
async fn withdrawn_machine_returns_when_the_other_is_avoided() {
    let service = r#"{"internal_port":8080,"autostart":false,"ports":[{"port":80,"handlers":["http"]}]}"#;
    let unwell_app = Server::with_handler(|_| text(500, "")).await;
    let withdrawn_app = Server::with_handler(|_| text(200, "")).await;
    let mut autostart = AutostartCluster::new(&["iad"], |_| {});
    let app = autostart.cluster.app("hello");
    let unwell = autostart.cluster.machine(0, app, unwell_app.address, service);
    let withdrawn = autostart.cluster.machine(0, app, withdrawn_app.address, service);
    autostart.cluster.change(unwell, |machine| machine.standing = Standing::OnProbation);
    autostart.cluster.change(withdrawn, |machine| machine.standing = Standing::Withdrawn);
    autostart.set_state(withdrawn, Stopping);
    autostart.cluster.publish();

    let mut requests = spawn_request(autostart.cluster.map_shared(0, 80).await);
    assert_eq!(autostart.machines_to_start().await, [withdrawn]);
    autostart.cluster.change(withdrawn, |machine| machine.standing = Standing::Normal);
    autostart.set_state(withdrawn, Started);
    autostart.cluster.publish();
    assert_eq!(requests.join_next().await.unwrap().unwrap().status, 200);
}
