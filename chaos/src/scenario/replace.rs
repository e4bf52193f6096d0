//! Puts the user's apps in the place of a scenario's sample apps.

use skein_faults::inventory::ALL;
use skein_faults::place::{self, OUTSIDE};
use skein_faults::{Expire, Fault, Link, LinkFault, Machine, MachineFault};
use skein_model::AppName;

use super::{Command, Probe, SAMPLE_APP, Scenario, StandIn};

impl Scenario {
    /// Puts the app `name` in the place of the sample app, in loads, faults and commands.
    #[must_use]
    pub fn with_app(mut self, name: &AppName) -> Self {
        self.replace(&[(SAMPLE_APP, name.as_str())]);
        self
    }

    /// Puts a project in the place of the apps with `stands_for`. Without `dependencies`, the app depends on hosts outside.
    #[must_use]
    pub fn with_project(mut self, app: &AppName, dependencies: &[AppName]) -> Self {
        let stand_in =
            |role| self.apps.iter().find(|app| app.stands_for == Some(role)).map(|app| app.name.to_string());
        let Some(sample) = stand_in(StandIn::App) else { return self };
        let dependency = stand_in(StandIn::Dependency).unwrap_or_default();
        let names: Vec<&str> = dependencies.iter().map(AppName::as_str).collect();
        let names = if names.is_empty() { OUTSIDE.to_owned() } else { names.join(",") };
        // Only the sample app passes requests on.
        self.loads.iter_mut().filter(|load| load.app.as_str() == sample).for_each(|load| load.calls = None);
        for timed in &mut self.faults {
            // Skein can't stop a host outside, so that hangs by losing its packets.
            if names == OUTSIDE
                && matches!(&timed.fault, Fault::Machine(Machine { machine, effect: MachineFault::Hang, .. }) if *machine == dependency)
            {
                timed.fault = Fault::Link(Link {
                    from: sample.clone().into(),
                    to: names.clone().into(),
                    one_way: false,
                    effect: LinkFault::Partition,
                });
            }
        }
        self.replace(&[(&sample, app.as_str()), (&dependency, &names)]);
        self
    }

    /// Lets the loads that ask `app` for `/` ask for `path` instead.
    #[must_use]
    pub fn with_path(mut self, app: &AppName, path: &str) -> Self {
        for load in self.loads.iter_mut().filter(|load| load.app == *app && load.path == "/") {
            path.clone_into(&mut load.path);
        }
        self
    }

    /// Replaces the first name of each pair by the second, all at once.
    fn replace(&mut self, pairs: &[(&str, &str)]) {
        let in_argument = |word: &str| pairs.iter().find_map(|(old, new)| replace_in_word(word, old, new));
        let in_word = |word: &str| {
            pairs.iter().find_map(|(old, new)| replace_in_place(word, old, new)).or_else(|| in_argument(word))
        };
        let in_list = |list: &str| -> String {
            place::words(list)
                .map(|word| in_word(word).unwrap_or(word.to_owned()))
                .collect::<Vec<_>>()
                .join(",")
        };
        let in_app = |app: &mut AppName| *app = in_list(app.as_str()).parse().unwrap_or_else(|_| app.clone());
        // An app can have the name of a region.
        let in_place = |word: &str| match in_word(word) {
            Some(new) if place::stands_for_nodes(&new, &self.all_nodes) => format!("{new}@{ALL}"),
            new => new.unwrap_or(word.to_owned()),
        };
        self.workloads.iter_mut().for_each(|workload| in_app(&mut workload.app));
        self.loads.iter_mut().for_each(|load| in_app(&mut load.app));
        for timed in &mut self.faults {
            if let Fault::Machine(Machine { machine: list, .. }) | Fault::Expire(Expire { host: list }) =
                &mut timed.fault
            {
                *list = in_list(list);
            }
            for place in timed.fault.places_mut().into_iter().flatten() {
                *place = place.words().map(in_place).collect::<Vec<_>>().join(",").into();
            }
        }
        let mut commands =
            Vec::from_iter(self.steps.iter_mut().chain(&mut self.checks).map(|step| &mut step.command));
        for ready in &mut self.ready {
            match &mut ready.probe {
                Probe::Request(request) => in_app(&mut request.app),
                Probe::Command(command) => commands.push(command),
            }
        }
        for command in commands {
            match command {
                Command::Machines { app, .. } | Command::Deploy { app } => in_app(app),
                Command::Exec { machines, .. } => *machines = in_list(machines),
                Command::Other(words) => {
                    // The words after `--` are the command of a Machine.
                    for word in words.iter_mut().take_while(|word| word.as_str() != "--") {
                        *word = in_argument(word).unwrap_or_else(|| word.clone());
                    }
                }
                Command::Shell(_) => {}
            }
        }
        self.apps.retain(|app| pairs.iter().all(|(old, _)| app.name.as_str() != *old));
    }
}

/// Replaces the app in a place such as `hello/worker@lhr:8080` by each name in the list `new`. Returns `None` if the
/// word does not name it.
fn replace_in_place(word: &str, old: &str, new: &str) -> Option<String> {
    let (app, suffix) = word.split_at(word.find(['/', '@', ':'])?);
    // Hosts have ports, but neither groups nor regions.
    let port = suffix.find(':').map_or("", |at| &suffix[at..]);
    let with_suffix = |name| format!("{name}{}", if name == OUTSIDE { port } else { suffix });
    (app == old).then(|| Vec::from_iter(place::words(new).map(with_suffix)).join(","))
}

/// Replaces an app in a word of a fault or command: its name, a place such as `hello@lhr`, an option such as
/// `--app=hello`, or a host name such as `hello.localhost`. Returns `None` if the word does not name it.
fn replace_in_word(word: &str, old: &str, new: &str) -> Option<String> {
    let narrowing = word.find('@').map_or("", |at| &word[at..]);
    [narrowing, ".localhost", ".flycast", ".internal"].into_iter().find_map(|suffix| {
        let before = word.strip_suffix(suffix)?.strip_suffix(old)?;
        let is_subdomain = suffix.starts_with('.') && before.ends_with('.');
        let is_whole_name = is_subdomain || matches!(before, "" | "-a" | "-a=" | "--app=");
        (is_whole_name && !old.is_empty()).then(|| format!("{before}{new}{suffix}"))
    })
}
