//! A project and its runs, for the tests of the search and of its reports.

use std::time::Duration;

use skein_model::dependency_use::{Callee, DependencyUse};

use super::schedule::Disturbance;
use super::{Bounds, Drawer, Limits, Member, Planner, Schedule, Search, Topology};
use crate::record::{Confirmation, FaultRecord, Finding, RunRecord};
use crate::scenario::{Scenario, parse};

fn shop() -> Scenario {
    let text = "title = 'A shop'\ncluster.regions = ['iad', 'lhr']
        app = [{ name = 'db' }, { name = 'web' }]\nload = [{ app = 'web', rate = '1/s' }]";
    parse(text).unwrap()
}

pub(crate) fn bounds() -> Bounds {
    Bounds::of(&shop())
}

/// A search of the apps `web` and `db` in two regions, which has its plan already.
pub(crate) fn search_of_shop(kinds: &str, limits: Limits, jobs: usize) -> Search {
    let member = |(app, region): (&str, &str)| Member {
        app: app.parse().unwrap(),
        group: "app".parse().unwrap(),
        region: region.parse().unwrap(),
        node: format!("{region}-1").parse().unwrap(),
        has_volume: app == "db",
        is_external: false,
    };
    let call = |caller: &str| DependencyUse {
        caller: caller.parse().unwrap(),
        callee: Callee::App { name: "db".parse().unwrap(), group: None },
        port: 5432,
    };
    let topology = &Topology {
        members: [("db", "iad"), ("db", "lhr"), ("web", "iad")].map(member).into(),
        dependencies: Some(["db", "web"].map(call).into()),
    };

    let scenario = &shop();
    let kinds = &kinds.parse().unwrap();
    let mut search = Search::new(Drawer::new(scenario, &[], kinds, false, 1), limits);
    search.set_plan(Planner { scenario, topology, kinds, member_time: Duration::from_secs(45) }.plan(), jobs);
    search
}

/// A run in which each fault of `schedule` was confirmed.
pub(crate) fn record(schedule: &Schedule, findings: Vec<Finding>) -> RunRecord {
    let mut record = RunRecord { title: schedule.to_string(), ..RunRecord::empty() };
    for timed in schedule.0.iter().filter(|timed| matches!(timed.what, Disturbance::Fault(_))) {
        let seen = Some(Confirmation { after_ms: 0, text: String::new() });
        record.faults.push(FaultRecord { text: timed.what.to_string(), seen, ..FaultRecord::default() });
        record.verdicts.happened.push(Finding::held("fault", String::new(), String::new()));
    }
    record.verdicts.survived = findings;
    record
}
