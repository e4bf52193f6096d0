//! The cluster as the event stream describes it.

use std::collections::{BTreeMap, VecDeque};

use skein_api_types::activity::{MAX_REPORTED_APPS, RequestSummary};
use skein_api_types::events::{
    AppRow, EventJson, LinkRow, MachineRow, NodeRow, RegionRow, Rows, TrafficJson, TrafficRow,
};
use skein_model::{AppName, MachineId, NodeNumber, RegionCode};

const MAX_REQUESTS: usize = 500;
/// The number of traffic messages, about one a second, over which rates are averaged.
const AVERAGED_MESSAGES: usize = 5;

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Event {
    /// All rows.
    State(EventJson),
    Changes(EventJson),
}

/// The rows of the cluster, its last requests and its traffic.
#[derive(Debug, Clone, Default)]
pub(super) struct Cluster {
    /// The time of the last event, in milliseconds since 1970.
    pub(super) at_ms: u64,
    regions: BTreeMap<RegionCode, RegionRow>,
    pub(super) nodes: BTreeMap<NodeNumber, NodeRow>,
    pub(super) apps: BTreeMap<AppName, AppRow>,
    pub(super) machines: BTreeMap<MachineId, MachineRow>,
    links: BTreeMap<String, LinkRow>,
    /// The last requests, the newest last.
    pub(super) requests: VecDeque<RequestSummary>,
    /// The last traffic messages, the newest last.
    traffic: VecDeque<TrafficJson>,
}

/// The traffic of the last seconds.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub(super) struct Rates {
    /// Requests per second.
    pub(super) requests: f64,
    /// Responses per second with a status of 500 or more.
    pub(super) errors: f64,
    /// The median latency of the newest period with requests, in milliseconds.
    pub(super) p50_ms: Option<f64>,
    /// The latency that 95 % of the requests did not exceed.
    pub(super) p95_ms: Option<f64>,
}

impl Cluster {
    /// Adds an event of the stream.
    pub(super) fn apply(&mut self, event: Event) {
        let event = match event {
            Event::State(event) => {
                *self = Self::default();
                event
            }
            Event::Changes(event) => event,
        };
        self.at_ms = event.at_ms;
        update(&mut self.regions, event.regions);
        update(&mut self.nodes, event.nodes);
        update(&mut self.apps, event.apps);
        update(&mut self.machines, event.machines);
        update(&mut self.links, event.links);
        self.requests.extend(event.requests);
        self.requests.drain(..self.requests.len().saturating_sub(MAX_REQUESTS));
        self.traffic.extend(event.traffic);
        self.traffic.drain(..self.traffic.len().saturating_sub(AVERAGED_MESSAGES));
    }

    /// Whether a traffic message has arrived.
    pub(super) fn has_traffic(&self) -> bool {
        !self.traffic.is_empty()
    }

    /// The rates of the whole cluster; `None` until the first traffic message.
    pub(super) fn total_rates(&self) -> Option<Rates> {
        (!self.traffic.is_empty()).then(|| self.rates(|traffic| Some(&traffic.total)))
    }

    /// The rates of the requests that a node received from clients; `None` if they are not known. Only the operator's token
    /// gets them.
    pub(super) fn node_rates(&self, node: NodeNumber) -> Option<Rates> {
        let is_known = |traffic: &TrafficJson| !traffic.nodes.is_empty() || traffic.total.requests == 0;
        (!self.traffic.is_empty() && self.traffic.iter().all(is_known))
            .then(|| self.rates(|traffic| traffic.nodes.get(&node)))
    }

    /// The rates of an app; `None` if they are not known. Only the busiest apps are listed.
    pub(super) fn app_rates(&self, app: &AppName) -> Option<Rates> {
        let is_known =
            |traffic: &TrafficJson| traffic.apps.len() < MAX_REPORTED_APPS || traffic.apps.contains_key(app);
        (!self.traffic.is_empty() && self.traffic.iter().any(is_known))
            .then(|| self.rates(|traffic| traffic.apps.get(app)))
    }

    fn rates<'a>(&'a self, select: impl Fn(&'a TrafficJson) -> Option<&'a TrafficRow>) -> Rates {
        let seconds = self.traffic.iter().map(|traffic| traffic.period_ms).sum::<u64>() as f64 / 1e3;
        let mut rates = Rates::default();
        for row in self.traffic.iter().filter_map(select) {
            rates.requests += row.requests as f64 / seconds.max(0.001);
            rates.errors += row.errors as f64 / seconds.max(0.001);
            rates.p50_ms = row.p50_ms.or(rates.p50_ms);
            rates.p95_ms = row.p95_ms.or(rates.p95_ms);
        }
        rates
    }

    pub(super) fn in_flight(&self, machine: MachineId) -> u32 {
        self.traffic.back().and_then(|traffic| traffic.in_flight.get(&machine)).copied().unwrap_or_default()
    }

