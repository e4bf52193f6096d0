//! Whole workloads against small apps on loopback. Each verdict is compared with the rows that the app has.

mod claims;
mod lists;
mod logins;
mod recovery;

use std::sync::{Arc, Mutex};

use axum::response::IntoResponse;
use http::{HeaderMap, Method, StatusCode, Uri};
use serde_json::json;
use skein_consistency::Outcome;
use tokio::task::JoinSet;

use super::*;
use crate::client::Endpoint;
use crate::record::Finding;

const LIMITS: Limits = Limits {
    calibration: Duration::from_secs(2),
    catching_up: Duration::from_millis(500),
    recovery: Duration::from_secs(2),
};
/// The load ends when the app has got so many writes, which fill several pages.
const WRITES: usize = 25;
const WRITE: &str = "kind = 'set'\nwrite = 'POST /notes {value}'\n";

type Reply = axum::response::Response;

struct Call {
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: String,
}

#[derive(Debug, Default)]
struct Database {
    /// The id and the text of each row.
    rows: Vec<(usize, String)>,
    /// The requests so far that were no GET.
    writes: usize,
    reads: usize,
    sessions: Vec<String>,
    /// Whether the load is over.
    is_healed: bool,
}

struct Run {
    record: WorkloadRecord,
    findings: Vec<Finding>,
    database: Database,
}

impl Call {
    fn is_write(&self) -> bool {
        self.method != Method::GET
    }

    fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().unwrap())
    }

    fn number(&self, name: &str) -> Option<usize> {
        let pairs = url::form_urlencoded::parse(self.uri.query()?.as_bytes());
        pairs.into_iter().find(|(key, _)| key == name)?.1.parse().ok()
    }
}

impl Database {
    fn insert(&mut self, text: &str) -> Reply {
        let id = self.rows.last().map_or(1, |(id, _)| id + 1);
        self.rows.push((id, text.to_owned()));
        reply(201, json!({ "id": id }))
    }

    fn items(&self) -> Vec<serde_json::Value> {
        self.rows.iter().map(|(id, text)| json!({ "id": id, "text": text })).collect()
    }

    fn lose_a_row(&mut self) {
        self.rows.remove(self.rows.len() / 2);
    }

    fn double_a_row(&mut self) {
        self.insert(&self.rows[0].1.clone());
    }
}

fn reply(status: u16, body: impl ToString) -> Reply {
    (StatusCode::from_u16(status).unwrap(), body.to_string()).into_response()
}

fn redirect(status: u16, location: &str) -> Reply {
    ([("location", location)], reply(status, "")).into_response()
}

fn page(body: String) -> Reply {
    axum::response::Html(body).into_response()
}

fn plain_app(database: &mut Database, call: &Call) -> Reply {
    if call.is_write() { database.insert(&call.body) } else { reply(200, json!(database.items())) }
}

async fn serve(tasks: &mut JoinSet<()>, router: axum::Router) -> std::net::SocketAddr {
    let listener = tokio::net::TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    tasks.spawn(async move { axum::serve(listener, router).await.unwrap() });
    address
}

/// Runs a workload with these keys. `tamper` changes the rows between the load and the final reads.
async fn run(
    keys: &str,
    app: impl Fn(&mut Database, &Call) -> Reply + Clone + Send + Sync + 'static,
    tamper: fn(&mut Database),
) -> Result<Run, String> {
    let text = format!(
        "title = 'A test'\ncluster.regions = ['iad']\n[[workload]]\nrate = '200/s'\ntimeout = '60s'\n{keys}"
    );
    let workload = crate::scenario::parse(&text).unwrap().workloads.remove(0);
    let database = Arc::new(Mutex::new(Database::default()));

    let handler = {
        let database = Arc::clone(&database);
        move |method, uri, headers, body| async move {
            let call = Call { method, uri, headers, body };
            let database = &mut *database.lock().unwrap();
            *(if call.is_write() { &mut database.writes } else { &mut database.reads }) += 1;
            app(database, &call)
        }
    };
    let mut servers = JoinSet::new();
    let address = serve(&mut servers, axum::Router::new().fallback(handler)).await;
    let api =
        Client::internal(&format!("http://{}", serve(&mut servers, axum::Router::new()).await), "token");
    let endpoint =
        Endpoint { address, host: "app.localhost".into(), tls: None, is_sample: false, keeps_writes: false };
    let targets = Targets {
        endpoints: [((workload.app.clone(), workload.from[0]), endpoint)].into(),
        ..Targets::default()
    };

    let prepared = WorkloadRun::prepare(&workload, &targets, &api, LIMITS).await;
    let mut run = prepared.map_err(|error| error.to_string())?;
    let clock = RunClock::start();
    let end_after_enough_writes = |_| {
        if database.lock().unwrap().writes >= WRITES && clock.known_end().is_none() {
            clock.set_end(Some(clock.elapsed()));
        }
    };
    run.play(&clock, 1, &end_after_enough_writes).await;

    tamper(&mut database.lock().unwrap());
    database.lock().unwrap().is_healed = true;
    let record = run.finish(&BTreeSet::new(), &BTreeMap::new()).await;
    let database = std::mem::take(&mut *database.lock().unwrap());
    Ok(Run { findings: crate::run::tests::findings_of(record.clone()), record, database })
}

