//! Checks that the nodes, regions and apps exist that a scenario names.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use fly_toml::did_you_mean;
use fly_toml::fields::Report;
use skein_faults::Fault;
use skein_faults::inventory::ALL;
use skein_faults::place::{self, EVERYONE, RANDOM, UnknownPlace};
use skein_faults::place_word::{self, OUTSIDE_FORMS, PlaceWord, Subject};
use skein_model::MachineId;
use skein_model::region::Regions;
use skein_testbed::NodeSpec;

use super::check::Parts;
use super::surroundings::Surroundings;
use super::{AppSpec, Command, Probe, SAMPLE_APP};

/// Adds the nodes that `node add` starts, with the names that they get in a new cluster.
pub(super) fn add_nodes_of_steps(report: &mut Report<'_>, parts: &mut Parts) {
    for (step, span) in &parts.steps {
        let Command::Other(words) = &step.command else { continue };
        let adds_node = matches!(&words[..], [noun, verb, ..] if noun.starts_with("node") && verb == "add");
        if !adds_node || step.fails_with.is_some() {
            continue;
        }
        match option(words, ["-r", "--region"])
            .map(|name| Regions::default().find(name).map(|region| region.code))
        {
            Some(Ok(region)) => {
                for _ in
                    0..(step.times as usize).min(skein_testbed::MAX_NODES.saturating_sub(parts.nodes.len()))
                {
                    let node =
                        NodeSpec::next_in(region, |name| parts.nodes.iter().any(|node| node.name == *name));
                    parts.nodes.push(node);
                }
            }
            Some(Err(error)) => report.error(span.clone(), "step.run", error.to_string()),
            None => report.error(
                span.clone(),
                "step.run",
                "needs a region: write \"node add --region fra\"".to_owned(),
            ),
        }
    }
}

/// The value of an option in a command line.
pub fn option<'w>(words: &'w [String], names: [&str; 2]) -> Option<&'w str> {
    let mut parts = words
        .iter()
        .take_while(|word| *word != "--")
        .flat_map(|word| word.splitn(if word.starts_with('-') { 2 } else { 1 }, '='));
    parts.find(|part| names.contains(part))?;
    parts.next()
}

pub(super) fn report_unknown(
    report: &mut Report<'_>,
    parts: &Parts,
    apps: &[AppSpec],
    surroundings: &Surroundings<'_>,
) {
    let names = Names::of(parts, apps, surroundings);
    // The repetitions of `every` have one line.
    let mut reported = BTreeSet::new();
    let mut add = |span: &Range<usize>, key: &str, problem: Option<String>| {
        if let Some(problem) = problem
            && reported.insert(span.start)
        {
            report.error(span.clone(), key, problem);
        }
    };
    for (load, span) in &parts.loads {
        add(span, "load.app", names.app_problem(load.app.as_str()));
    }
    for (workload, span) in &parts.workloads {
        add(span, "workload.app", names.app_problem(workload.app.as_str()));
    }
    for (timed, span) in &parts.faults {
        add(span, "fault.inject", names.fault_problem(&timed.fault));
    }
    for (ready, span) in &parts.ready {
        let (key, problem) = match &ready.probe {
            Probe::Request(request) => ("ready.app", names.app_problem(request.app.as_str())),
            Probe::Command(command) => names.command_problem(command),
        };
        add(span, key, problem);
    }
    for (step, span) in parts.steps.iter().chain(&parts.checks).filter(|(step, _)| step.fails_with.is_none())
    {
        let (key, problem) = names.command_problem(&step.command);
        add(span, key, problem);
    }
}

struct Names<'a> {
    nodes: &'a [NodeSpec],
    apps: BTreeSet<String>,
    /// The words of commands that may create an app.
    created: BTreeSet<String>,
    /// The process groups of the apps whose `fly.toml` the scenario names, and which no command changes.
    groups: BTreeMap<String, Vec<String>>,
}