    /// The name of a node. A node that has left the cluster is named by its number.
    pub(super) fn node_name(&self, node: NodeNumber) -> String {
        self.nodes.get(&node).map_or_else(|| format!("node {node}"), |row| row.name.to_string())
    }

    /// The current state, in the shape of the stream's event `state`.
    pub(super) fn json(self) -> EventJson {
        EventJson {
            at_ms: self.at_ms,
            regions: present(self.regions),
            nodes: present(self.nodes),
            apps: present(self.apps),
            machines: present(self.machines),
            links: present(self.links),
            requests: self.requests.into(),
            events: Vec::new(),
            traffic: self.traffic.into_iter().next_back(),
        }
    }
}

fn update<K: Ord, V>(table: &mut BTreeMap<K, V>, rows: Rows<K, V>) {
    for (key, row) in rows {
        match row {
            Some(row) => table.insert(key, row),
            None => table.remove(&key),
        };
    }
}

fn present<K: Ord, V>(table: BTreeMap<K, V>) -> Rows<K, V> {
    table.into_iter().map(|(key, row)| (key, Some(row))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(json: &str) -> EventJson {
        serde_json::from_str(json).unwrap()
    }

    fn traffic(requests: u64, p50_ms: &str) -> Event {
        Event::Changes(event(&format!(
            r#"{{"traffic":{{"period_ms":1000,"apps":{{}},"nodes":{{}},"in_flight":{{}},
                "total":{{"requests":{requests},"errors":1,"p50_ms":{p50_ms},"p95_ms":null}}}}}}"#
        )))
    }

    #[test]
    fn changes_replace_and_remove_rows_and_a_state_replaces_all() {
        let mut cluster = Cluster::default();
        cluster.apply(Event::State(event(r#"{"apps":{"a":{"org":null},"b":{"org":null}}}"#)));
        cluster.apply(Event::Changes(event(r#"{"apps":{"a":null,"b":{"org":"acme"}}}"#)));
        let apps = |cluster: &Cluster| serde_json::to_string(&cluster.apps).unwrap();
        assert_eq!(apps(&cluster), r#"{"b":{"org":"acme"}}"#);
        assert_eq!(
            serde_json::to_string(&cluster.clone().json()).unwrap(),
            r#"{"at_ms":0,"apps":{"b":{"org":"acme"}}}"#
        );
        cluster.apply(Event::State(event(r#"{"apps":{"c":{"org":null}}}"#)));
        assert_eq!(apps(&cluster), r#"{"c":{"org":null}}"#);
    }

    #[test]
    fn only_the_last_requests_are_kept() {
        let mut cluster = Cluster::default();
        for number in 0..2 * MAX_REQUESTS {
            cluster.apply(Event::Changes(event(&format!(
                r#"{{"requests":[{{"id":"01J0PGZZZZ0000000000000001-iad","edge":1,"app":null,"method":"GET",
                    "path":"/{number}","status":200,"code":null,"took_us":1,"machine":null,"hops":[]}}]}}"#
            ))));
        }
        assert_eq!(cluster.requests.len(), MAX_REQUESTS);
        assert_eq!(&*cluster.requests.back().unwrap().path, format!("/{}", 2 * MAX_REQUESTS - 1));
    }

    #[test]
    fn rates_cover_the_last_five_seconds_and_latencies_the_last_requests() {
        let mut cluster = Cluster::default();
        assert_eq!(cluster.total_rates(), None);
        for event in [traffic(1_000, "9.0"), traffic(10, "3.0"), traffic(0, "null")] {
            cluster.apply(event);
        }
        (0..3).for_each(|_| cluster.apply(traffic(0, "null")));
        let rates = Rates { requests: 2.0, errors: 1.0, p50_ms: Some(3.0), p95_ms: None };
        assert_eq!(cluster.total_rates(), Some(rates));
    }

    #[test]
    fn rates_that_the_stream_does_not_report_are_unknown() {
        let mut cluster = Cluster::default();
        cluster.apply(traffic(0, "null"));
        let app: AppName = "quiet".parse().unwrap();
        assert!(cluster.node_rates(NodeNumber(1)).is_some() && cluster.app_rates(&app).is_some());
        let Event::Changes(mut busy) = traffic(1_000, "9.0") else { panic!("traffic is a change") };
        let apps = &mut busy.traffic.as_mut().unwrap().apps;
        apps.extend(
            (0..MAX_REPORTED_APPS).map(|n| (format!("app-{n}").parse().unwrap(), TrafficRow::default())),
        );
        (0..AVERAGED_MESSAGES).for_each(|_| cluster.apply(Event::Changes(busy.clone())));
        assert_eq!(cluster.node_rates(NodeNumber(1)), None);
        assert_eq!(cluster.app_rates(&app), None);
        assert!(cluster.app_rates(&"app-7".parse().unwrap()).is_some());
    }
}
