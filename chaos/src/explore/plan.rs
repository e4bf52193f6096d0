//! Lists the single faults that matter for a project, the most promising first.
//!
//! It knows only Machines, volumes and connections, and nothing of any database.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use skein_faults::Fault;
use skein_faults::place::OUTSIDE;
use skein_model::dependency_use::{Callee, DependencyUse};
use skein_model::{AppName, ProcessGroup};

use super::kinds::{DEPLOY, FaultKinds, KindWords};
use super::schedule::{self, Disturbance, Schedule, Timed};
use super::topology::{Member, Topology};
use crate::scenario::{Command, Scenario};

#[cfg(test)]
mod tests;

/// How much longer than the shortest fault those of dependencies last. Random faults last up to as long.
const EXTRA_TIME: Duration = Duration::from_secs(2);
/// A dependency with more ports than this is broken as a whole.
const MAX_PORTS: usize = 3;
/// From here on, Linux chooses the ports, so the next run has others.
const FIRST_EPHEMERAL_PORT: u16 = 32_768;

/// The runs of the plan, in their order.
#[derive(Debug, Clone, Default)]
pub struct Plan(pub(super) Vec<PlannedRun>);

/// Faults that follow each other in one cluster.
#[derive(Debug, Clone, Default)]
pub(super) struct PlannedRun {
    pub(super) schedule: Schedule,
    /// What each fault is for, such as `isolate db in iad`.
    pub(super) aims: Vec<String>,
}

pub struct Planner<'a> {
    pub scenario: &'a Scenario,
    pub topology: &'a Topology,
    pub kinds: &'a FaultKinds,
    /// How long the others get to take over from a member.
    pub member_time: Duration,
}

/// The Machines of an app, or of one of its process groups.
struct Unit<'a> {
    app: &'a AppName,
    /// `None` if the app has only one.
    group: Option<&'a ProcessGroup>,
    members: Vec<&'a Member>,
}

/// How a fault names one member.
enum Position {
    Region(String),
    Node(String),
    /// It shares its node with other members, and has this number among all.
    Number(usize),
}

