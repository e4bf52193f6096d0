//! Sends the request of a load from one region, and judges each response.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Request, Response, StatusCode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use skein_model::{AppName, RegionCode};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::client::{Connection, Endpoint, Problem, RequestTemplate, SendError, Variables, decode, offload};
use crate::run::RunError;
use crate::run::traffic::Finished;
use crate::scenario::Load;

/// How often a client sends a request whose connection breaks, in all.
const MAX_ATTEMPTS: u32 = 3;
/// The pause before the second attempt; each further one waits this much longer. Without it, all attempts can use
/// pooled connections to an edge that has just died.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The largest answer of the sample app that is parsed, in bytes.
const MAX_PARSED: usize = 64 << 10;

#[derive(Debug)]
pub(crate) struct Sender {
    connection: Connection,
    connections: Semaphore,
    request: Request<Bytes>,
    answer_contains: String,
    statuses: Vec<u16>,
    from: RegionCode,
    app: AppName,
    /// Another app whose answers the app may pass on.
    callee: Option<AppName>,
    timeout: Duration,
    is_sample: bool,
}

impl Sender {
    pub(crate) fn new(load: &Load, from: RegionCode, endpoint: Endpoint) -> Result<Self, RunError> {
        let invalid = |error: &dyn std::fmt::Display| RunError::Client(error.to_string());
        let method = load.method.parse().map_err(|error| invalid(&error))?;
        let template = RequestTemplate::literal(method, &load.path, &load.headers, &load.body);

        Ok(Self {
            connection: Connection::new(&endpoint)?,
            connections: Semaphore::new(load.connections as usize),
            request: template.fill(&Variables::new()).map_err(|error| invalid(&error))?,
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
    pub(crate) fn with_callee(self, callee: Option<AppName>) -> Self {
        Self { callee, ..self }
    }

    /// Sends a request that is due now, `due` after the run began, and waits for the end of its answer.
    pub(crate) async fn send(self: Arc<Self>, due: Duration) -> Finished {
        let began = Instant::now();
        let mut finished = self.initial_result(due);
        let answered = tokio::time::timeout(self.timeout, self.answer(&mut finished)).await;
        finished.took = began.elapsed();

        finished.result = match answered.unwrap_or(Err(SendError::Timeout(self.timeout))) {
            Ok(response) => self.check(response, &mut finished).await,
            Err(error) => Err(error.into()),
        };
        finished
    }

    /// A request that was not sent, because too many others wait.
    pub(crate) fn unsent(&self, due: Duration, waiting: usize) -> Finished {
        let text = format!("not sent: {waiting} requests wait for an answer");
        Finished { result: Err(Problem { text, code: None }), attempts: 0, ..self.initial_result(due) }
    }

    /// Sends the request once, and parses a successful answer as JSON.
    ///
    /// # Errors
    /// The [`Problem`] that the client saw.
    pub(crate) async fn json<T: DeserializeOwned>(&self) -> Result<T, Problem> {
        let answer = async {
            let (head, body) = self.connection.send(self.request.clone()).await?.into_parts();
            judge(head.status, header_text(&head.headers, "skein-error"), &self.statuses)?;
            let body = Connection::read(body).await?;
            serde_json::from_slice(&body)
                .map_err(|error| Problem { text: format!("the answer can't be read: {error}"), code: None })
        };
        tokio::time::timeout(self.timeout, answer)
            .await
            .unwrap_or_else(|_| Err(SendError::Timeout(self.timeout).into()))
    }

    /// The result of a request that was not sent yet.
    fn initial_result(&self, due: Duration) -> Finished {
        // The sample app stores writes only at this path.
        let is_stored = !self.is_sample || self.request.uri().path() == "/";
        Finished {
            load: 0,
            status: None,
            machine: None,
            app: self.app.clone(),
            request: format!("{} {}", self.request.method(), self.request.uri()),
            is_write: is_stored && !self.request.method().is_idempotent(),
            from: self.from,
            due,
            took: Duration::ZERO,
            attempts: 0,
            request_id: None,
            answering_app: None,
            result: Ok(()),
        }
    }

    async fn answer(&self, finished: &mut Finished) -> Result<Response<Bytes>, SendError> {
        // The semaphore is never closed.
        let _connection = self.connections.acquire().await;
        loop {
            finished.attempts += 1;
            match self.exchange(finished).await {
                // As browsers do: the request may have been lost with the connection, and may be repeated.
                Err(SendError::Broken(_) | SendError::BrokenOff(_))
                    if self.request.method().is_idempotent() && finished.attempts < MAX_ATTEMPTS =>
                {
                    tokio::time::sleep(RETRY_PAUSE * finished.attempts).await;
                }
                result => return result,
            }
        }
    }

    /// Sends the request once.
    async fn exchange(&self, finished: &mut Finished) -> Result<Response<Bytes>, SendError> {
        let (head, body) = self.connection.send(self.request.clone()).await?.into_parts();
        finished.request_id = header_text(&head.headers, "fly-request-id");
        // A load may accept an error as an answer, which acknowledges no write.
        finished.is_write &= head.status.as_u16() < 400;

        Ok(Response::from_parts(head, Connection::read(body).await?))
    }

    /// Judges a complete answer. The time for this is not the app's.
    async fn check(&self, response: Response<Bytes>, finished: &mut Finished) -> Result<(), Problem> {
        let (head, body) = response.into_parts();
        finished.status = Some(head.status.as_u16());
        if self.is_sample && body.len() <= MAX_PARSED {
            #[derive(Deserialize)]
            struct Answer {
                app: String,
            }
            let answering_app = serde_json::from_slice(&body).ok().map(|Answer { app }| app);
            let is_callee = |app: &String| self.callee.as_ref().is_some_and(|callee| callee.as_str() == app);
            finished.answering_app = answering_app.filter(|app| !is_callee(app));
        }

        judge(head.status, header_text(&head.headers, "skein-error"), &self.statuses)?;
        if self.answer_contains.is_empty() {
            return Ok(());
        }
        let expected = self.answer_contains.clone();
        offload(move || check_body(&decode(&head.headers, body)?, &expected)).await
    }
}

/// Fails if the body lacks the `expected` text, for example because it was cut short without an error.
fn check_body(body: &str, expected: &str) -> Result<(), Problem> {
    if body.contains(expected) {
        return Ok(());
    }
    Err(Problem { text: format!("the answer does not contain {expected:?}"), code: None })
}

fn header_text(headers: &HeaderMap, name: &str) -> Option<String> {
    headers.get(name)?.to_str().ok().map(str::to_owned)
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

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    fn client(method: &str, path: &str, address: SocketAddr, is_sample: bool) -> Sender {
        let load = format!("[[load]]\nrate = \"1/s\"\nmethod = \"{method}\"\npath = \"{path}\"\n");
        let load = crate::scenario::parse(&format!("title = \"A test\"\n{load}")).unwrap().loads.remove(0);
        let host = "hello.localhost".into();
        let endpoint = Endpoint { address, host, tls: None, is_sample, keeps_writes: is_sample };
        Sender::new(&load, load.from[0], endpoint).unwrap()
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
        assert!(check_body("id: 9\nid: 10\n", "id: 10").is_ok() && check_body("", "").is_ok());
        assert_eq!(
            check_body("id: 9\n", "id: 10").unwrap_err().text,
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
