use serde_json::json;
use skein_api_types::volumes::VOLUME_COPY_TIMEOUT;
use tokio::time::Instant;

use crate::client::trusted_roots;
use crate::{CallError, Client, FailedCall, Target, escape};

fn refusal(status: u16, body: &[u8]) -> CallError {
    CallError::refused(status, body, Box::default())
}

#[test]
fn base_url_may_end_with_a_slash_or_v1() {
    for url in ["http://a:1", "http://a:1/", "http://a:1/v1", " http://a:1/v1/ "] {
        assert_eq!(
            Target::new(url, " t\n"),
            Target { url: "http://a:1".into(), token: "t".into(), others: vec![], authority: None }
        );
    }
}

#[test]
fn certificate_file_that_is_missing_or_empty_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("ca.pem");
    let error = || trusted_roots(Some(&file)).unwrap_err().to_string();
    let missing = error();
    assert!(missing.contains("SSL_CERT_FILE") && missing.contains("ca.pem"), "{missing}");
    std::fs::write(&file, "").unwrap();
    assert!(error().contains("no valid certificate"), "{}", error());
}

#[test]
fn path_segment_encodes_slashes_and_dots() {
    assert_eq!(escape(&"hello-2"), "hello-2");
    assert_eq!(escape(&"a/b?c#d e"), "a%2Fb%3Fc%23d%20e");
    assert_eq!(escape(&".."), "%2E%2E");
    assert_eq!(escape(&"2001:db8::1"), "2001:db8::1");
}

