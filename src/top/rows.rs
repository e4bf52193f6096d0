//! The columns and rows of the tables of nodes, Machines, apps and requests.

use std::collections::BTreeMap;

use skein_api_types::activity::{HopEnd, RequestSummary};
use skein_api_types::events::{MachineRow, NodeRow};
use skein_clock as clock;
use skein_model::machine::MachineState;
use skein_model::{AppName, NodeNumber};

use super::cluster::{Cluster, Rates};
use super::table::{Cell, Column, Fit, Row, RowKey, Tone};
use crate::printable::single_line;

/// What a table lists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TableKind {
    Nodes,
    Machines,
    Apps,
    Requests,
}

/// A selection of Machines.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Scope {
    All,
    Node(NodeNumber),
    App(AppName),
}

const fn text(heading: &'static str, key: char, fit: Fit) -> Column {
    Column { heading, key, is_number: false, fit }
}

const fn number(heading: &'static str, key: char, fit: Fit) -> Column {
    Column { heading, key, is_number: true, fit }
}

// `G` goes to the last row, so it sorts no column.
const NODES: &[Column] = &[
    text("NODE", 'N', Fit::Shorten(12)),
    text("REGION", 'O', Fit::Hide(0)),
    text("STATE", 'S', Fit::Fixed),
    number("STARTED", 'M', Fit::Fixed),
    number("REQ/S", 'R', Fit::Fixed),
    number("ERR/S", 'E', Fit::Fixed),
    number("P50", 'L', Fit::Fixed),
    number("P95", 'P', Fit::Fixed),
    text("STORE", 'Y', Fit::Shorten(8)),
];
const MACHINES: &[Column] = &[
    text("MACHINE", 'I', Fit::Fixed),
    text("APP", 'A', Fit::Shorten(10)),
    text("NODE", 'N', Fit::Shorten(8)),
    text("REGION", 'O', Fit::Hide(0)),
    text("STATE", 'S', Fit::Fixed),
    text("HEALTH", 'H', Fit::Fixed),
    number("IN FLIGHT", 'F', Fit::Fixed),
    number("SOFT", 'T', Fit::Fixed),
    number("HARD", 'D', Fit::Fixed),
];
const APPS: &[Column] = &[
    text("APP", 'A', Fit::Shorten(12)),
    text("ORG", 'O', Fit::Hide(0)),
    number("STARTED", 'S', Fit::Fixed),
    text("HEALTH", 'H', Fit::Fixed),
    number("REQ/S", 'R', Fit::Fixed),
    number("ERR/S", 'E', Fit::Fixed),
    number("P50", 'L', Fit::Fixed),
    number("P95", 'P', Fit::Fixed),
    number("IN FLIGHT", 'F', Fit::Fixed),
    number("SOFT", 'T', Fit::Hide(2)),
    number("HARD", 'D', Fit::Hide(1)),
];
const REQUESTS: &[Column] = &[
    text("TIME", 'T', Fit::Fixed),
    text("APP", 'A', Fit::Shorten(8)),
    text("REQUEST", 'U', Fit::Shorten(14)),
    text("STATUS", 'S', Fit::Fixed),
    text("CODE", 'C', Fit::Hide(0)),
    number("TOOK", 'L', Fit::Fixed),
    text("NODES", 'N', Fit::Shorten(14)),
];

impl TableKind {
    pub(super) const ALL: [Self; 4] = [Self::Nodes, Self::Machines, Self::Apps, Self::Requests];

    /// The name of the table, which is also the command that shows it.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Nodes => "nodes",
            Self::Machines => "machines",
            Self::Apps => "apps",
            Self::Requests => "requests",
        }
    }

    pub(super) fn title(self) -> &'static str {
        match self {
            Self::Nodes => "Nodes",
            Self::Machines => "Machines",
            Self::Apps => "Apps",
            Self::Requests => "Requests",
        }
    }

    pub(super) fn columns(self) -> &'static [Column] {
        match self {
            Self::Nodes => NODES,
            Self::Machines => MACHINES,
            Self::Apps => APPS,
            Self::Requests => REQUESTS,
        }
    }

    /// The column by which the table is sorted at first; `None` for the order of [`Self::rows`].
    pub(super) fn first_sort(self) -> Option<usize> {
        match self {
            // The busiest apps are at the top.
            Self::Apps => APPS.iter().position(|column| column.heading == "REQ/S"),
            Self::Nodes | Self::Machines | Self::Requests => None,
        }
    }

    /// The rows: nodes and apps by name, Machines by app and node, and requests with the newest first.
    pub(super) fn rows(self, cluster: &Cluster, scope: &Scope) -> Vec<Row> {
        match self {
            Self::Nodes => nodes(cluster),
            Self::Machines => machines(cluster, scope),
            Self::Apps => apps(cluster),
            Self::Requests => {
                cluster.requests.iter().rev().map(|request| request_row(cluster, request)).collect()
            }
        }
    }
}

#[derive(Debug, Default)]
struct MachineSums {
    all: u32,
    started: u32,
    unhealthy: u32,
    in_flight: u32,
    soft_limit: u32,
    /// `None` if no Machine is started, or if a started one has no hard limit.
    hard_limit: Option<u32>,
}

