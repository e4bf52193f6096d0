//! Tests every route of the sample app over a real socket.

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1::SendRequest;
use hyper::{Method, Request, Response, StatusCode};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::oneshot;

use super::*;

// The first bytes of WebSocket frames: the flag FIN and the opcode (RFC 6455, section 5.2).
const TEXT: u8 = 0x81;
const BINARY: u8 = 0x82;
const CLOSE: u8 = 0x88;
const PING: u8 = 0x89;
const PONG: u8 = 0x8a;

/// A running app and one connection to it.
struct App {
    client: SendRequest<Full<Bytes>>,
    tasks: JoinSet<()>,
    stop: Option<oneshot::Sender<()>>,
}

struct TestResponse {
    status: StatusCode,
    headers: hyper::HeaderMap,
    body: Bytes,
}

impl TestResponse {
    fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap()
    }
}

impl App {
    async fn start(region: &str) -> Self {
        Self::serve(Hello {
            app: Some("hello".into()),
            machine: Some("0123456789abcd".into()),
            region: Some(region.into()),
            primary_region: Some("iad".into()),
            failing: AtomicBool::new(false),
            writes: Writes::default(),
            caller: None,
        })
        .await
    }

    async fn serve(hello: Hello) -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let (stop, stopped) = oneshot::channel();
        let mut tasks = JoinSet::new();
        tasks.spawn(serve(Arc::new(hello), listener, async {
            let _dropped = stopped.await;
        }));
        let stream = TcpStream::connect(address).await.unwrap();
        let (client, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.unwrap();
        tasks.spawn(async {
            let _closed = connection.with_upgrades().await;
        });
        Self { client, tasks, stop: Some(stop) }
    }

    async fn send(&mut self, request: Request<Full<Bytes>>) -> Response<hyper::body::Incoming> {
        self.client.ready().await.unwrap();
        self.client.send_request(request).await.unwrap()
    }

    async fn request(
        &mut self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: &'static str,
    ) -> TestResponse {
        let mut request = Request::builder().method(method).uri(path).header("host", "hello.test");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let response = self.send(request.body(Full::from(body)).unwrap()).await;
        let (parts, body) = response.into_parts();
        let body = body.collect().await.unwrap().to_bytes();
        TestResponse { status: parts.status, headers: parts.headers, body }
    }