impl<'a> Names<'a> {
    fn of(parts: &'a Parts, described: &[AppSpec], surroundings: &Surroundings<'_>) -> Self {
        let mut apps: BTreeSet<String> = described.iter().map(|app| app.name.to_string()).collect();
        match &surroundings.apps {
            Some(given) => apps.extend(given.iter().map(ToString::to_string)),
            None => apps.extend(parts.loads.iter().map(|(load, _)| load.app.to_string())),
        }
        let mut created = BTreeSet::new();
        if apps.is_empty() {
            apps.insert(SAMPLE_APP.to_owned());
        } else if surroundings.replaces_sample_app {
            created.insert(SAMPLE_APP.to_owned());
        }
        let commands = parts.steps.iter().filter_map(|(step, _)| {
            let Command::Other(words) = &step.command else { return None };
            words
                .iter()
                .take(2)
                .any(|word| ["deploy", "create", "restore"].contains(&word.as_str()))
                .then_some((words, step.times))
        });
        for (words, times) in commands.collect::<BTreeSet<_>>() {
            for word in words.iter().flat_map(|word| word.split('=')) {
                created.extend(
                    (1..=times)
                        .map(|number| word.replace("{n}", &number.to_string()))
                        .chain([word.to_owned()]),
                );
            }
            if let Some(files) = surroundings.files
                && let Ok(path) = files.argument(option(words, ["-c", "--config"]).unwrap_or("fly.toml"))
                && let Ok(path) = std::path::absolute(path)
                && let Ok(file) = files.app(&path.to_string_lossy())
            {
                created.insert(file.name.to_string());
            }
        }

        let fixed =
            described.iter().filter(|app| app.stands_for.is_none() && !created.contains(app.name.as_str()));
        let groups =
            fixed.filter_map(|app| Some((app.name.to_string(), app.file.as_ref()?.groups.clone()))).collect();
        Self { nodes: &parts.nodes, apps, created, groups }
    }

    /// What is wrong with `db` or `db/replica`.
    fn group_problem(&self, name: &str) -> Option<String> {
        let (app, group) = place::split_group(name);
        self.app_problem(app).or_else(|| {
            let group = group?;
            let known = self.groups.get(app)?;
            let is_unknown = known.iter().all(|known| known != group);
            is_unknown
                .then(|| format!("{app} has no process group {group:?}; its groups: {}", known.join(", ")))
        })
    }

    fn app_problem(&self, name: &str) -> Option<String> {
        if self.apps.contains(name) || self.created.contains(name) {
            return None;
        }
        let known: Vec<&str> = self.apps.iter().map(String::as_str).collect();
        let near = did_you_mean(name, known.iter().copied());
        Some(format!(
            "there is no app {name:?}, only {}; an [[app]] or --config adds one{near}",
            known[..known.len().min(20)].join(", ")
        ))
    }

    /// Returns the key that names the command's target, and what is wrong with that.
    fn command_problem(&self, command: &Command) -> (&'static str, Option<String>) {
        match command {
            Command::Machines { app, .. } | Command::Deploy { app } => {
                ("run", self.app_problem(app.as_str()))
            }
            Command::Exec { machines, .. } => {
                let (apps, within) = place::split_narrowing(machines);
                ("machine", self.machines_problem(apps, within))
            }
            Command::Other(words) => {
                ("run", option(words, ["-a", "--app"]).and_then(|app| self.app_problem(app)))
            }
            Command::Shell(_) => ("shell", None),
        }
    }

    fn machines_problem(&self, apps: &str, within: Option<&str>) -> Option<String> {
        if let Err(error) = place_word::check_machines(apps, within) {
            return Some(error.to_string());
        }

        let is_machine = |word: &str| word == RANDOM || word.parse::<MachineId>().is_ok();
        let of_apps =
            place::words(apps).filter(|word| !is_machine(word)).find_map(|word| self.group_problem(word));
        let is_known = |word: &str| {
            word == ALL
                || is_machine(word)
                || place::ordinal(word).is_some()
                || self.nodes.iter().any(|node| place::names_node(word, node))
        };
        let unknown = place::words(within.unwrap_or_default()).find(|word| !is_known(word));
        of_apps.or(unknown.map(|word| UnknownPlace::new(word, self.nodes).to_string()))
    }

    fn fault_problem(&self, fault: &Fault) -> Option<String> {
        if let Fault::Machine(fault) = fault {
            return self.machines_problem(&fault.machine, fault.place.as_deref());
        }
        let is_other = |word: &&str| !place::stands_for_nodes(word, self.nodes);
        if let Some(name) = place::words(fault.node().unwrap_or_default()).find(is_other) {
            let known: Vec<&str> = self.nodes.iter().map(|node| node.name.as_str()).collect();
            let near = did_you_mean(name, known.iter().copied());
            return Some(format!(
                "{name:?} is not a node of this cluster, which has {}{near}",
                known.join(", ")
            ));
        }
        let words = fault.places()?.into_iter().flat_map(|place| place.words());
        words.filter(is_other).filter(|word| *word != EVERYONE).find_map(|word| self.place_problem(word))
    }

    fn place_problem(&self, word: &str) -> Option<String> {
        let (name, within) = match PlaceWord::parse(word).map(|word| word.subject) {
            Ok(Subject::Named { name, within }) => (name, within),
            Ok(Subject::Outside | Subject::Host(_) | Subject::Address(_)) => return None,
            Err(error) => return Some(error.to_string()),
        };
        let problem = self.machines_problem(name, within)?;
        Some(if within.is_some() || name.contains('/') {
            problem
        } else {
            format!("{word:?} is neither a node nor a region here ({OUTSIDE_FORMS}), and {problem}")
        })
    }
}
