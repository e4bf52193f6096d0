//! Returns the recorded routing decisions for a request, collected from the edges that may have handled it.

use std::time::Duration;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::Response;
use serde::Serialize;
use skein_clock as clock;
use skein_model::cluster_view::ClusterView;
use skein_model::wire::Query;
use skein_model::{MachineId, NodeName, NodeNumber};
use skein_routing::explain::{RecordedStep, RequestRecord, RequestRef, lines};
use tokio::task::JoinSet;

use crate::auth::Caller;
use crate::body::Params;
use crate::body::complete::ok;
use crate::error::ApiError;
use crate::{ApiState, forward};

/// The longest time for which a caller can wait for a request to end.
const LONGEST_WAIT: Duration = Duration::from_secs(10);
/// The first pause before the edges are asked again. Each further pause is twice as long.
const FIRST_PAUSE: Duration = Duration::from_millis(50);
/// The longest pause between attempts.
const LONGEST_PAUSE: Duration = Duration::from_millis(800);
/// The maximum number of nodes that an error message names; the others are counted.
const MAX_LISTED: usize = 10;

/// Returns the decision record of a request from the edge that handled it. `wait_ms` is how long to wait for the
/// request to end.
pub(super) async fn explain(
    State(state): State<ApiState>,
    caller: Caller,
    Path(id): Path<String>,
    params: Params,
) -> Result<Response, ApiError> {
    let request: RequestRef = id.parse().map_err(|error| ApiError::bad_request(format!("{error}")))?;
    let max_wait = match params.get("wait_ms").map(str::parse) {
        None => Duration::ZERO,
        Some(Ok(wait)) => Duration::from_millis(wait).min(LONGEST_WAIT),
        Some(Err(_)) => return Err(ApiError::bad_request("wait_ms must be a number of milliseconds")),
    };
    let deadline = clock::now() + max_wait;
    let mut pause = FIRST_PAUSE;
    loop {
        let cluster_view = state.node().reader.load();
        let edges = Edges::of(&cluster_view, request);
        let answers = edges.ask(&state, request).await;
        let visible = answers.records.iter().filter(|record| can_see_record(&caller, record));
        if let Some(record) = &mut RequestRecord::outermost(visible.cloned().collect()) {
            remove_hidden_machines(record, |machine| is_hidden(&caller, &cluster_view, machine));
            let lines = lines(record, &clock::rfc3339(record.begun_ms));
            return Ok(ok(&Explained { record, lines }));
        }
        let left = deadline.saturating_duration_since(clock::now());
        if left.is_zero() {
            return Err(edges.not_found_error(request, &answers, state.node().edge.record_limits()));
        }
        tokio::time::sleep(pause.min(left)).await;
        pause = (pause * 2).min(LONGEST_PAUSE);
    }
}

/// A record together with its text.
#[derive(Serialize)]
struct Explained<'a> {
    #[serde(flatten)]
    record: &'a RequestRecord,
    /// The lines that `skein explain` prints.
    lines: Vec<String>,
}

/// Whether the caller can see the record. A request belongs to the organization of the app that it was for; a request
/// for no known app belongs to the operator.
pub(super) fn can_see_record(caller: &Caller, record: &RequestRecord) -> bool {
    record.org_id.map_or(caller.is_operator(), |org| caller.can_access_org(org))
}

/// Whether a Machine belongs to an app that the caller does not see.
fn is_hidden(caller: &Caller, cluster_view: &ClusterView, machine: MachineId) -> bool {
    let app = cluster_view.machine(machine).and_then(|machine| cluster_view.apps.get(&machine.record.app));
    app.is_some_and(|app| !caller.can_access_org(app.app.org))
}

/// Removes Machines of other organizations, to which a replay may have led, and only counts them.
fn remove_hidden_machines(record: &mut RequestRecord, is_hidden: impl Fn(MachineId) -> bool) {
    for step in &mut record.steps {
        if let RecordedStep::Decided(decided) = step {
            let listed = decided.machines.len();
            decided.machines.retain(|machine| !is_hidden(machine.machine));
            let removed = u32::try_from(listed - decided.machines.len()).unwrap_or(u32::MAX);
            decided.more = decided.more.saturating_add(removed);
        }
    }
}

