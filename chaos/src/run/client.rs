//! The clients of a load: they send requests as a browser does, over connections that they keep open.

use std::error::Error;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use rustls::pki_types::InvalidDnsNameError;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use skein_http::ClientOptions;
use skein_model::{AppName, RegionCode};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::traffic::{Finished, Problem};
use crate::scenario::Load;
use crate::units::seconds;

/// How often a client sends a request whose connection breaks, in all.
const MAX_ATTEMPTS: u32 = 3;
/// The pause before the second attempt; each further one waits this much longer. Without it, all attempts can use
/// pooled connections to an edge that has just died.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The most TLS sessions that the clients of a load in one region can resume.
const MAX_SESSIONS: usize = 256;
/// The largest answer that a client reads, in bytes.
const MAX_ANSWER: usize = 64 << 20;
/// The largest answer of the sample app that is parsed, in bytes.
const MAX_PARSED: usize = 64 << 10;

/// The address and properties of an app for the clients in one region.
#[derive(Debug, Clone)]
pub(super) struct Endpoint {
    pub(super) address: SocketAddr,
    pub(super) host: String,
    /// The TLS configuration, if the app serves only HTTPS.
    pub(super) tls: Option<rustls::ClientConfig>,
    /// Whether the sample app answers, which names the app in its answers.
    pub(super) is_sample: bool,
    /// Whether the sample app keeps the ids of writes in a file.
    pub(super) keeps_writes: bool,
}

impl Endpoint {
    pub(super) fn origin(&self) -> String {
        format!("{}://{}", if self.tls.is_some() { "https" } else { "http" }, self.address)
    }

    /// A client with connections of its own, which never repeats a request.
    pub(super) fn client(&self) -> Result<skein_http::Client, InvalidDnsNameError> {
        let mut tls =
            self.tls.clone().unwrap_or_else(|| skein_http::trusting(rustls::RootCertStore::empty()));
        // Clones share their sessions, and a client that resumes a session is shown no certificate.
        tls.resumption = rustls::client::Resumption::in_memory_sessions(MAX_SESSIONS);
        let server_name = Some(self.host.clone().try_into()?);
        Ok(skein_http::Client::new(
            tls,
            ClientOptions { server_name, single_attempt: true, ..ClientOptions::default() },
        ))
    }
}

/// The clients of one load in one region.
#[derive(Debug)]
pub(super) struct Client {
    http: skein_http::Client,
    connections: Semaphore,
    request: RequestTemplate,
    answer_contains: String,
    statuses: Vec<u16>,
    from: RegionCode,
    app: AppName,
    /// Another app whose answers the app may pass on.
    callee: Option<AppName>,
    timeout: Duration,
    is_sample: bool,
}

#[derive(Debug)]
struct RequestTemplate {
    method: Method,
    uri: http::Uri,
    headers: HeaderMap,
    body: Bytes,
    /// The method and the path.
    text: String,
}

/// Why a request has no complete answer.
pub(super) enum Broken {
    Connection(String),
    TooLarge,
}

impl From<Broken> for Problem {
    fn from(broken: Broken) -> Self {
        let text = match broken {
            Broken::Connection(text) => text,
            Broken::TooLarge => format!("the answer is larger than {} MiB", MAX_ANSWER >> 20),
        };
        Self { text, code: None }
    }
}

impl Client {
    pub(super) fn new(load: &Load, from: RegionCode, endpoint: Endpoint) -> Result<Self, String> {
        let host = &endpoint.host;
        let uri = format!("{}{}", endpoint.origin(), load.path);
        let mut headers = HeaderMap::new();
        let host_value = HeaderValue::from_str(host).map_err(|error| format!("{host:?}: {error}"))?;
        headers.insert(header::HOST, host_value);
        for (name, value) in &load.headers {
            let name = name.parse::<http::HeaderName>().map_err(|error| format!("{name:?}: {error}"))?;
            headers.insert(name, value.parse().map_err(|error| format!("{value:?}: {error}"))?);
        }
        let request = RequestTemplate {
            method: load.method.parse().map_err(|error| format!("{}: {error}", load.method))?,
            uri: uri.parse().map_err(|error| format!("{uri}: {error}"))?,
            headers,
            body: load.body.clone().into(),
            text: format!("{} {}", load.method, load.path),
        };
        Ok(Self {
            http: endpoint.client().map_err(|error| error.to_string())?,
            connections: Semaphore::new(load.connections as usize),
            request,
            answer_contains: load.answer_contains.clone(),
            statuses: load.statuses.clone(),
            from,
            app: load.app.clone(),
            callee: None,
            timeout: load.timeout,
            is_sample: endpoint.is_sample,
        })
    }

    /// Accepts answers of `callee`, which the app passes on, as its own.
    pub(super) fn with_callee(self, callee: Option<AppName>) -> Self {
        Self { callee, ..self }
    }

