//! The benchmarks. Their input is the same in every run, because random choices use a fixed seed.

use std::hint::black_box;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use clap::ValueEnum;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Uri, Version};
use skein_model::cluster_view::{Changes, fold};
use skein_model::code::ErrorCode;
use skein_model::id::{MachineId, RequestId};
use skein_model::random::Seed;
use skein_model::record::MachineRecord;
use skein_model::region::Regions;
use skein_model::wire::{Frame, RequestHead};
use skein_routing::balance::{AllNear, Constraint};
use skein_routing::estimate::Estimates;
use skein_routing::explain::{RequestOutcome, RequestRecord, RequestRecords, Steps, bounded, method};
use skein_routing::headers::{Forward, SharedHeaders};
use skein_routing::{balance, headers, replay};
use ulid::Ulid;

use crate::cluster_state::{APP, ClusterState};

/// A benchmark.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Benchmark {
    /// Chooses one of an app's thirty Machines
    Decision,
    /// Chooses one of an app's three Machines
    #[value(name = "three")]
    SmallDecision,
    /// As `three`, and records the decision for `skein explain`
    #[value(name = "told")]
    RecordedDecision,
    /// Parses `fly-replay` headers
    Replay,
    /// Edits a request's and a response's headers
    Headers,
    /// Encodes and decodes a request's frames
    Frames,
    /// Folds one Machine's change into a cluster view of 10,000
    Fold,
}

impl Benchmark {
    pub(crate) fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }

    /// The number of repetitions in the first of two runs under valgrind. The second run makes three times as
    /// many. Each run takes some millions of instructions.
    pub(crate) fn repetitions(self) -> u64 {
        match self {
            Self::SmallDecision | Self::RecordedDecision => 10_000,
            Self::Decision | Self::Headers | Self::Frames | Self::Replay => 500,
            Self::Fold => 50,
        }
    }

    /// Runs the benchmark `times` times. With `planted`, every tenth repetition runs twice: a slow-down
    /// that a comparison must find.
    pub(crate) fn run(self, times: u64, planted: bool) {
        let mut once: Box<dyn FnMut()> = match self {
            Self::Decision => decision(30),
            Self::SmallDecision => decision(3),
            Self::RecordedDecision => decision_with_record(),
            Self::Replay => replay(),
            Self::Headers => edit_headers(),
            Self::Frames => frames(),
            Self::Fold => fold_change(),
        };
        for time in 0..times {
            once();
            if planted && time % 10 == 0 {
                once();
            }
        }
    }
}

fn decision(machines: u64) -> Box<dyn FnMut()> {
    let cluster_view = ClusterState::new(machines, 10).cluster_view;
    let regions = Regions::default();
    let mut rng = Seed::new(1);
    let constraint = Constraint::default();
    Box::new(move || {
        let Some(app) = cluster_view.apps.get(&APP) else { return };
        let verdicts =
            balance::verdicts(app, &cluster_view, 80, &constraint, &AllNear, &Estimates::default(), 1);
        let eligible: Vec<_> = verdicts.iter().filter_map(|(_, verdict)| (*verdict).ok()).collect();
        let picked = balance::pick(&eligible, &constraint, &regions, &mut rng);
        black_box(picked.map(|pick| pick.candidate.machine.record.id));
    })
}

fn decision_with_record() -> Box<dyn FnMut()> {
    let cluster_view = ClusterState::new(3, 10).cluster_view;
    let regions = Regions::default();
    let mut rng = Seed::new(1);
    let constraint = Constraint::default();
    let region = "iad".parse().expect("invariant: a region");
    let records = RequestRecords::new(4_096);
    let mut request = 0;
    Box::new(move || {
        let Some(app) = cluster_view.apps.get(&APP) else { return };
        let verdicts =
            balance::verdicts(app, &cluster_view, 80, &constraint, &AllNear, &Estimates::default(), 1);
        let eligible: Vec<_> = verdicts.iter().filter_map(|(_, verdict)| (*verdict).ok()).collect();
        let picked = balance::pick(&eligible, &constraint, &regions, &mut rng);
        let mut steps = Steps::default();
        let picked_one = picked.as_ref().ok_or(ErrorCode::PR01);
        steps.at(Duration::ZERO).decided(&verdicts, picked_one, &constraint, &regions);
        request += 1;
        let (steps, steps_left_out) = steps.end();
        let ended = RequestOutcome { status: Some(200), complete: true, ..RequestOutcome::default() };
        records.insert(RequestRecord {
            request_id: RequestId { ulid: Ulid(request), region },
            trace_id: None,
            begun_ms: 0,
            edge: None,
            app: Some(app.app.name.clone()),
            org_id: Some(app.app.org),
            method: method(&Method::GET),
            path: bounded("/a/path/as/many", 256),
            steps,
            steps_left_out,
            causes: Vec::new(),
            ended,
        });
    })
}