impl Planner<'_> {
    pub fn plan(&self) -> Plan {
        let units = self.stateful_units();
        let (replicated, single): (Vec<_>, Vec<_>) = units.iter().partition(|unit| unit.members.len() > 1);

        // The short runs come before the second long one, so that one job finds simple bugs early.
        let mut runs = Vec::from_iter(replicated.iter().map(|unit| self.isolations(unit)));
        runs.extend(self.dependency_runs());
        runs.extend(single.iter().map(|unit| self.outages(unit)));
        for unit in replicated {
            runs.extend(["hang", "crash"].map(|verb| self.turns(unit, verb)));
        }
        runs.extend(self.deploys());

        // Apps in the same regions are isolated by the same partitions.
        let mut plan: Vec<PlannedRun> = Vec::new();
        for run in runs.into_iter().filter(|run| !run.aims.is_empty()) {
            if !plan.iter().any(|earlier| earlier.includes(&run)) {
                plan.push(run);
            }
        }
        Plan(plan)
    }

    /// The units that may hold data. Those that the tested apps call come first.
    fn stateful_units(&self) -> Vec<Unit<'_>> {
        let mut groups: BTreeMap<(&AppName, &ProcessGroup), Vec<&Member>> = BTreeMap::new();
        for member in self.topology.members.iter().filter(|member| !member.is_external) {
            groups.entry((&member.app, &member.group)).or_default().push(member);
        }

        let has_several_groups = |app: &AppName| groups.keys().filter(|(other, _)| *other == app).count() > 1;
        let units = groups.iter().map(|((app, group), members)| Unit {
            app,
            group: has_several_groups(app).then_some(*group),
            members: members.clone(),
        });
        let mut units: Vec<Unit<'_>> = units.filter(|unit| self.is_stateful(unit)).collect();
        units.sort_by_key(|unit| !self.callers(unit).any(|caller| self.is_tested(caller)));
        units
    }

    fn is_stateful(&self, unit: &Unit<'_>) -> bool {
        let is_called = match self.topology.dependencies {
            Some(_) => self.callers(unit).next().is_some(),
            None => !self.is_tested(unit.app),
        };
        // An app that stores the writes of a workload without any help keeps them itself.
        let has_workload = self.scenario.workloads.iter().any(|workload| workload.app == *unit.app);
        let has_help = match &self.topology.dependencies {
            Some(uses) => uses.iter().any(|used| used.caller == *unit.app),
            None => self.topology.members.iter().any(|member| member.app != *unit.app),
        };
        is_called || unit.members.iter().any(|member| member.has_volume) || (has_workload && !has_help)
    }

    fn is_tested(&self, app: &AppName) -> bool {
        self.scenario.clients().any(|(tested, _)| tested == app)
    }

    fn callers(&self, unit: &Unit<'_>) -> impl Iterator<Item = &AppName> {
        let calls = self.topology.uses().iter().filter(move |used| match &used.callee {
            Callee::App { name, group } => {
                name == unit.app && (unit.group.is_none() || unit.group == group.as_ref())
            }
            Callee::Host { .. } => false,
        });
        calls.map(|used| &used.caller)
    }

    /// Cuts each member off in turn. Its nearby clients still reach it, so that it may go on taking writes.
    fn isolations(&self, unit: &Unit<'_>) -> PlannedRun {
        let mut run = PlannedRun::default();
        for position in unit.positions() {
            let fault = match &position {
                Position::Region(place) | Position::Node(place) => format!("partition {place}"),
                // Only a fault between apps can part the Machines of one node.
                Position::Number(_) if self.topology.dependencies.is_none() => continue,
                Position::Number(number) => {
                    format!("partition {}@{number} {}", unit.name(), self.peers(unit))
                }
            };
            let aim = format!("isolate {}", unit.describe(&position));
            self.add(&mut run, ["links", "partition"], aim, &fault, Some(self.member_time));
        }
        run
    }

    /// The unit's own app and the apps that it calls, as a place.
    fn peers(&self, unit: &Unit<'_>) -> String {
        let mut apps = BTreeSet::from([unit.app]);
        for used in self.topology.uses().iter().filter(|used| used.caller == *unit.app) {
            if let Callee::App { name, .. } = &used.callee {
                apps.insert(name);
            }
        }
        Vec::from_iter(apps.into_iter().map(|app| schedule::as_place(app, self.scenario))).join(",")
    }

    /// A new cluster may choose another primary, so all members take their turns in one.
    fn turns(&self, unit: &Unit<'_>, verb: &'static str) -> PlannedRun {
        let mut run = PlannedRun::default();
        self.add_for_each_member(&mut run, unit, verb, Some(self.member_time));
        run
    }

    /// Nothing can take over from a single Machine, so its faults are short.
    fn outages(&self, unit: &Unit<'_>) -> PlannedRun {
        let mut run = PlannedRun::default();
        self.add_for_each_member(&mut run, unit, "hang", Some(self.short_time()));
        self.add_for_each_member(&mut run, unit, "crash", None);
        run
    }

    fn add_for_each_member(
        &self,
        run: &mut PlannedRun,
        unit: &Unit<'_>,
        verb: &'static str,
        lasts: Option<Duration>,
    ) {
        for position in unit.positions() {
            let fault = match &position {
                Position::Region(place) | Position::Node(place) => format!("{verb} {} {place}", unit.name()),
                Position::Number(number) => format!("{verb} {} {number}", unit.name()),
            };
            self.add(run, ["machines", verb], format!("{verb} {}", unit.describe(&position)), &fault, lasts);
        }
    }

    /// One run for each dependency. Those of the tested apps come first.
    fn dependency_runs(&self) -> Vec<PlannedRun> {
        let mut ports: BTreeMap<(bool, &AppName, String), BTreeSet<u16>> = BTreeMap::new();
        for DependencyUse { caller, callee, port } in self.topology.uses() {
            let callee = match callee {
                Callee::App { name, .. } => schedule::as_place(name, self.scenario),
                Callee::Host { name, address } => host_place(name.as_deref(), *address),
            };
            ports.entry((!self.is_tested(caller), caller, callee)).or_default().insert(*port);
        }

        let mut runs = Vec::new();
        for ((_, caller, callee), ports) in ports {
            let caller = schedule::as_place(caller, self.scenario);
            let are_fixed =
                ports.len() <= MAX_PORTS && ports.iter().all(|port| (1..FIRST_EPHEMERAL_PORT).contains(port));
            // Within one app, only the port tells replies from requests.
            if are_fixed && (ports.len() > 1 || caller == callee) {
                runs.extend(ports.iter().map(|port| self.dependency(&caller, &with_port(&callee, *port))));
            } else {
                runs.push(self.dependency(&caller, &callee));
            }
        }
        runs
    }

    fn dependency(&self, caller: &str, callee: &str) -> PlannedRun {
        let mut run = PlannedRun::default();
        let mut add = |name, aim: String, fault: String| {
            self.add(&mut run, ["dependencies", name], aim, &fault, Some(self.short_time()));
        };
        add("partition", format!("cut {caller} from {callee}"), format!("partition {caller} {callee}"));
        add("reset", format!("reset {caller} to {callee}"), format!("reset {caller} {callee}"));
        if caller != callee {
            let aim = format!("lose the replies of {callee} to {caller}");
            add("partition", aim, format!("partition {callee} {caller} --one-way"));
        }
        run
    }

    /// One run for each app, unless the scenario deploys it under load by itself.
    fn deploys(&self) -> Vec<PlannedRun> {
        let is_deployed_by_step = |app: &AppName| {
            self.scenario.steps.iter().any(|step| match &step.command {
                Command::Deploy { app: deployed } => deployed == app,
                Command::Other(words) => words.starts_with(&["deploy".to_owned(), app.to_string()]),
                Command::Machines { .. } | Command::Shell(_) | Command::Exec { .. } => false,
            })
        };
        let own = self.topology.members.iter().filter(|member| !member.is_external);
        let apps: BTreeSet<&AppName> = own.map(|member| &member.app).collect();

        let wanted = apps.into_iter().filter(|app| self.kinds.has(DEPLOY) && !is_deployed_by_step(app));
        let runs = wanted.map(|app| {
            let mut run = PlannedRun::default();
            run.push(format!("deploy {app} under load"), Disturbance::Deploy(app.clone()), None);
            run
        });
        runs.collect()
    }

    fn short_time(&self) -> Duration {
        schedule::shortest_fault(self.scenario) + EXTRA_TIME
    }

    fn add(&self, run: &mut PlannedRun, kind: KindWords, aim: String, fault: &str, lasts: Option<Duration>) {
        let fault: Fault = fault.parse().expect("invariant: the plan has only valid places");
        if self.kinds.has(kind) {
            run.push(aim, Disturbance::Fault(if lasts.is_some() { fault.lasting() } else { fault }), lasts);
        }
    }
}