#[test]
fn error_shows_the_message_of_the_api() {
    let error = refusal(422, br#"{"error":"the name \"shop\" is taken","status":"name_taken"}"#);
    assert_eq!(error.to_string(), "the name \"shop\" is taken");
    assert_eq!(error.status(), Some(422));
    let html = refusal(500, b"<html>");
    assert_eq!(html.to_string(), "the API answered 500");
    let token = refusal(401, br#"{"error":"Authenticate: token validation error"}"#);
    assert!(token.to_string().contains("SKEIN_API_TOKEN"), "{token}");
    let operators = refusal(401, br#"{"error":"this needs the operator's token: it is elsewhere"}"#);
    assert_eq!(operators.to_string(), "this needs the operator's token: it is elsewhere");
}

#[test]
fn error_for_a_missing_app_names_the_app() {
    let message = |body: &[u8]| refusal(404, body).about("shop").to_string();
    let app = message(br#"{"error":"app not found"}"#);
    assert!(app.contains("no app shop") && app.contains("skein apps list"), "{app}");
    assert_eq!(message(br#"{"error":"machine not found"}"#), "machine not found");
}

#[test]
fn error_recommends_commands_for_the_app() {
    let full = refusal(422, br#"{"error":"release some with `skein ips release IP -a APP`"}"#).about("shop");
    assert_eq!(full.to_string(), "release some with `skein ips release IP -a shop`");
}

#[tokio::test]
async fn error_for_an_unreachable_api_names_the_url_and_the_next_step() {
    let url = format!("http://{}", skein_testing::unused_address());
    let client = Client::new(Target::new(&url, "t")).unwrap();
    let error = client.status().await.unwrap_err().to_string();
    assert!(error.contains(&url) && error.contains("skein up"), "{error}");
}

#[test]
fn error_of_an_internal_call_names_the_url_and_the_status() {
    let refusal = |body: &str| {
        let call = FailedCall {
            api: "http://a:1".into(),
            path: "/ready".into(),
            is_internal: true,
            is_pinned: false,
            body: String::new(),
        };
        CallError::refused(503, body.as_bytes(), Box::new(call))
    };
    let error = refusal(r#"{"error":"this node drains"}"#);
    assert_eq!(error.to_string(), r#"http://a:1/ready answered 503: {"error":"this node drains"}"#);
    assert_eq!(error.message(), "this node drains");
    assert_eq!(refusal("<html>").message(), "http://a:1/ready answered 503: <html>");
}

#[test]
fn text_of_users_stays_in_its_part_of_the_path() {
    let client = Client::internal("http://a:1", "t");
    let call = client.machine(&"shop".parse().unwrap(), &"../x?y");
    assert_eq!(call.path(), "/v1/apps/shop/machines/..%2Fx%3Fy");
}

#[tokio::test(start_paused = true)]
async fn creation_of_a_volume_waits_for_the_copy_of_its_files() {
    // Connections are accepted by the kernel, and no request is answered.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let client = Client::new(Target::new(&url, "t")).unwrap();
    for (body, copies) in [
        (json!({ "name": "data", "snapshot_id": null }), false),
        (json!({ "name": "data", "snapshot_id": "vs_1" }), true),
        (json!({ "name": "data", "source_volume_id": "vol_1" }), true),
    ] {
        let begun = Instant::now();
        let request = serde_json::from_value(body.clone()).unwrap();
        let error = client.create_volume(&"shop".parse().unwrap(), &request).await.unwrap_err();
        assert!(matches!(error, CallError::Unreachable { .. }), "{error}");
        assert_eq!(begun.elapsed() > VOLUME_COPY_TIMEOUT, copies, "{body}");
    }
}

#[tokio::test]
async fn call_goes_to_the_next_node_unless_the_first_may_have_carried_it_out() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    let bind = async || tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let down = bind().await;
    let breaking = bind().await;
    let working = bind().await;
    let [down_url, breaking_url, working_url] =
        [&down, &breaking, &working].map(|node| format!("http://{}", node.local_addr().unwrap()));
    drop(down);
    let serve = async |node: tokio::net::TcpListener, answer: &[u8]| loop {
        let (mut connection, _) = node.accept().await.unwrap();
        assert!(connection.read(&mut [0; 4_096]).await.unwrap() > 0);
        connection.write_all(answer).await.unwrap();
    };
    let client = |first: &str| {
        Client::new(Target { others: vec![working_url.clone()], ..Target::new(first, "t") }).unwrap()
    };
    let calls = async {
        let after_refusal = client(&down_url);
        after_refusal.post::<()>("/v1/apps", &()).await.unwrap();
        assert_eq!(after_refusal.url(), working_url);
        client(&breaking_url).get::<()>("/ready").await.unwrap();
        client(&breaking_url).barrier().await.unwrap();
        client(&breaking_url).post::<()>("/v1/apps", &()).await.unwrap_err();
        client(&breaking_url).post::<()>("/v1/apps/shop/secrets/check", &()).await.unwrap_err();
        client(&breaking_url).delete::<()>("/v1/apps/barrier").await.unwrap_err();
    };
    tokio::select! {
        () = calls => {}
        () = serve(breaking, b"") => {}
        () = serve(working, b"HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n") => {}
    }
}

#[tokio::test]
async fn only_a_read_is_repeated_after_a_proxy_has_lost_its_node() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    for (path, failures, expected) in [
        ("/skein/v1/barrier?gossip_only", 2, Ok(())),
        ("/skein/v1/barrier", 4, Err(Some(502))),
        ("/v1/apps/shop/certificates/example.org/check", 1, Ok(())),
        ("/v1/apps/certificates/secrets/check", 1, Err(Some(502))),
        ("/v1/apps", 1, Err(Some(502))),
    ] {
        let proxy = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = Client::internal(&format!("http://{}", proxy.local_addr().unwrap()), "t");
        let mut tasks = tokio::task::JoinSet::new();
        tasks.spawn(async move {
            for status in std::iter::repeat_n("502 Bad Gateway", failures).chain(["200 OK"]) {
                let (mut connection, _) = proxy.accept().await.unwrap();
                assert!(connection.read(&mut [0; 4_096]).await.unwrap() > 0);
                let answer = format!("HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: 0\r\n\r\n");
                connection.write_all(answer.as_bytes()).await.unwrap();
            }
        });
        assert_eq!(client.post::<()>(path, &()).await.map_err(|error| error.status()), expected, "{path}");
    }
}