fn replay() -> Box<dyn FnMut()> {
    let regions = Regions::default();
    Box::new(move || {
        let plain = replay::parse(black_box(b"region=lhr"), &regions);
        let full = b"app=other;region=iad,lhr;instance=00000000000001;state=\"a, b\"";
        black_box((plain.is_ok(), replay::parse(black_box(full), &regions).is_ok()));
    })
}

fn edit_headers() -> Box<dyn FnMut()> {
    let request_headers = request_headers();
    let response_headers = response_headers();
    let server = HeaderValue::from_static("Skein/1");
    let region = "iad".parse().expect("invariant: a region");
    let shared = SharedHeaders::new(([198, 51, 100, 7], 5000).into(), ([203, 0, 113, 1], 80).into(), region);
    let id = HeaderValue::from_static("01JNRQ9VVKJ7HZFMJWJB3M3RYN-iad");
    Box::new(move || {
        let mut request_headers = request_headers.clone();
        let mut response_headers = response_headers.clone();
        let forward = Forward {
            shared: &shared,
            request_id: id.clone(),
            tls: false,
            version: Version::HTTP_11,
            start_us: 7,
        };
        black_box(headers::to_machine(&mut request_headers, &forward).is_ok());
        headers::to_client(&mut response_headers, Version::HTTP_11, &server, &forward.request_id, None);
        black_box((request_headers.len(), response_headers.len()));
    })
}

fn frames() -> Box<dyn FnMut()> {
    let request_headers = request_headers();
    Box::new(move || {
        let headers = request_headers.clone();
        let head = RequestHead { method: Method::GET, target: Uri::from_static("/"), headers };
        let mut bytes = Vec::with_capacity(1 << 10);
        for frame in [Frame::RequestHead(head), Frame::Trailers(Vec::new())] {
            black_box(frame.encode(&mut bytes).is_none());
        }
        let mut buffer = BytesMut::from(&bytes[..]);
        while let Ok(Some(frame)) = Frame::decode(&mut buffer) {
            black_box(&frame);
        }
    })
}

fn fold_change() -> Box<dyn FnMut()> {
    let ClusterState { mut cluster_view, mut first_node } = ClusterState::new(10_000, 100);
    let mut cordoned = false;
    Box::new(move || {
        cordoned = !cordoned;
        first_node.version += 1;
        let id = MachineId::from_bits(0);
        if let Some(record) = first_node.machines.get(&id) {
            let changed = MachineRecord { cordoned, ..MachineRecord::clone(record) };
            first_node.machines.insert(id, Arc::new(changed));
        }
        let changes = Changes { nodes: vec![first_node.clone()], ..Changes::default() };
        cluster_view = fold(&cluster_view, changes);
        black_box(cluster_view.version);
    })
}

fn request_headers() -> HeaderMap {
    header_map(&[
        ("host", "hello.example.com"),
        ("user-agent", "Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36"),
        ("accept", "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8"),
        ("accept-encoding", "gzip, deflate, br"),
        ("accept-language", "en-GB,en;q=0.5"),
        ("cookie", "session=0123456789abcdef0123456789abcdef"),
        ("connection", "keep-alive"),
    ])
}

fn response_headers() -> HeaderMap {
    header_map(&[("content-type", "text/html"), ("content-length", "100"), ("connection", "keep-alive")])
}

fn header_map(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
    let pair = |(name, value): &(&'static str, &'static str)| {
        (HeaderName::from_static(name), HeaderValue::from_static(value))
    };
    pairs.iter().map(pair).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_benchmark_can_be_repeated() {
        for benchmark in Benchmark::value_variants() {
            benchmark.run(3, true);
        }
    }

    #[test]
    fn all_machines_in_the_decision_benchmark_are_eligible() {
        let ClusterState { cluster_view, .. } = ClusterState::new(30, 10);
        let app = &cluster_view.apps[&APP];
        let verdicts = balance::verdicts(
            app,
            &cluster_view,
            80,
            &Constraint::default(),
            &AllNear,
            &Estimates::default(),
            1,
        );
        assert!(verdicts.iter().all(|(_, verdict)| verdict.is_ok()), "{verdicts:?}");
    }
}