    /// Opens a WebSocket with the example key of RFC 6455, section 1.3, which also gives the expected response.
    async fn web_socket(&mut self) -> TokioIo<hyper::upgrade::Upgraded> {
        let mut request = Request::builder().uri("/ws").header("host", "hello.test");
        for (name, value) in [
            ("connection", "keep-alive, Upgrade"),
            ("upgrade", "WebSocket"),
            ("sec-websocket-version", "13"),
            ("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ=="),
        ] {
            request = request.header(name, value);
        }
        let response = self.send(request.body(Full::default()).unwrap()).await;
        assert_eq!(response.status(), StatusCode::SWITCHING_PROTOCOLS);
        assert_eq!(response.headers()["sec-websocket-accept"], "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
        TokioIo::new(hyper::upgrade::on(response).await.unwrap())
    }

    async fn get(&mut self, path: &str) -> TestResponse {
        self.request(Method::GET, path, &[], "").await
    }
}

#[tokio::test]
async fn root_reports_the_machine_and_the_request_headers() {
    let mut app = App::start("lhr").await;
    let headers = [("Fly-Region", "nrt"), ("fly-request-id", "01X-nrt"), ("X-Two", "a"), ("x-two", "b")];
    let response = app.request(Method::GET, "/?q=1", &headers, "").await;
    assert_eq!(response.status, 200);
    assert_eq!(response.headers["content-type"], "application/json");
    let json = response.json();
    assert_eq!(json["app"], "hello");
    assert_eq!(json["machine"], "0123456789abcd");
    assert_eq!(json["region"], "lhr");
    assert_eq!(json["edge_region"], "nrt");
    assert_eq!(json["request_id"], "01X-nrt");
    assert_eq!(json["headers"]["x-two"], "a, b");
    assert_eq!(json["headers"]["host"], "hello.test");
}

#[tokio::test]
async fn largest_head_that_the_proxy_forwards_is_accepted() {
    let mut app = App::start("iad").await;
    // By default, the proxy admits 100 fields and 64 KiB, and adds some fields.
    let long = "a".repeat(64 << 10);
    let mut headers = vec![("x-many", "b"); 120];
    headers.push(("x-long", long.as_str()));
    let response = app.request(Method::GET, "/", &headers, "").await;
    assert_eq!(response.status, 200);
    assert_eq!(response.json()["headers"]["x-long"], long);
}

#[tokio::test]
async fn writes_are_replayed_to_the_primary_region() {
    let mut replica = App::start("lhr").await;
    for method in [Method::POST, Method::PUT, Method::DELETE, Method::PATCH] {
        let response = replica.request(method, "/", &[], "data").await;
        assert_eq!(response.headers["fly-replay"], "region=iad");
    }
    let response = replica.request(Method::HEAD, "/", &[], "").await;
    assert_eq!((response.status.as_u16(), response.headers.get("fly-replay")), (200, None));
    let response = App::start("iad").await.request(Method::POST, "/", &[], "data").await;
    assert_eq!((response.status.as_u16(), response.headers.get("fly-replay")), (200, None));
    assert_eq!(response.json()["region"], "iad");
}

#[tokio::test]
async fn executed_writes_are_listed_by_request_id() {
    let mut app = App::start("iad").await;
    app.request(Method::POST, "/", &[("fly-request-id", "01X-nrt")], "data").await;
    app.request(Method::GET, "/", &[("fly-request-id", "01Y-nrt")], "").await;
    assert_eq!(app.get("/writes").await.json(), serde_json::json!(["01X-nrt"]));
    let mut replica = App::start("lhr").await;
    replica.request(Method::POST, "/", &[("fly-request-id", "01Z-nrt")], "data").await;
    assert_eq!(replica.get("/writes").await.json(), serde_json::json!([]), "it was replayed, not executed");
}

#[tokio::test]
async fn echo_returns_the_body_of_a_post_request() {
    let mut app = App::start("iad").await;
    let response = app.request(Method::POST, "/echo", &[("content-type", "text/x")], "some text").await;
    assert_eq!(response.body, "some text");
    assert_eq!(response.headers["content-type"], "text/x");
    let refused = app.get("/echo").await;
    assert_eq!(refused.status, StatusCode::METHOD_NOT_ALLOWED);
    assert_eq!(refused.headers["allow"], "POST");
}

#[tokio::test]
async fn replay_instruction_is_sent_only_once() {
    let mut app = App::start("iad").await;
    let path = "/replay?to=region%3Dlhr%3Bstate%3Da+b";
    let response = app.get(path).await;
    assert_eq!(response.headers["fly-replay"], "region=lhr;state=a b");
    for name in ["fly-replay-src", "fly-replay-failed"] {
        let response = app.request(Method::GET, path, &[(name, "instance=x")], "").await;
        assert_eq!(response.headers.get("fly-replay"), None);
        assert_eq!(response.json()["headers"][name], "instance=x");
    }
    assert_eq!(app.get("/replay").await.status, StatusCode::BAD_REQUEST);
    assert_eq!(app.get("/replay?to=a%0Ab").await.status, StatusCode::BAD_REQUEST);
}

#[tokio::test]
async fn status_route_responds_with_the_requested_code() {
    let mut app = App::start("iad").await;
    for code in [200u16, 204, 304, 404, 503, 599] {
        assert_eq!(app.get(&format!("/status/{code}")).await.status, code);
    }
    for path in ["/status/100", "/status/600", "/status/x", "/status/"] {
        assert_eq!(app.get(path).await.status, StatusCode::BAD_REQUEST, "{path}");
    }
}

#[tokio::test]
async fn bytes_route_responds_with_the_requested_length() {
    let mut app = App::start("iad").await;
    for count in [0usize, 1, 65_536, 200_001] {
        let response = app.get(&format!("/bytes/{count}")).await;
        assert_eq!(response.body.len(), count);
        assert_eq!(response.headers["content-type"], "text/plain; charset=utf-8");
        assert_eq!(response.headers["content-length"], count.to_string());
    }
    assert_eq!(app.get("/bytes/-1").await.status, StatusCode::BAD_REQUEST);
}

#[tokio::test(start_paused = true)]
async fn slow_route_responds_after_the_requested_delay() {
    let mut app = App::start("iad").await;
    let before = tokio::time::Instant::now();
    assert_eq!(app.get("/slow?ms=90000").await.json()["app"], "hello");
    assert!(before.elapsed().as_secs() >= 90);
    assert_eq!(app.get("/slow").await.status, StatusCode::BAD_REQUEST);
    assert_eq!(app.get("/slow?ms=600001").await.status, StatusCode::BAD_REQUEST);
}

#[tokio::test]
async fn sse_sends_numbered_events() {
    let mut app = App::start("iad").await;
    let response = app.get("/sse?count=3&ms=1").await;
    assert_eq!(response.headers["content-type"], "text/event-stream");
    let text = String::from_utf8(response.body.to_vec()).unwrap();
    assert_eq!(text, "id: 1\ndata: {\"n\":1}\n\nid: 2\ndata: {\"n\":2}\n\nid: 3\ndata: {\"n\":3}\n\n");
    assert_eq!(app.get("/sse?count=many").await.status, StatusCode::BAD_REQUEST);
    let endless = Request::builder().uri("/sse").header("host", "x").body(Full::default()).unwrap();
    let mut body = app.send(endless).await.into_body();
    let first = body.frame().await.unwrap().unwrap().into_data().unwrap();
    assert_eq!(first, "id: 1\ndata: {\"n\":1}\n\n", "the first event is sent at once");
}

#[tokio::test]
async fn health_route_can_be_set_to_fail_and_to_recover() {
    let mut app = App::start("iad").await;
    assert_eq!(app.get("/health").await.status, 200);
    assert_eq!(app.request(Method::POST, "/health?fail=true", &[], "").await.status, 200);
    assert_eq!(app.get("/health").await.status, 500);
    assert_eq!(app.request(Method::POST, "/health", &[], "").await.status, 400);
    assert_eq!(app.request(Method::POST, "/health?fail=false", &[], "").await.status, 200);
    assert_eq!(app.get("/health").await.status, 200);
}

#[tokio::test]
async fn websocket_echoes_every_frame_until_it_is_closed() {
    let mut app = App::start("iad").await;
    let mut stream = app.web_socket().await;
    for length in [0u16, 5, 125, 126, 300] {
        let text: Vec<u8> = (0..length).map(|n| n as u8).collect();
        stream.write_all(&masked(BINARY, &text)).await.unwrap();
        let mut head = vec![BINARY];
        if length < 126 {
            head.push(length as u8);
        } else {
            head.push(126);
            head.extend(length.to_be_bytes());
        }
        assert_eq!(read(&mut stream, head.len() + text.len()).await, [head, text].concat());
    }
    stream.write_all(&masked(PING, b"hello")).await.unwrap();
    assert_eq!(read(&mut stream, 7).await, [&[PONG, 5][..], b"hello"].concat());
    stream.write_all(&masked(CLOSE, &1000u16.to_be_bytes())).await.unwrap();
    let mut last_bytes = Vec::new();
    stream.read_to_end(&mut last_bytes).await.unwrap();
    assert_eq!(last_bytes, close_frame(1000), "the close frame repeats the client's status code");
}

#[tokio::test]
async fn websocket_refuses_invalid_frames() {
    let unmasked = [TEXT, 1, b'x'].to_vec();
    let too_large = [&[BINARY, 0xff][..], &(1u64 << 40).to_be_bytes(), &[0; 4]].concat();
    for (frame, code) in [(unmasked, 1002), (too_large, 1009)] {
        let mut app = App::start("iad").await;
        let mut stream = app.web_socket().await;
        stream.write_all(&frame).await.unwrap();
        assert_eq!(read(&mut stream, 4).await, close_frame(code));
    }
}

#[tokio::test]
async fn websocket_is_closed_on_shutdown() {
    let mut app = App::start("iad").await;
    let mut stream = app.web_socket().await;
    drop(app.stop.take());
    assert_eq!(read(&mut stream, 4).await, close_frame(1001));
}

#[tokio::test]
async fn websocket_route_requires_an_upgrade() {
    let mut app = App::start("iad").await;
    let response = app.get("/ws").await;
    assert_eq!(
        (response.status, &response.headers["upgrade"]),
        (StatusCode::UPGRADE_REQUIRED, &"websocket".parse().unwrap())
    );
}

/// The frame with which the app closes a WebSocket.
fn close_frame(status_code: u16) -> Vec<u8> {
    [&[CLOSE, 2][..], &status_code.to_be_bytes()].concat()
}

/// A frame as clients send it, with its payload masked.
fn masked(first: u8, payload: &[u8]) -> Vec<u8> {
    let mask = [7, 11, 13, 17];
    let mut frame = vec![first];
    match u8::try_from(payload.len()) {
        Ok(short @ ..126) => frame.push(0x80 | short),
        _ => {
            frame.push(0x80 | 126);
            frame.extend((payload.len() as u16).to_be_bytes());
        }
    }
    frame.extend(mask);
    frame.extend(payload.iter().zip(mask.iter().cycle()).map(|(byte, mask)| byte ^ mask));
    frame
}

async fn read(stream: &mut (impl AsyncReadExt + Unpin), length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    stream.read_exact(&mut bytes).await.unwrap();
    bytes
}

#[tokio::test]
async fn unknown_path_is_404() {
    let mut app = App::start("iad").await;
    for path in ["/nothing", "//", "/status", "/bytes/1/2"] {
        assert_eq!(app.get(path).await.status, 404, "{path}");
    }
}

#[tokio::test]
async fn shutdown_waits_for_requests_in_flight() {
    let mut app = App::start("iad").await;
    let request = Request::builder().uri("/sse?count=4&ms=20").header("host", "x");
    let response = app.send(request.body(Full::default()).unwrap()).await;
    drop(app.stop.take());
    let body = response.into_body().collect().await.unwrap().to_bytes();
    assert!(body.ends_with(b"{\"n\":4}\n\n"));
    while app.tasks.join_next().await.is_some() {}
}

#[tokio::test]
async fn call_is_refused_unless_it_is_allowed_and_the_address_is_private() {
    let status = async |hello: Hello, to: &str| {
        let request = Request::get(format!("/call?to={to}")).header("host", "hello").body(Full::default());
        App::serve(hello).await.send(request.unwrap()).await.status()
    };
    // The proxy's address is invalid, so a call that is allowed fails before it connects.
    let allowed = || Hello { caller: Some(Caller { proxy: Some(String::new()) }), ..Hello::default() };
    assert_eq!(status(Hello::default(), "fdaa::2").await, StatusCode::FORBIDDEN);
    assert_eq!(status(allowed(), "::1").await, StatusCode::BAD_REQUEST);
    assert_eq!(status(allowed(), "localhost").await, StatusCode::BAD_REQUEST);
    assert_eq!(status(allowed(), "fdaa::2").await, StatusCode::BAD_GATEWAY);
}
