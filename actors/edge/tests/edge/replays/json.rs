//! Replay instructions in a JSON response body.

use bytes::Bytes;
use http::Response;
use skein_routing::explain::RecordedStep;
use skein_routing::replay::{Form, JSON_TYPE};

use super::{Body, near_and_far};
use crate::backend::{ReceivedRequest, Server, full, get, replay, request, send, text};
use crate::cluster::{HTTP, TestCluster};
use crate::explain::explanation_of;

/// A response whose body is a replay instruction.
pub fn json(instruction: impl Into<Bytes>) -> Response<Body> {
    let mut response = Response::new(full(instruction));
    response.headers_mut().insert("content-type", JSON_TYPE.parse().unwrap());
    response.headers_mut().insert("x-mine", "not for the client".parse().unwrap());
    response
}

/// A server that answers with `instruction` unless the request was replayed already.
async fn replaying_server(instruction: impl Into<Bytes>) -> Server {
    let instruction = instruction.into();
    Server::with_handler(move |received: &ReceivedRequest| match received.header("fly-replay-src") {
        None => json(instruction.clone()),
        Some(_) => text(200, "near again"),
    })
    .await
}

/// The source is on the edge's node or on another one.
#[tokio::test]
async fn json_instruction_is_followed_and_hidden_from_the_client() {
    for source in [0, 1] {
        let near = replaying_server(r#"{"instance": "00000000000002", "state": "s"}"#).await;
        let far = Server::with_handler(|_| text(200, "far")).await;
        let mut cluster = TestCluster::new(&["iad", "lhr"]);
        let app = cluster.app("hello");
        cluster.machine(source, app, near.address, HTTP);
        let other = cluster.machine(1 - source, app, far.address, HTTP);
        cluster.publish();
        let edge = cluster.map_shared(0, 80).await;
        let mut request = request("PUT", "/orders?id=7", "the order");
        request
            .headers_mut()
            .insert("fly-prefer-region", cluster.nodes[source].region.as_str().parse().unwrap());
        let response = send(edge, request).await;
        assert_eq!((response.status, response.text()), (200, "far"), "source on node {source}");
        assert_eq!(
            (response.header("x-mine"), response.header("content-type")),
            (None, None),
            "{:?}",
            response.headers
        );
        let received = &far.requests()[0];
        assert_eq!(
            (received.method.as_str(), received.target.as_str(), &*received.body),
            ("PUT", "/orders?id=7", &b"the order"[..])
        );
        assert!(received.header("fly-replay-src").unwrap().ends_with(";state=s"));
        assert_eq!(near.requests().len(), 1);
        let explanation = explanation_of(&cluster.nodes[0].edge, &response).await;
        let Some(RecordedStep::Replayed(replayed)) = explanation.steps.get(1) else {
            panic!("{explanation:#?}")
        };
        assert_eq!((replayed.form, explanation.ended.machine), (Form::Json, Some(other)));
    }
}

/// Fly.io's documentation says: "Rewrite the path and query parameters of the request", "Delete
/// headers from the request, hiding them from the replay target" and "Set new headers on the
/// request, overwriting headers of the same name".
#[tokio::test]
async fn transform_changes_only_the_request_that_the_target_receives() {
    let near = replaying_server(
        r#"{"region": "lhr", "transform": {"path": "/new/path?param=value",
            "delete_headers": ["x-unwanted", "cookie", "accept-encoding"],
            "set_headers": [{"name": "x-mine", "value": "other"}, {"name": "authorization", "value": "Bearer t"}]}}"#,
    )
    .await;
    let long = "compressible ".repeat(500);
    let far = Server::with_handler(move |received: &ReceivedRequest| match received.header("x-mine") {
        Some("other") => {
            let mut answer = text(200, long.clone());
            answer.headers_mut().insert("content-type", "text/plain".parse().unwrap());
            answer
        }
        _ => text(200, "not changed"),
    })
    .await;
    let (cluster, edge) = near_and_far(&near, &far).await;
    let mut request = request("POST", "/old?a=b", "body");
    for (name, value) in [
        ("x-unwanted", "1"),
        ("cookie", "secret"),
        ("x-mine", "mine"),
        ("x-kept", "kept"),
        ("accept-encoding", "gzip"),
    ] {
        request.headers_mut().append(name, value.parse().unwrap());
    }
    let response = send(edge, request).await;
    assert_eq!(
        (response.status, response.header("content-encoding")),
        (200, Some("gzip")),
        "the coding that the client accepts"
    );
    let first = &near.requests()[0];
    let second = &far.requests()[0];
    assert_eq!((first.target.as_str(), first.header("x-mine")), ("/old?a=b", Some("mine")));
    assert_eq!((second.target.as_str(), &*second.body), ("/new/path?param=value", &b"body"[..]));
    for (name, value) in [
        ("x-unwanted", None),
        ("cookie", None),
        ("x-mine", Some("other")),
        ("x-kept", Some("kept")),
        ("authorization", Some("Bearer t")),
        ("host", Some("hello.localhost")),
    ] {
        assert_eq!(second.header(name), value, "{name}");
    }
    assert!(second.header("fly-replay-src").is_some());
    let explanation =
        serde_json::to_string(&explanation_of(&cluster.nodes[0].edge, &response).await).unwrap();
    assert!(!explanation.contains("Bearer") && !explanation.contains("param"), "{explanation}");
}

