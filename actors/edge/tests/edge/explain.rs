//! The explanations that an edge keeps of its routing decisions, as `skein explain` shows them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use skein_edge::Edge;
use skein_model::RequestId;
use skein_model::code::ErrorCode;
use skein_model::machine::MachineState;
use skein_model::wire::RefuseReason;
use skein_routing::balance::{PassedOver, PickReason};
use skein_routing::explain::{NotChosenReason, RecordedStep, RequestRecord, RequestRef, Verdict};
use skein_routing::retry::Failure;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tracing_subscriber::layer::SubscriberExt;

use crate::backend::{ReceivedRequest, ReceivedResponse, Server, get, replay, request, send, text};
use crate::cluster::{HTTP, TestCluster, eventually};

/// Waits until the request has ended, and returns its explanation.
pub async fn wait_for_explanation(edge: &Edge, request_id: &str) -> RequestRecord {
    let request: RequestRef = request_id.parse().unwrap();
    eventually("the explanation is available", || edge.explain(request).is_some()).await;
    edge.explain(request).unwrap()
}

/// Like [`wait_for_explanation`], for a response that a client received.
pub async fn explanation_of(edge: &Edge, response: &ReceivedResponse) -> RequestRecord {
    wait_for_explanation(edge, response.header("fly-request-id").unwrap()).await
}

/// The verdict on each Machine of a routing decision, by the number in the Machine's id.
fn verdicts(step: &RecordedStep) -> Vec<(u64, Verdict)> {
    let RecordedStep::Decided(decided) = step else { panic!("a decision was expected: {step:?}") };
    decided.machines.iter().map(|judged| (judged.machine.bits(), judged.verdict)).collect()
}

#[tokio::test]
async fn explanation_lists_each_failed_attempt_and_its_reason() {
    let server = Server::with_handler(|_| text(200, "done")).await;
    let mut cluster = TestCluster::new(&["iad", "lhr", "nrt"]);
    let app = cluster.app("hello");
    let stopped = cluster.machine(0, app, server.address, HTTP);
    let refusing = cluster.machine(1, app, skein_testing::unused_address(), HTTP);
    let answering = cluster.machine(2, app, server.address, HTTP);
    let cordoned = cluster.machine(0, app, server.address, HTTP);
    cluster.change(cordoned, |machine| machine.cordoned = true);
    cluster.publish();
    cluster.change(stopped, |machine| machine.state = MachineState::Stopped);
    cluster.publish_local();
    let edge = cluster.map_shared(0, 80).await;

    let response = get(edge, "/path?secret=1").await;
    assert_eq!(response.status, 200);
    let explanation = explanation_of(&cluster.nodes[0].edge, &response).await;
    assert_eq!(explanation.edge.as_ref().map(|edge| edge.as_str()), Some("iad-1"));
    assert_eq!(explanation.app.as_ref().map(|app| app.as_str()), Some("hello"));
    assert_eq!((&*explanation.method, &*explanation.path), ("GET", "/path"));
    assert_eq!(
        (explanation.ended.status, explanation.ended.machine, explanation.ended.complete),
        (Some(200), Some(answering), true)
    );
    assert_eq!(explanation.ended.sent, 4);

    let [first, refused, second, failed, third] = explanation.steps.as_slice() else {
        panic!("{explanation:#?}")
    };
    let passed_over = Verdict::PassedOver(PassedOver::Cordoned);
    let further = Verdict::Worse(NotChosenReason::Further);
    let tried = Verdict::PassedOver(PassedOver::Tried);
    assert_eq!(verdicts(first), [(1, Verdict::Chosen), (2, further), (3, further), (4, passed_over)]);
    let RecordedStep::Failed(refused) = refused else { panic!("{refused:?}") };
    assert_eq!((refused.machine, refused.failure), (stopped, Failure::Refused(RefuseReason::Stopped)));
    assert_eq!(refused.load, None, "the worker does not count the requests of a stopped Machine");
    assert_eq!(verdicts(second), [(2, Verdict::Chosen), (3, further), (1, tried), (4, passed_over)]);
    let RecordedStep::Failed(failed) = failed else { panic!("{failed:?}") };
    assert_eq!((failed.machine, failed.region.as_str(), failed.code), (refusing, "lhr", ErrorCode::PC01));
    assert_eq!(verdicts(third), [(3, Verdict::Chosen), (1, tried), (2, tried), (4, passed_over)]);
    let RecordedStep::Decided(third) = third else { panic!("{third:?}") };
    assert_eq!((third.reason, third.candidates), (Some(PickReason::Only), 1));
    assert!(
        refused.at_us <= failed.at_us
            && failed.at_us <= third.at_us
            && u64::from(third.at_us) <= explanation.ended.took_us
    );
}