impl MachineSums {
    fn add(&mut self, machine: &MachineRow, in_flight: u32) {
        self.all += 1;
        self.in_flight += in_flight;
        if machine.state != MachineState::Started {
            return;
        }
        let hard_limit = if self.started == 0 { Some(0) } else { self.hard_limit };
        self.hard_limit = hard_limit.zip(machine.hard_limit).map(|(sum, limit)| sum.saturating_add(limit));
        self.soft_limit = self.soft_limit.saturating_add(machine.soft_limit.unwrap_or_default());
        self.started += 1;
        self.unhealthy += u32::from(!machine.healthy);
    }

    fn started(&self) -> Cell {
        Cell::number(self.started, format!("{}/{}", self.started, self.all))
    }

    fn health(&self) -> Cell {
        match (self.started, self.unhealthy) {
            (0, _) => Cell::text("-"),
            (_, 0) => Cell::text("healthy"),
            (_, unhealthy) => Cell::text(format!("{unhealthy} unhealthy")).with_tone(Tone::Bad),
        }
    }
}

fn nodes(cluster: &Cluster) -> Vec<Row> {
    let mut machines: BTreeMap<NodeNumber, MachineSums> = BTreeMap::new();
    for (id, machine) in &cluster.machines {
        machines.entry(machine.node).or_default().add(machine, cluster.in_flight(*id));
    }
    let row = |(number, node): (&NodeNumber, &NodeRow)| {
        let machines = machines.remove(number).unwrap_or_default();
        let cluster_store = match (&node.trouble, node.leader) {
            (Some(trouble), _) => Cell::text(single_line(trouble)).with_tone(Tone::Warning),
            (None, true) => Cell::text("leader"),
            (None, false) => Cell::text("follower"),
        };
        let mut cells = vec![
            Cell::text(node.name.as_str()),
            Cell::text(node.region.as_str()),
            node_state(node),
            machines.started(),
        ];
        cells.extend(rates(cluster.node_rates(*number)));
        cells.push(cluster_store);
        Row { key: RowKey::Node(*number), cells }
    };
    let mut rows: Vec<Row> = cluster.nodes.iter().map(row).collect();
    rows.sort_by(|a, b| a.compare(b, 0));
    rows
}

fn node_state(node: &NodeRow) -> Cell {
    match (node.alive, node.silent, node.draining) {
        (false, _, _) => Cell::text("dead").with_tone(Tone::Bad),
        (true, true, _) => Cell::text("does not answer").with_tone(Tone::Bad),
        (true, false, true) => Cell::text("draining").with_tone(Tone::Warning),
        (true, false, false) => Cell::text("alive").with_tone(Tone::Good),
    }
}

fn machines(cluster: &Cluster, scope: &Scope) -> Vec<Row> {
    let is_selected = |machine: &MachineRow| match scope {
        Scope::All => true,
        Scope::Node(node) => machine.node == *node,
        Scope::App(app) => machine.app.as_ref() == Some(app),
    };
    let selected = cluster.machines.iter().filter(|(_, machine)| is_selected(machine));
    let mut rows: Vec<Row> = selected
        .map(|(id, machine)| {
            let region = cluster.nodes.get(&machine.node).map_or("-", |node| node.region.as_str());
            let limit = |limit: Option<u32>| limit.map_or_else(|| Cell::text("-"), Cell::count);
            let cells = vec![
                Cell::text(id.to_string()),
                Cell::text(machine.app.as_ref().map_or("-", |app| app.as_str())),
                Cell::text(cluster.node_name(machine.node)),
                Cell::text(region),
                machine_state(machine),
                machine_health(machine),
                load(cluster.in_flight(*id), machine.soft_limit, machine.hard_limit),
                limit(machine.soft_limit),
                limit(machine.hard_limit),
            ];
            Row { key: RowKey::Machine(*id), cells }
        })
        .collect();
    // By app, then by node.
    rows.sort_by(|a, b| a.compare(b, 1).then_with(|| a.compare(b, 2)));
    rows
}

fn machine_state(machine: &MachineRow) -> Cell {
    let tone = match machine.state {
        MachineState::Started => Tone::Good,
        MachineState::Failed | MachineState::LaunchFailed => Tone::Bad,
        MachineState::Created
        | MachineState::Creating
        | MachineState::Starting
        | MachineState::Stopping
        | MachineState::Stopped
        | MachineState::Suspending
        | MachineState::Suspended
        | MachineState::Restarting
        | MachineState::Updating
        | MachineState::Replacing
        | MachineState::Replaced
        | MachineState::Destroying
        | MachineState::Destroyed
        | MachineState::Migrated => Tone::Plain,
    };
    Cell::text(machine.state.as_str()).with_tone(tone)
}

