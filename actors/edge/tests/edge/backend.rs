//! Servers that take the place of a Machine's process, and an HTTP client.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Method, Request, Response, StatusCode};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

pub type Body = BoxBody<Bytes, std::io::Error>;
type BoxFuture<T> = std::pin::Pin<Box<dyn Future<Output = T> + Send>>;

type Handler = Arc<dyn Fn(&ReceivedRequest) -> Response<Body> + Send + Sync>;
pub type Service = Arc<dyn Fn(Request<Incoming>) -> BoxFuture<Response<Body>> + Send + Sync>;
type ConnectionHandler = Box<dyn Fn(TcpStream, usize) -> BoxFuture<()> + Send>;

#[derive(Debug, Clone)]
pub struct ReceivedRequest {
    pub method: Method,
    pub target: String,
    pub headers: HeaderMap,
    pub body: Bytes,
}

impl ReceivedRequest {
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(|value| value.to_str().unwrap())
    }
}

/// A server. Dropping this value stops the server.
pub struct Server {
    pub address: SocketAddr,
    pub received: Arc<Mutex<Vec<ReceivedRequest>>>,
    pub connections: Arc<AtomicUsize>,
    _tasks: JoinSet<()>,
}

impl Server {
    /// The requests that the server has received. Only [`Self::with_handler`] records them.
    pub fn requests(&self) -> Vec<ReceivedRequest> {
        self.received.lock().unwrap().clone()
    }

    pub fn connections(&self) -> usize {
        self.connections.load(Ordering::SeqCst)
    }

    /// Answers every request with `answer`, after reading its body.
    pub async fn with_handler(
        answer: impl Fn(&ReceivedRequest) -> Response<Body> + Send + Sync + 'static,
    ) -> Self {
        Self::recording(Arc::new(answer)).await
    }

    async fn recording(answer: Handler) -> Self {
        let received: Arc<Mutex<Vec<ReceivedRequest>>> = Arc::default();
        let log = Arc::clone(&received);
        let mut server = Self::with_service(move |request| {
            let answer = Arc::clone(&answer);
            let log = Arc::clone(&log);
            Box::pin(async move {
                let (parts, body) = request.into_parts();
                let body = body.collect().await.map(|body| body.to_bytes()).unwrap_or_default();
                let received = ReceivedRequest {
                    method: parts.method,
                    target: parts.uri.to_string(),
                    headers: parts.headers,
                    body,
                };
                log.lock().unwrap().push(received.clone());
                answer(&received)
            })
        })
        .await;
        server.received = received;
        server
    }

    /// Serves requests with `serve`, which has to read the body itself.
    pub async fn with_service(
        serve: impl Fn(Request<Incoming>) -> BoxFuture<Response<Body>> + Send + Sync + 'static,
    ) -> Self {
        Self::serving(Arc::new(serve)).await
    }

    async fn serving(serve: Service) -> Self {
        Self::with_connections(move |stream, _| {
            let serve = Arc::clone(&serve);
            let service = service_fn(move |request| {
                let answer = serve(request);
                async move { Ok::<_, Infallible>(answer.await) }
            });
            let served =
                hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service);
            // The proxy may close the connection at any time.
            Box::pin(async { drop(served.await) })
        })
        .await
    }

    /// Echoes each byte immediately.
    pub async fn echoing() -> Self {
        Self::with_connections(|mut stream, _| {
            Box::pin(async move {
                while let Ok(byte) = stream.read_u8().await {
                    stream.write_u8(byte).await.unwrap_or(());
                }
            })
        })
        .await
    }

    /// Returns all bytes in reverse order after the client has closed its sending side.
    pub async fn reversing() -> Self {
        Self::with_connections(|mut stream, _| {
            Box::pin(async move {
                let mut bytes = Vec::new();
                stream.read_to_end(&mut bytes).await.unwrap();
                bytes.reverse();
                stream.write_all(&bytes).await.unwrap();
            })
        })
        .await
    }

    /// Passes each connection and its number to `handle`.
    pub async fn with_connections(
        handle: impl Fn(TcpStream, usize) -> BoxFuture<()> + Send + Sync + 'static,
    ) -> Self {
        Self::accepting(Box::new(handle)).await
    }

    async fn accepting(handle: ConnectionHandler) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let connections: Arc<AtomicUsize> = Arc::default();
        let count = Arc::clone(&connections);
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let mut open = JoinSet::new();
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                open.spawn(handle(stream, count.fetch_add(1, Ordering::SeqCst)));
            }
        });
        Self { address, received: Arc::default(), connections, _tasks: tasks }
    }
}

pub fn full(bytes: impl Into<Bytes>) -> Body {
    Full::new(bytes.into()).map_err(|never| match never {}).boxed()
}

pub fn text(status: u16, bytes: impl Into<Bytes>) -> Response<Body> {
    let mut response = Response::new(full(bytes));
    *response.status_mut() = StatusCode::from_u16(status).unwrap();
    response
}

/// A response with a `fly-replay` instruction.
pub fn replay(instruction: &str) -> Response<Body> {
    let mut response = text(409, "replayed");
    response.headers_mut().insert("fly-replay", instruction.parse().unwrap());
    response
}

#[derive(Debug, Clone)]
pub struct ReceivedResponse {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: Bytes,
}

impl ReceivedResponse {
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(|value| value.to_str().unwrap())
    }
    pub fn text(&self) -> &str {
        std::str::from_utf8(&self.body).unwrap()
    }
}

/// Sends one request on a new connection.
pub async fn send(address: SocketAddr, request: Request<Body>) -> ReceivedResponse {
    tokio::time::timeout(Duration::from_secs(60), try_send(address, request)).await.unwrap().unwrap()
}

pub async fn try_send(address: SocketAddr, request: Request<Body>) -> Result<ReceivedResponse, hyper::Error> {
    let stream = TcpStream::connect(address).await.unwrap();
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    let mut tasks = JoinSet::new();
    // An error of the connection is also returned by the request.
    tasks.spawn(async move { drop(connection.await) });
    let response = sender.send_request(request).await?;
    let (head, body) = response.into_parts();
    let body = body.collect().await?.to_bytes();
    Ok(ReceivedResponse { status: head.status.as_u16(), headers: head.headers, body })
}

pub fn request(method: &str, target: &str, body: impl Into<Bytes>) -> Request<Body> {
    let request = Request::builder().method(method).uri(target).header("host", "hello.localhost");
    let body: Bytes = body.into();
    request.body(full(body)).unwrap()
}

pub async fn get(address: SocketAddr, target: &str) -> ReceivedResponse {
    send(address, request("GET", target, "")).await
}

/// Sends `bytes` unchanged, and reads until the proxy closes the connection.
pub async fn send_raw(address: SocketAddr, bytes: &[u8]) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(bytes).await.unwrap();
    let mut answer = Vec::new();
    // A reset after the answer counts as the end of the connection.
    let ended = tokio::time::timeout(Duration::from_secs(20), stream.read_to_end(&mut answer)).await;
    let answer = String::from_utf8_lossy(&answer).into_owned();
    assert!(ended.is_ok(), "the connection stays open after {answer:?}");
    answer
}

/// Reads a request or response head from a TCP stream.
pub async fn read_head(stream: &mut TcpStream) -> Option<String> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.ok()?);
    }
    Some(String::from_utf8(head).unwrap())
}