/// Each replay starts from the request as the client sent it.
#[tokio::test]
async fn second_replay_does_not_keep_the_transform_of_the_first() {
    let near = Server::with_handler(|received: &ReceivedRequest| match received.header("fly-replay-src") {
        None => json(r#"{"region": "lhr", "transform": {"path": "/b", "delete_headers": ["x-mine"]}}"#),
        Some(_) => text(200, "back"),
    })
    .await;
    let far = Server::with_handler(|_| replay("region=iad")).await;
    let (_cluster, edge) = near_and_far(&near, &far).await;
    let mut request = request("GET", "/a", "");
    request.headers_mut().insert("x-mine", "1".parse().unwrap());
    assert_eq!(send(edge, request).await.text(), "back");
    let first = near.requests();
    let second = far.requests();
    assert_eq!((second[0].target.as_str(), second[0].header("x-mine")), ("/b", None));
    assert_eq!((first[1].target.as_str(), first[1].header("x-mine")), ("/a", Some("1")));
}

#[tokio::test]
async fn invalid_json_instruction_is_pa03_with_the_reason_only_in_explain() {
    let long = format!(r#"{{"region": "lhr", "state": "{}"}}"#, "x".repeat(64 << 10));
    let path = format!(r#"{{"region": "lhr", "transform": {{"path": "/{}"}}}}"#, "x".repeat(40_000));
    for (body, reason) in [
        ("{\"region\": ", "not a JSON object"),
        ("[1]", "it is a list"),
        ("", "not a JSON object"),
        ("{\"region\": \"zzz\"}", "neither a region nor an alias (apac, eu, na, sa, us, usa, any)"),
        ("{\"region\": 7}", "field region"),
        (
            "{\"region\": \"lhr\", \"transform\": {\"set_headers\": [{\"name\": \"host\", \"value\": \"x\"}]}}",
            "belongs to the proxy",
        ),
        (&long, "at most 65536 are read"),
        (&path, "transform.path is 40001 bytes long"),
    ] {
        let near = replaying_server(body.to_owned()).await;
        let far = Server::with_handler(|_| text(200, "far")).await;
        let (cluster, edge) = near_and_far(&near, &far).await;
        let response = get(edge, "/").await;
        assert_eq!(
            (response.status, response.header("skein-error")),
            (502, Some("PA03")),
            "{body:.80}: {}",
            response.text()
        );
        let explanation = explanation_of(&cluster.nodes[0].edge, &response).await;
        let Some(RecordedStep::NotReplayed(not_replayed)) = explanation.steps.last() else {
            panic!("{explanation:#?}")
        };
        assert!(not_replayed.why.as_deref().unwrap().contains(reason), "{not_replayed:?}");
        assert!(!response.text().contains(reason), "{}", response.text());
        assert_eq!((near.requests().len(), far.requests().len(), response.header("x-mine")), (1, 0, None));
    }
}

#[tokio::test]
async fn compressed_or_missing_json_instruction_is_pa03_and_a_header_wins() {
    let answer = |received: &ReceivedRequest| {
        let mut answer = json(if received.target == "/empty" { "" } else { r#"{"region": "lhr"}"# });
        match received.target.as_str() {
            "/gzip" => answer.headers_mut().insert("content-encoding", "gzip".parse().unwrap()),
            "/both" => answer.headers_mut().insert("fly-replay", "region=nrt".parse().unwrap()),
            _ => None,
        };
        answer
    };
    let near = Server::with_handler(answer).await;
    let far = Server::with_handler(|_| text(200, "far")).await;
    let (_cluster, edge) = near_and_far(&near, &far).await;
    for (method, target, code) in
        [("GET", "/gzip", "PA03"), ("HEAD", "/empty", "PA03"), ("GET", "/both", "PR01")]
    {
        let response = send(edge, request(method, target, "")).await;
        assert_eq!(response.header("skein-error"), Some(code), "{method} {target}");
    }
    assert_eq!((get(edge, "/").await.text(), far.requests().len()), ("far", 1));
}

/// The state can be in a header or in JSON.
#[tokio::test]
async fn replay_state_of_60_kb_is_delivered_and_64_kib_is_refused() {
    for (form, length, code) in [
        (Form::Header, 60_000, None),
        (Form::Json, 60_000, None),
        // The response head exceeds `max_head_bytes`, so the edge does not read it.
        (Form::Header, 65_536, Some("PU02")),
        (Form::Json, 65_536, Some("PA03")),
    ] {
        let state = "s".repeat(length);
        let sent_state = state.clone();
        let near = Server::with_handler(move |_| match form {
            Form::Header => replay(&format!("region=lhr;state={sent_state}")),
            Form::Json => json(format!(r#"{{"region": "lhr", "state": "{sent_state}"}}"#)),
        })
        .await;
        let far = Server::with_handler(|_| text(200, "far")).await;
        let (_cluster, edge) = near_and_far(&near, &far).await;
        let response = send(edge, request("POST", "/", "")).await;
        assert_eq!(response.header("skein-error"), code, "{form:?}, {length}: {}", response.status);
        let received = far.requests();
        assert_eq!(received.len(), usize::from(code.is_none()));
        for received in received {
            let src = received.header("fly-replay-src").unwrap();
            assert_eq!(src.split_once(";state=").unwrap().1, state);
        }
    }
}

/// The Machine closes the connection before the instruction is complete.
#[tokio::test]
async fn truncated_json_instruction_is_pu02() {
    for node in [0, 1] {
        let truncating = Server::with_connections(|mut stream, _| {
            Box::pin(async move {
                crate::backend::read_head(&mut stream).await;
                let head =
                    format!("HTTP/1.1 200 OK\r\ncontent-type: {JSON_TYPE}\r\ncontent-length: 90\r\n\r\n{{");
                tokio::io::AsyncWriteExt::write_all(&mut stream, head.as_bytes()).await.unwrap();
            })
        })
        .await;
        let mut cluster = TestCluster::new(&["iad", "lhr"]);
        let app = cluster.app("hello");
        cluster.machine(node, app, truncating.address, HTTP);
        cluster.publish();
        let response = get(cluster.map_shared(0, 80).await, "/").await;
        assert_eq!((response.status, response.header("skein-error")), (502, Some("PU02")), "node {node}");
    }
}

#[tokio::test]
async fn head_is_replayed_by_the_instruction_that_a_get_brings() {
    for source in [0, 1] {
        let near = replaying_server(r#"{"app": "files"}"#).await;
        let far = Server::with_handler(|_| text(200, "far")).await;
        let mut cluster = TestCluster::new(&["iad", "lhr"]);
        let app = cluster.app("hello");
        let files = cluster.app("files");
        cluster.machine(source, app, near.address, HTTP);
        cluster.machine(1 - source, files, far.address, HTTP);
        cluster.publish();

        let response = send(cluster.map_shared(0, 80).await, request("HEAD", "/", "")).await;

        assert_eq!((response.status, response.header("content-length")), (200, Some("3")));
        let methods =
            |server: &Server| Vec::from_iter(server.requests().into_iter().map(|request| request.method));
        assert_eq!(methods(&near), ["HEAD", "GET"]);
        assert_eq!(methods(&far), ["HEAD"]);
    }
}