fn machine_health(machine: &MachineRow) -> Cell {
    match (machine.state == MachineState::Started, machine.healthy, machine.cordoned) {
        (true, false, _) => Cell::text("unhealthy").with_tone(Tone::Bad),
        (_, _, true) => Cell::text("cordoned").with_tone(Tone::Warning),
        (true, true, false) => Cell::text("healthy"),
        (false, _, false) => Cell::text("-"),
    }
}

/// The number of requests in flight. Its colour shows that a limit is reached.
fn load(in_flight: u32, soft_limit: Option<u32>, hard_limit: Option<u32>) -> Cell {
    let reaches = |limit: Option<u32>| limit.is_some_and(|limit| in_flight > 0 && in_flight >= limit);
    let tone = match (reaches(soft_limit), reaches(hard_limit)) {
        (_, true) => Tone::Bad,
        (true, false) => Tone::Warning,
        (false, false) => Tone::Plain,
    };
    Cell::count(in_flight).with_tone(tone)
}

fn apps(cluster: &Cluster) -> Vec<Row> {
    let mut machines: BTreeMap<&AppName, MachineSums> = BTreeMap::new();
    for (id, machine) in &cluster.machines {
        if let Some(app) = &machine.app {
            machines.entry(app).or_default().add(machine, cluster.in_flight(*id));
        }
    }
    let rows = cluster.apps.iter().map(|(name, app)| {
        let sums = machines.remove(name).unwrap_or_default();
        let org = app.org.as_ref().map_or("-", |org| org.as_str());
        let mut cells = vec![Cell::text(name.as_str()), Cell::text(org), sums.started(), sums.health()];
        cells.extend(rates(cluster.app_rates(name)));
        cells.push(load(sums.in_flight, Some(sums.soft_limit).filter(|limit| *limit > 0), sums.hard_limit));
        cells.push(Cell::count(sums.soft_limit));
        cells.push(sums.hard_limit.map_or_else(|| Cell::text("-"), Cell::count));
        Row { key: RowKey::App(name.clone()), cells }
    });
    rows.collect()
}

fn request_row(cluster: &Cluster, request: &RequestSummary) -> Row {
    let time = clock::rfc3339(request.id.ulid.timestamp_ms() / 1_000 * 1_000);
    // Of `2024-06-18T21:13:32Z`, the time of day.
    let time = time.split_once('T').map_or("", |(_, time)| time);
    let took_ms = request.took_us as f64 / 1e3;
    let status = match request.status {
        Some(status) => {
            let tone = match status {
                500.. => Tone::Bad,
                400..500 => Tone::Warning,
                0..400 => Tone::Plain,
            };
            Cell::text(status.to_string()).with_tone(tone)
        }
        None => Cell::text("none").with_tone(Tone::Warning),
    };
    let cells = vec![
        Cell::text(time),
        Cell::text(request.app.as_ref().map_or("-", |app| app.as_str())),
        Cell::text(single_line(&format!("{} {}", request.method, request.path))),
        status,
        Cell::text(request.code.as_ref().map_or_else(|| "-".to_owned(), |code| single_line(code))),
        Cell::number(took_ms, duration(took_ms)),
        Cell::text(route(cluster, request)),
    ];
    Row { key: RowKey::Request(request.id), cells }
}

/// The nodes that a request passed, beginning with its edge.
fn route(cluster: &Cluster, request: &RequestSummary) -> String {
    let mut route = cluster.node_name(request.edge);
    for (index, hop) in request.hops.iter().enumerate() {
        if let Some(relay) = hop.via {
            route = format!("{route} → {}", cluster.node_name(relay));
        }
        // The first Machine is often on the edge's own node.
        if index > 0 || hop.node != request.edge || hop.via.is_some() {
            route = format!("{route} → {}", cluster.node_name(hop.node));
        }
        match hop.end {
            HopEnd::Last => {}
            HopEnd::Failed => route.push_str(" failed"),
            HopEnd::Replayed => route.push_str(" replayed"),
        }
    }
    route
}

/// The cells of the columns `REQ/S`, `ERR/S`, `P50` and `P95`.
fn rates(rates: Option<Rates>) -> [Cell; 4] {
    let Some(rates) = rates else { return std::array::from_fn(|_| Cell::text("-")) };
    let latency = |ms: Option<f64>| ms.map_or_else(|| Cell::text("-"), |ms| Cell::number(ms, duration(ms)));
    let errors = Cell::number(rates.errors, rate(rates.errors));
    let errors = errors.with_tone(if rates.errors > 0.0 { Tone::Bad } else { Tone::Plain });
    [Cell::number(rates.requests, rate(rates.requests)), errors, latency(rates.p50_ms), latency(rates.p95_ms)]
}

/// A number per second: `0`, `0.4`, `12`.
pub(super) fn rate(rate: f64) -> String {
    if rate > 0.0 && rate < 9.95 { format!("{rate:.1}") } else { format!("{rate:.0}") }
}

/// A duration: `4.2 ms`, `312 ms`, `15.0 s`.
pub(super) fn duration(ms: f64) -> String {
    match ms {
        ..9.95 => format!("{ms:.1} ms"),
        ..9_999.5 => format!("{ms:.0} ms"),
        _ => format!("{:.1} s", ms / 1e3),
    }
}