/// The nodes whose edges may have handled the request.
#[derive(Debug, Default)]
struct Edges {
    alive: Vec<(NodeNumber, NodeName)>,
    dead: Vec<NodeName>,
}

/// The responses of the edges.
#[derive(Debug, Default)]
struct Answers {
    records: Vec<RequestRecord>,
    answered: Vec<NodeName>,
    /// The nodes that did not answer, with the reason.
    unanswered: Vec<String>,
}

impl Edges {
    /// Selects the nodes to ask. A request id contains the region of its edge; a trace id may belong to any region.
    fn of(cluster_view: &ClusterView, request: RequestRef) -> Self {
        let mut edges = Self::default();
        for (number, node) in &cluster_view.nodes {
            let record = &node.record;
            if matches!(request, RequestRef::Request(id) if id.region != record.region) {
                continue;
            }
            if node.alive {
                edges.alive.push((*number, record.name.clone()));
            } else {
                edges.dead.push(record.name.clone());
            }
        }
        edges
    }

    async fn ask(&self, state: &ApiState, request: RequestRef) -> Answers {
        let mut queries = JoinSet::new();
        for (number, name) in self.alive.iter().cloned() {
            let state = state.clone();
            queries.spawn(async move { (name, ask_edge(&state, number, request).await) });
        }
        let mut answers = Answers::default();
        while let Some(answer) = queries.join_next().await {
            match answer {
                Ok((name, Ok(record))) => {
                    // Only one edge handles a request, so the others need not answer in time.
                    let is_complete = record.is_some() && matches!(request, RequestRef::Request(_));
                    answers.records.extend(record);
                    answers.answered.push(name);
                    if is_complete {
                        break;
                    }
                }
                Ok((name, Err(reason))) => {
                    answers.unanswered.push(format!("{name} does not answer ({reason})"));
                }
                Err(error) => tracing::error!(%error, "a query to an edge failed"),
            }
        }
        answers.answered.sort();
        answers.unanswered.sort();
        answers
    }

    /// The error when no edge has a record of the request.
    fn not_found_error(
        &self,
        request: RequestRef,
        answers: &Answers,
        (all, failed): (usize, usize),
    ) -> ApiError {
        let request_name = match request {
            RequestRef::Request(id) => format!("request {id}"),
            RequestRef::Trace(id) => format!("a request of trace {id}"),
            RequestRef::Flow(client) => format!("a UDP flow of the client {client}"),
        };
        let dead = self.dead.iter().map(|name| format!("{name} is dead"));
        let unreachable: Vec<String> = dead.chain(answers.unanswered.iter().cloned()).collect();
        let unreachable = (!unreachable.is_empty()).then(|| join_limited(&unreachable));
        if answers.answered.is_empty() {
            return match (request, unreachable) {
                (_, Some(unreachable)) => ApiError::unavailable(format!(
                    "no edge that may have a record of {request_name} answers: {unreachable}; see \
                     `skein status`"
                )),
                (RequestRef::Request(id), None) => {
                    let region = id.region;
                    let error = format!(
                        "no node is in {region}: {request_name} came to another cluster, or to a node that was removed"
                    );
                    ApiError::new(StatusCode::NOT_FOUND, error)
                }
                (RequestRef::Trace(_) | RequestRef::Flow(_), None) => {
                    ApiError::unavailable("no node is known yet")
                }
            };
        }
        let names: Vec<String> = answers.answered.iter().map(ToString::to_string).collect();
        let failures = unreachable.map(|unreachable| format!("; {unreachable}")).unwrap_or_default();
        let (reasons, kind) = match request {
            RequestRef::Request(_) => ("the request never reached an edge, has not ended yet", "requests"),
            RequestRef::Trace(_) => {
                ("the request was not traced, never reached an edge, has not ended yet", "requests")
            }
            // The record of a flow is written when its first datagram arrives.
            RequestRef::Flow(_) => ("no datagram of the client came to an app's address", "UDP flows"),
        };
        ApiError::new(
            StatusCode::NOT_FOUND,
            format!(
                "no edge has a record of {request_name} (asked: {}{failures}): {reasons}, or its record was \
                 dropped: each edge keeps records of the newest {all} {kind}, and of {failed} more that failed \
                 or were retried",
                join_limited(&names)
            ),
        )
    }
}