    /// Sends a request that is due now, `due` after the run began, and waits for the end of its answer.
    pub(super) async fn send(self: Arc<Self>, due: Duration) -> Finished {
        let began = Instant::now();
        let mut finished = self.initial_result(due);
        let answered = tokio::time::timeout(self.timeout, self.answer(&mut finished)).await;
        finished.result = answered.unwrap_or_else(|_| Err(self.timeout_problem()));
        finished.took = began.elapsed();
        finished
    }

    /// A request that was not sent, because too many others wait.
    pub(super) fn unsent(&self, due: Duration, waiting: usize) -> Finished {
        let text = format!("not sent: {waiting} requests wait for an answer");
        Finished { result: Err(Problem { text, code: None }), attempts: 0, ..self.initial_result(due) }
    }

    /// Sends the request once, and parses a successful answer as JSON.
    ///
    /// # Errors
    /// The [`Problem`] that the client saw.
    pub(super) async fn json<T: DeserializeOwned>(&self) -> Result<T, Problem> {
        let answer = async {
            let response = self.send_once().await?;
            judge(response.status(), header_text(&response, "skein-error"), &self.statuses)?;
            let body = read(response).await?;
            serde_json::from_slice(&body)
                .map_err(|error| Problem { text: format!("the answer can't be read: {error}"), code: None })
        };
        tokio::time::timeout(self.timeout, answer).await.unwrap_or_else(|_| Err(self.timeout_problem()))
    }

    /// The problem of a request whose answer takes too long.
    fn timeout_problem(&self) -> Problem {
        let text = format!("no complete answer within {}", seconds(self.timeout.as_millis() as u64));
        Problem { text, code: None }
    }

    /// The result of a request that was not sent yet.
    fn initial_result(&self, due: Duration) -> Finished {
        // The sample app stores writes only at this path.
        let is_stored = !self.is_sample || self.request.uri.path() == "/";
        Finished {
            load: 0,
            status: None,
            machine: None,
            app: self.app.clone(),
            request: self.request.text.clone(),
            is_write: is_stored && !self.request.method.is_idempotent(),
            from: self.from,
            due,
            took: Duration::ZERO,
            attempts: 0,
            request_id: None,
            answering_app: None,
            result: Ok(()),
        }
    }

    async fn answer(&self, finished: &mut Finished) -> Result<(), Problem> {
        // The semaphore is never closed.
        let _connection = self.connections.acquire().await;
        loop {
            finished.attempts += 1;
            match self.exchange(finished).await {
                Ok(result) => return result,
                // As browsers do: the request may have been lost with the connection, and may be repeated.
                Err(Broken::Connection(_))
                    if self.request.method.is_idempotent() && finished.attempts < MAX_ATTEMPTS =>
                {
                    tokio::time::sleep(RETRY_PAUSE * finished.attempts).await;
                }
                Err(broken) => return Err(broken.into()),
            }
        }
    }

    /// Sends the request once, and returns the head of the answer.
    async fn send_once(&self) -> Result<Response<Incoming>, Broken> {
        let mut request = Request::new(self.request.body.clone().into());
        *request.method_mut() = self.request.method.clone();
        *request.uri_mut() = self.request.uri.clone();
        *request.headers_mut() = self.request.headers.clone();
        self.http.request(request).await.map_err(|error| Broken::Connection(cause(&error)))
    }

    /// Sends the request once. The inner result is what a complete answer says.
    async fn exchange(&self, finished: &mut Finished) -> Result<Result<(), Problem>, Broken> {
        let response = self.send_once().await?;
        finished.request_id = header_text(&response, "fly-request-id");
        let status = response.status();
        // A load may accept an error as an answer, which acknowledges no write.
        finished.is_write &= status.as_u16() < 400;
        let code = header_text(&response, "skein-error");
        let body = read(response).await?;
        finished.status = Some(status.as_u16());
        if self.is_sample && body.len() <= MAX_PARSED {
            #[derive(Deserialize)]
            struct Answer {
                app: String,
            }
            let answering_app = serde_json::from_slice(&body).ok().map(|Answer { app }| app);
            let is_callee = |app: &String| self.callee.as_ref().is_some_and(|callee| callee.as_str() == app);
            finished.answering_app = answering_app.filter(|app| !is_callee(app));
        }
        Ok(judge(status, code, &self.statuses).and_then(|()| check_body(&body, &self.answer_contains)))
    }
}

/// Fails if the body lacks the `expected` text, for example because it was cut short without an error.
fn check_body(body: &[u8], expected: &str) -> Result<(), Problem> {
    if expected.is_empty() || String::from_utf8_lossy(body).contains(expected) {
        return Ok(());
    }
    Err(Problem { text: format!("the answer does not contain {expected:?}"), code: None })
}