#[tokio::test]
async fn explanation_names_the_source_and_the_target_of_a_replay() {
    let near = Server::with_handler(|received: &ReceivedRequest| match received.target.as_str() {
        "/bad" => replay("region=nonsense"),
        _ => replay("region=lhr;state=kept-to-itself"),
    })
    .await;
    let far = Server::with_handler(|_| text(200, "far")).await;
    let mut cluster = TestCluster::new(&["iad", "lhr"]);
    let app = cluster.app("hello");
    let source = cluster.machine(0, app, near.address, HTTP);
    let target = cluster.machine(1, app, far.address, HTTP);
    cluster.publish();
    let edge = cluster.map_shared(0, 80).await;

    let response = send(edge, request("POST", "/", "body")).await;
    assert_eq!(response.text(), "far");
    let explanation = explanation_of(&cluster.nodes[0].edge, &response).await;
    let [first, replayed, second] = explanation.steps.as_slice() else { panic!("{explanation:#?}") };
    assert_eq!(verdicts(first), [(1, Verdict::Chosen), (2, Verdict::Worse(NotChosenReason::Further))]);
    let RecordedStep::Replayed(replayed) = replayed else { panic!("{replayed:?}") };
    assert_eq!((replayed.machine, replayed.hop, &*replayed.to), (source, 1, r#"region="lhr""#));
    assert_eq!(verdicts(second), [(2, Verdict::Chosen), (1, Verdict::Worse(NotChosenReason::Elsewhere))]);
    assert_eq!((explanation.ended.status, explanation.ended.machine), (Some(200), Some(target)));
    let json = serde_json::to_string(&explanation).unwrap();
    assert!(!json.contains("kept-to-itself"), "{json}");

    let response = get(edge, "/bad").await;
    let explanation = explanation_of(&cluster.nodes[0].edge, &response).await;
    let Some(RecordedStep::NotReplayed(not_replayed)) = explanation.steps.last() else {
        panic!("{explanation:#?}")
    };
    assert_eq!((not_replayed.machine, not_replayed.code), (source, ErrorCode::PA03));
    assert!(not_replayed.why.as_deref().unwrap().contains("nonsense"), "{not_replayed:?}");
    assert_eq!(explanation.ended.code.as_deref(), Some("PA03"));
}

#[tokio::test]
async fn explanation_is_kept_only_at_the_edge_that_received_the_request() {
    let server = Server::with_handler(|_| text(200, "done")).await;
    let mut cluster = TestCluster::new(&["iad", "lhr"]);
    let app = cluster.app("hello");
    cluster.machine(1, app, server.address, HTTP);
    cluster.publish();
    let edge = cluster.map_shared(0, 80).await;
    let response = get(edge, "/").await;
    let explanation = explanation_of(&cluster.nodes[0].edge, &response).await;
    assert_eq!(explanation.trace_id, None, "the request was not traced");
    let request = RequestRef::Request(explanation.request_id);
    assert_eq!(
        cluster.nodes[1].edge.explain(request),
        None,
        "only the edge that received the request has an explanation"
    );
    let unknown = RequestRef::Request(RequestId { ulid: ulid::Ulid(1), ..explanation.request_id });
    assert_eq!(cluster.nodes[0].edge.explain(unknown), None);
}

#[tokio::test]
async fn explanations_of_failed_requests_are_kept_longer() {
    let server = Server::with_handler(|_| text(200, "done")).await;
    let mut cluster = TestCluster::with(&["iad"], |config| config.explained = 4);
    let app = cluster.app("hello");
    let empty = cluster.app("empty");
    cluster.machine(0, app, server.address, HTTP);
    let stopped = cluster.machine(0, empty, server.address, HTTP);
    cluster.change(stopped, |machine| machine.state = MachineState::Stopped);
    cluster.publish();
    let edge = cluster.map_shared(0, 80).await;
    assert_eq!(cluster.nodes[0].edge.record_limits(), (4, 1));
    let mut client_request = request("GET", "/", "");
    client_request.headers_mut().insert("host", "empty.localhost".parse().unwrap());
    let failed = send(edge, client_request).await;
    let explanation = explanation_of(&cluster.nodes[0].edge, &failed).await;
    let not_started = Verdict::PassedOver(PassedOver::NotStarted(MachineState::Stopped));
    assert_eq!(verdicts(&explanation.steps[0]), [(2, not_started)]);
    assert_eq!((explanation.ended.code.as_deref(), explanation.ended.status), (Some("PR01"), Some(503)));
    let mut succeeded = Vec::new();
    for _ in 0..5 {
        let response = get(edge, "/").await;
        explanation_of(&cluster.nodes[0].edge, &response).await;
        succeeded.push(response.header("fly-request-id").unwrap().parse::<RequestRef>().unwrap());
    }
    let is_explained = |request: &RequestRef| cluster.nodes[0].edge.explain(*request).is_some();
    assert_eq!(succeeded.iter().map(is_explained).collect::<Vec<_>>(), [false, true, true, true, true]);
    explanation_of(&cluster.nodes[0].edge, &failed).await;
}

#[tokio::test]
async fn request_is_explained_after_its_client_disconnected() {
    let (arrived, mut id) = tokio::sync::mpsc::unbounded_channel();
    let server = Server::with_service(move |request| {
        arrived.send(request.headers()["fly-request-id"].to_str().unwrap().to_owned()).unwrap();
        Box::pin(std::future::pending())
    })
    .await;
    let mut cluster = TestCluster::new(&["iad"]);
    let app = cluster.app("hello");
    let machine = cluster.machine(0, app, server.address, HTTP);
    cluster.publish();
    let edge = cluster.map_shared(0, 80).await;
    let id = {
        let mut stream = TcpStream::connect(edge).await.unwrap();
        stream.write_all(b"GET /gone HTTP/1.1\r\nhost: hello.localhost\r\n\r\n").await.unwrap();
        // The client closes its connection after the Machine has received the request.
        id.recv().await.unwrap()
    };
    let explanation = wait_for_explanation(&cluster.nodes[0].edge, &id).await;
    assert_eq!(
        (explanation.ended.status, explanation.ended.machine, &*explanation.path),
        (None, Some(machine), "/gone")
    );
}

/// The refusals that the workers logged: request id, Machine and reason.
#[derive(Clone, Default)]
struct LoggedRefusals(Arc<Mutex<Vec<(String, String, String)>>>);

impl<S: tracing::Subscriber> tracing_subscriber::Layer<S> for LoggedRefusals {
    fn on_event(&self, event: &tracing::Event<'_>, _: tracing_subscriber::layer::Context<'_, S>) {
        #[derive(Default)]
        struct Fields(BTreeMap<&'static str, String>);
        impl tracing::field::Visit for Fields {
            fn record_debug(&mut self, field: &tracing::field::Field, value: &dyn std::fmt::Debug) {
                self.0.insert(field.name(), format!("{value:?}").trim_matches('"').to_owned());
            }
        }
        if event.metadata().target() == "skein::refused" {
            let mut fields = Fields::default();
            event.record(&mut fields);
            let mut take_field = |name| fields.0.remove(name).unwrap();
            self.0.lock().unwrap().push((take_field("request"), take_field("machine"), take_field("reason")));
        }
    }
}

/// The refusals in the explanation are the ones that the workers logged.
#[tokio::test]
async fn explanation_agrees_with_the_logs_of_the_workers() {
    let logged = LoggedRefusals::default();
    let subscriber = tracing_subscriber::registry().with(logged.clone());
    // While only one subscriber exists, another test's thread can disable a call site for all threads.
    let _second = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::new());
    let _default = tracing::subscriber::set_default(subscriber);
    let server = Server::with_handler(|_| text(200, "done")).await;
    let mut cluster = TestCluster::new(&["iad", "lhr", "nrt"]);
    let app = cluster.app("hello");
    let stopped = cluster.machine(0, app, server.address, HTTP);
    let cordoned = cluster.machine(1, app, server.address, HTTP);
    cluster.machine(2, app, server.address, HTTP);
    cluster.publish();
    cluster.change(stopped, |machine| machine.state = MachineState::Stopped);
    cluster.change(cordoned, |machine| machine.cordoned = true);
    cluster.publish_local();
    let response = get(cluster.map_shared(0, 80).await, "/").await;
    assert_eq!(response.status, 200);
    let explanation = explanation_of(&cluster.nodes[0].edge, &response).await;
    let refusal = |step: &RecordedStep| match step {
        RecordedStep::Failed(failed) => match failed.failure {
            Failure::Refused(reason) => Some((failed.machine.to_string(), format!("{reason:?}"))),
            Failure::Unreachable | Failure::Broken { .. } => None,
        },
        RecordedStep::Decided(_)
        | RecordedStep::Queued(_)
        | RecordedStep::Relayed(_)
        | RecordedStep::Replayed(_)
        | RecordedStep::NotReplayed(_) => None,
        RecordedStep::PreferredUnavailable(_) | RecordedStep::FellBack(_) | RecordedStep::Cached(_) => None,
    };
    let explanation: Vec<_> = explanation.steps.iter().filter_map(refusal).collect();
    let id = response.header("fly-request-id").unwrap();
    let logged = logged.0.lock().unwrap().clone();
    assert!(logged.iter().all(|(request, ..)| request == id), "{logged:?}");
    let logged: Vec<_> = logged.into_iter().map(|(_, machine, reason)| (machine, reason)).collect();
    assert_eq!(logged, explanation);
    let expected = [(stopped.to_string(), "Stopped"), (cordoned.to_string(), "Cordoned")];
    assert_eq!(explanation, expected.map(|(machine, reason)| (machine, reason.to_owned())));
}