#[derive(Debug, thiserror::Error)]
enum EdgeError {
    #[error(transparent)]
    Silent(#[from] skein_cluster::backhaul::AskError),
    #[error("its answer can't be read: {0}")]
    Unreadable(#[from] serde_json::Error),
}

async fn ask_edge(
    state: &ApiState,
    number: NodeNumber,
    request: RequestRef,
) -> Result<Option<RequestRecord>, EdgeError> {
    let node = state.node();
    if number == node.number {
        return Ok(node.explain(request).await);
    }
    let query = Query::Explain(request.to_string());
    let answer = node.backhaul.ask(number, query, forward::READ_TIMEOUT).await?;
    if answer.is_empty() {
        return Ok(None);
    }
    Ok(Some(serde_json::from_slice(&answer)?))
}

fn join_limited(texts: &[String]) -> String {
    let more = texts.len().saturating_sub(MAX_LISTED);
    let named = texts.iter().take(MAX_LISTED).cloned();
    let more = (more > 0).then(|| format!("{more} more"));
    named.chain(more).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use skein_model::facts::Scope;
    use skein_model::{OrgId, TokenId};
    use skein_routing::balance::PickReason;
    use skein_routing::explain::{DecisionRecord, MachineVerdict, Verdict};
    use ulid::Ulid;

    use super::*;
    use crate::test_nodes;

    const REQUEST: &str = "01JNRQ9VVKJ7HZFMJWJB3M3RYN-lhr";
    const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";

    fn cluster_view(nodes: &[(u32, &str, bool)]) -> ClusterView {
        test_nodes::cluster_view(nodes.iter().map(|&(number, region, alive)| {
            let mut node = test_nodes::node(number, region);
            node.alive = alive;
            node
        }))
    }

    #[test]
    fn request_id_selects_nodes_of_its_region_and_trace_id_all_nodes() {
        let cluster_view = cluster_view(&[(1, "iad", true), (2, "lhr", true), (3, "lhr", false)]);
        let selected = |request: &str| {
            let edges = Edges::of(&cluster_view, request.parse().unwrap());
            let alive: Vec<u32> = edges.alive.iter().map(|(number, _)| number.0).collect();
            (alive, edges.dead.len())
        };
        assert_eq!(selected(REQUEST), (vec![2], 1));
        assert_eq!(selected(TRACE), (vec![1, 2], 1));
    }

    #[test]
    fn error_for_an_unknown_request_names_the_nodes_that_were_asked() {
        let error = |nodes: &[(u32, &str, bool)], request: &str, answered: &[&str], unanswered: &[&str]| {
            let answers = Answers {
                records: Vec::new(),
                answered: answered.iter().map(|name| name.parse().unwrap()).collect(),
                unanswered: unanswered.iter().map(|text| (*text).to_owned()).collect(),
            };
            let request: RequestRef = request.parse().unwrap();
            let error =
                Edges::of(&cluster_view(nodes), request).not_found_error(request, &answers, (4096, 1024));
            (error.status.as_u16(), error.message)
        };
        let (status, text) = error(&[(1, "iad", true)], REQUEST, &[], &[]);
        assert_eq!(status, 404);
        assert!(text.contains("no node is in lhr") && text.contains(REQUEST), "{text}");
        let (status, text) = error(&[(2, "lhr", false)], REQUEST, &[], &[]);
        assert_eq!(status, 503, "{text}");
        assert!(text.contains("lhr-2 is dead"), "{text}");
        let (status, text) = error(&[(2, "lhr", true)], REQUEST, &[], &["lhr-2 does not answer (timeout)"]);
        assert_eq!(status, 503, "{text}");
        assert!(text.contains("lhr-2 does not answer"), "{text}");
        let (status, text) = error(&[(2, "lhr", true), (3, "lhr", false)], REQUEST, &["lhr-2"], &[]);
        assert_eq!(status, 404);
        for word in ["asked: lhr-2; lhr-3 is dead", "newest 4096 requests", "1024 more"] {
            assert!(text.contains(word), "{text}");
        }
        let (_, text) = error(&[(1, "iad", true)], TRACE, &["iad-1"], &[]);
        assert!(text.contains("was not traced"), "{text}");
        let (_, text) = error(&[(1, "iad", true)], "192.0.2.1:40000", &["iad-1"], &[]);
        assert!(text.contains("a UDP flow of the client 192.0.2.1:40000"), "{text}");
        assert!(text.contains("no datagram of the client") && !text.contains("the request"), "{text}");
    }

    #[test]
    fn many_nodes_are_counted() {
        let names: Vec<String> = (0..30).map(|number| format!("n{number}")).collect();
        assert_eq!(join_limited(&names), "n0, n1, n2, n3, n4, n5, n6, n7, n8, n9, 20 more");
    }

    fn record(org_id: Option<OrgId>) -> RequestRecord {
        RequestRecord {
            request_id: REQUEST.parse().unwrap(),
            trace_id: None,
            begun_ms: 0,
            edge: None,
            app: None,
            org_id,
            method: "GET".into(),
            path: "/".into(),
            steps: Default::default(),
            steps_left_out: 0,
            causes: Vec::new(),
            ended: skein_routing::explain::RequestOutcome::default(),
        }
    }

    #[test]
    fn record_is_visible_to_the_apps_organization_or_else_the_operator() {
        let caller = |scope| Caller {
            scope,
            read_only: true,
            token: TokenId(Ulid(9)),
            machine_app: None,
            only_app: None,
            release: None,
        };
        let [one, two] = [OrgId(Ulid(1)), OrgId(Ulid(2))];
        for org in [Some(one), Some(two), None] {
            assert!(can_see_record(&caller(Scope::Cluster), &record(org)));
        }
        assert!(can_see_record(&caller(Scope::Org(one)), &record(Some(one))));
        assert!(!can_see_record(&caller(Scope::Org(one)), &record(Some(two))));
        assert!(!can_see_record(&caller(Scope::Org(one)), &record(None)));
    }

    /// The organization that receives a replay does not reveal its Machines through this call.
    #[test]
    fn machines_of_another_organization_are_counted_and_not_listed() {
        let [own, other] = [1, 2].map(MachineId::from_bits);
        let judged = |machine| MachineVerdict {
            is_preferred: false,
            machine,
            node: NodeNumber(1),
            region: "iad".parse().unwrap(),
            verdict: Verdict::Chosen,
            facts: None,
        };
        let decided = |machine, more| {
            let reason = Some(PickReason::Only);
            let machines = vec![judged(machine)];
            RecordedStep::Decided(DecisionRecord {
                is_hedge: false,
                at_us: 0,
                candidates: 1,
                by: None,
                reason,
                code: None,
                machines: machines.into(),
                more,
            })
        };
        let mut replayed = record(None);
        replayed.steps = [decided(own, 3), decided(other, 3)].into_iter().collect();
        let lines = |record: &RequestRecord| skein_routing::explain::lines(record, "").join("\n");
        assert!(lines(&replayed).contains(&other.to_string()));
        remove_hidden_machines(&mut replayed, |machine| machine == other);
        let RecordedStep::Decided(hidden) = &replayed.steps[1] else { panic!("{replayed:?}") };
        assert_eq!((hidden.machines.len(), hidden.more), (0, 4));
        let text = lines(&replayed);
        assert!(text.contains(&own.to_string()) && !text.contains(&other.to_string()), "{text}");
        assert!(text.contains("of 4 Machines, chose one that is not listed"), "{text}");
        assert!(text.contains("not 3 others"), "{text}");
    }
}