fn header_text(response: &Response<Incoming>, name: &str) -> Option<String> {
    response.headers().get(name)?.to_str().ok().map(str::to_owned)
}

pub(super) async fn read(response: Response<Incoming>) -> Result<Bytes, Broken> {
    let body = Limited::new(response.into_body(), MAX_ANSWER).collect().await;
    body.map(|body| body.to_bytes()).map_err(|error| match error.downcast::<hyper::Error>() {
        Ok(error) => Broken::Connection(format!("the answer broke off: {}", cause(&*error))),
        Err(_too_large) => Broken::TooLarge,
    })
}

/// Fails for an error of the proxy, and for a status that is not `accepted`. An empty list accepts all below 400.
fn judge(status: StatusCode, code: Option<String>, accepted: &[u16]) -> Result<(), Problem> {
    let is_accepted =
        if accepted.is_empty() { status.as_u16() < 400 } else { accepted.contains(&status.as_u16()) };
    if is_accepted && code.is_none() {
        return Ok(());
    }
    let text = match &code {
        Some(code) => format!("{} {code} from the proxy", status.as_u16()),
        None => format!("{} from the app", status.as_u16()),
    };
    Err(Problem { text, code })
}

/// The innermost cause, which has no addresses in it.
pub(super) fn cause(error: &dyn Error) -> String {
    let mut cause = error;
    while let Some(next) = cause.source() {
        cause = next;
    }
    format!("the connection broke: {cause}")
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    fn client(method: &str, path: &str, address: SocketAddr, is_sample: bool) -> Client {
        let load = format!("[[load]]\nrate = \"1/s\"\nmethod = \"{method}\"\npath = \"{path}\"\n");
        let load = crate::scenario::parse(&format!("title = \"A test\"\n{load}")).unwrap().loads.remove(0);
        let host = "hello.localhost".into();
        let endpoint = Endpoint { address, host, tls: None, is_sample, keeps_writes: is_sample };
        Client::new(&load, load.from[0], endpoint).unwrap()
    }

    #[tokio::test]
    async fn read_is_repeated_after_the_connections_of_a_dying_edge_have_closed() {
        let listener = tokio::net::TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let client = Arc::new(client("GET", "/", listener.local_addr().unwrap(), false));
        let edge = async {
            let first = listener.accept().await.unwrap();
            let dying_until = Instant::now() + RETRY_PAUSE / 2;
            drop(first);
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                if Instant::now() >= dying_until && stream.read(&mut [0; 1_024]).await.unwrap() > 0 {
                    stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
                }
            }
        };

        let finished = tokio::select! {
            finished = client.send(Duration::ZERO) => finished,
            () = edge => unreachable!("the edge does not end"),
        };

        assert_eq!((finished.result.is_ok(), finished.attempts), (true, 2));
    }

    #[test]
    fn sample_app_has_to_list_only_the_writes_that_it_stores() {
        let is_write = |method: &str, path: &str, is_sample: bool| {
            let address = SocketAddr::from(([127, 0, 0, 1], 80));
            client(method, path, address, is_sample).initial_result(Duration::ZERO).is_write
        };
        assert!(is_write("POST", "/", true) && is_write("POST", "/notes", false));
        assert!(!is_write("POST", "/echo", true) && !is_write("PUT", "/", true));
    }

    #[test]
    fn answer_without_the_expected_text_is_a_failure() {
        assert!(check_body(b"id: 9\nid: 10\n", "id: 10").is_ok() && check_body(b"", "").is_ok());
        assert_eq!(
            check_body(b"id: 9\n", "id: 10").unwrap_err().text,
            "the answer does not contain \"id: 10\""
        );
    }

    #[test]
    fn only_listed_statuses_of_the_app_are_a_success() {
        assert!(judge(StatusCode::BAD_GATEWAY, None, &[502]).is_ok());
        assert!(judge(StatusCode::OK, None, &[502]).is_err());
        assert!(judge(StatusCode::BAD_GATEWAY, Some("PU02".into()), &[502]).is_err());
    }

    #[test]
    fn status_from_400_on_and_any_error_of_the_proxy_is_a_failure() {
        let problem = |status: u16, code: Option<&str>| {
            judge(StatusCode::from_u16(status).unwrap(), code.map(str::to_owned), &[])
                .err()
                .map(|problem| problem.text)
        };
        assert_eq!(problem(200, None), None);
        assert_eq!(problem(302, None), None);
        assert_eq!(problem(500, None).as_deref(), Some("500 from the app"));
        assert_eq!(problem(404, None).as_deref(), Some("404 from the app"));
        assert_eq!(problem(503, Some("PR01")).as_deref(), Some("503 PR01 from the proxy"));
    }
}