impl Run {
    /// The keys of the findings that have not held, with a `?` if they can't be judged.
    fn broken(&self) -> Vec<String> {
        let broken = self.findings.iter().filter(|finding| !finding.held);
        let key = |finding: &Finding| finding.id.rsplit('.').next().unwrap().to_owned();
        broken.map(|finding| key(finding) + if finding.undecided { "?" } else { "" }).collect()
    }

    fn writes(&self, outcome: Outcome) -> Vec<String> {
        let operations = self.record.history.iter().map(|record| &record.operation);
        let values = operations.filter(|operation| operation.outcome == outcome).filter_map(|operation| {
            let Action::Write { value, .. } = operation.action else { return None };
            Some((self.record.value_offset + u64::from(value)).to_string())
        });
        values.collect()
    }

    /// Nothing is broken, and the rows are the acknowledged writes.
    #[track_caller]
    fn assert_survived(&self) {
        assert_eq!(self.broken(), [""; 0], "{:#?}", self.findings);
        let mut rows: Vec<String> = self.database.rows.iter().map(|(_, text)| text.clone()).collect();
        let mut acknowledged = self.writes(Outcome::Done);
        rows.sort_unstable();
        acknowledged.sort_unstable();
        assert_eq!(rows, acknowledged);
    }
}

/// The message of a workload that can't judge its app.
async fn refusal(
    keys: &str,
    app: impl Fn(&mut Database, &Call) -> Reply + Clone + Send + Sync + 'static,
) -> String {
    run(keys, app, |_| ()).await.err().expect("the calibration fails")
}

#[tokio::test]
async fn calibration_comes_before_the_time_zero_and_its_writes_are_checked_too() {
    let keys = format!("{WRITE}list = 'GET /notes'");
    let run = run(&keys, plain_app, |database| drop(database.rows.remove(0)));
    let run = run.await.unwrap();

    for record in &run.record.history {
        assert_eq!(record.phase == Some(Phase::Calibration), record.operation.start_us < 0, "{record:?}");
    }
    assert_eq!(run.broken(), ["no_lost_writes"]);
    assert_eq!(run.record.history[run.record.analysis.lost.proof[0]].phase, Some(Phase::Calibration));
}

#[tokio::test]
async fn refused_calibration_quotes_the_request_the_readable_response_and_a_key() {
    let keys = format!("{WRITE}list = 'GET /notes'");
    let message = refusal(&keys, |_, call| {
        let text = "<!DOCTYPE html><style>p { color: red }</style><h1>CSRF verification failed</h1>";
        (if call.is_write() { StatusCode::FORBIDDEN } else { StatusCode::OK }, page(text.into()))
            .into_response()
    });
    let message = message.await;

    for part in [
        "acknowledged none of",
        "POST /notes {value}",
        "403 CSRF verification failed\n",
        "form =",
        "log of hello",
    ] {
        assert!(message.contains(part), "{part}: {message}");
    }
}

#[tokio::test]
async fn app_that_stores_nothing_can_not_be_judged() {
    let message = refusal(&format!("{WRITE}list = 'GET /notes'"), |_, _| reply(200, "[]")).await;
    assert!(message.contains("`list` has shown none of"), "{message}");
}

#[tokio::test]
async fn search_that_repeats_its_query_needs_a_pattern() {
    let app = |database: &mut Database, call: &Call| {
        if call.is_write() {
            return database.insert(&call.body);
        }
        let query = call.number("q").unwrap().to_string();
        let found =
            database.rows.iter().filter(|(_, text)| *text == query).map(|(_, text)| format!("<li>{text}"));
        page(format!("<input value={query}><ul>{}", String::from_iter(found)))
    };
    let keys = format!("{WRITE}read = 'GET /notes?q={{value}}'\n");

    let message = refusal(&keys, app).await;
    assert!(message.contains("never sent") && message.contains("`pattern`"), "{message}");
    let run = run(&format!("{keys}pattern = '<li>{{value}}'"), app, Database::lose_a_row).await.unwrap();
    assert_eq!(run.broken(), ["no_lost_writes"]);
}

#[tokio::test]
async fn graphql_errors_are_no_lost_writes_and_no_stale_reads() {
    let keys = format!("{WRITE}list = 'GET /notes'\nexpect.read_your_writes = true");
    let app = |database: &mut Database, call: &Call| match database.writes {
        10..20 => reply(200, json!({ "errors": [{ "message": "no database" }], "data": null })),
        _ => plain_app(database, call),
    };

    let run = run(&keys, app, |_| ()).await.unwrap();

    run.assert_survived();
    assert_eq!(run.writes(Outcome::Unknown).len(), 10);
}