/// DNS allows more names than a fault does, and an app can send packets to any address.
fn host_place(name: Option<&str>, address: IpAddr) -> String {
    let is_place = |host: &String| {
        host.contains(['.', ':']) && !host.contains(',') && format!("reset a {host}").parse::<Fault>().is_ok()
    };
    let mut hosts = name.map(str::to_owned).into_iter().chain([address.to_string()]);
    hosts.find(is_place).unwrap_or_else(|| OUTSIDE.to_owned())
}

fn with_port(place: &str, port: u16) -> String {
    match place.parse::<IpAddr>() {
        Ok(address) => SocketAddr::new(address, port).to_string(),
        Err(_) => format!("{place}:{port}"),
    }
}

impl PlannedRun {
    fn push(&mut self, aim: String, what: Disturbance, lasts: Option<Duration>) {
        self.schedule.0.push(Timed { at: self.schedule.next_free(), lasts, what });
        self.aims.push(aim);
    }

    fn includes(&self, other: &Self) -> bool {
        let has = |timed: &Timed| self.schedule.0.iter().any(|own| own.what == timed.what);
        other.schedule.0.iter().all(has)
    }
}

impl Unit<'_> {
    fn name(&self) -> String {
        self.group.map_or_else(|| self.app.to_string(), |group| format!("{}/{group}", self.app))
    }

    /// The widest place around each member that has no other member.
    fn positions(&self) -> Vec<Position> {
        let position = |(member, number): (&&Member, usize)| {
            if self.members.iter().filter(|other| other.region == member.region).count() == 1 {
                Position::Region(member.region.to_string())
            } else if self.members.iter().filter(|other| other.node == member.node).count() == 1 {
                Position::Node(member.node.to_string())
            } else {
                Position::Number(number)
            }
        };
        self.members.iter().zip(1..).map(position).collect()
    }

    fn describe(&self, position: &Position) -> String {
        match position {
            Position::Region(region) => format!("{} in {region}", self.name()),
            Position::Node(node) => format!("{} on {node}", self.name()),
            Position::Number(number) => format!("Machine {number} of {}", self.name()),
        }
    }
}
