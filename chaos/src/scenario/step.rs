//! Reads the commands of a scenario.

use std::time::Duration;

use skein_model::region::Regions;

use super::surroundings::{FileError, Surroundings};
use super::table::Table;
use super::timing::Timing;
use super::{Command, Order, Step, StepRole, exec, value};

/// The words of `machines VERB` that a scenario can use.
const MACHINE_VERBS: [&str; 7] = ["start", "stop", "suspend", "restart", "cordon", "uncordon", "destroy"];
/// How often a command can be run at the same time.
const MOST_TIMES: u32 = 500;

/// The options of `skein` that name a file to read. The other paths of a deploy begin at the app's directory.
const FILE_OPTIONS: [&str; 7] = ["-c", "--config", "-f", "--file", "--key", "--fullchain", "--private-key"];

/// Reads a `[[step]]`, and returns each of its repetitions.
pub(super) fn read_step(
    fields: &mut Table<'_, '_>,
    timing: &mut Timing,
    surroundings: &Surroundings<'_>,
) -> Option<Vec<Step>> {
    let order = Order::read(fields);
    let times = timing.times(fields, Duration::ZERO);
    let under_load = fields.optional("under_load", value::boolean).unwrap_or_default();
    let step = Step { order, under_load, ..read(fields, StepRole::Step, surroundings)? };
    Some(times?.into_iter().map(|at| Step { at, ..step.clone() }).collect())
}

/// Reads a `[[load]]` that is a command.
pub(super) fn read_load(fields: &mut Table<'_, '_>, surroundings: &Surroundings<'_>) -> Option<Step> {
    let at = fields.optional("start", value::duration).unwrap_or_default();
    let order = Order::read(fields);
    Some(Step { at, order, ..read(fields, StepRole::Load, surroundings)? })
}

/// Reads a command and what is expected of it, without its time.
pub(super) fn read(
    fields: &mut Table<'_, '_>,
    role: StepRole,
    surroundings: &Surroundings<'_>,
) -> Option<Step> {
    let of_skein = fields.optional("run", |value| {
        let mut words = value::words(value)?;
        find_files(&mut words, surroundings).map_err(|error| error.to_string())?;
        command(words)
    });
    let of_user = read_own_command(fields, surroundings);
    if ["run", "shell", "exec"].iter().filter(|key| fields.has(key)).count() != 1 {
        fields.error("run", "write one command: `run` for one of skein, `shell` for one on this host, or `exec` for one in a Machine");
    }
    let times = fields.optional("times", |value| value::count_between(value, 1, MOST_TIMES)).unwrap_or(1);
    let fails_with = fields.optional("fails_with", value::sentence);
    let within = fields.optional("within", value::positive_duration);
    let killed_after = fields.optional("killed_after", value::positive_duration);
    let command = of_skein.or(of_user)?;
    Some(Step { times, fails_with, within, killed_after, ..Step::new(role, command) })
}

/// Reads `shell`, or `exec` and `machine`.
pub(super) fn read_own_command(
    fields: &mut Table<'_, '_>,
    surroundings: &Surroundings<'_>,
) -> Option<Command> {
    let on_host = fields.optional("shell", |value| {
        surroundings.files().map_err(|error| error.to_string())?;
        let line = value::text(value)?.trim().replace("\r\n", "\n");
        if line.is_empty() { Err("is empty".into()) } else { Ok(Command::Shell(line)) }
    });
    let line = fields.optional("exec", exec::read);
    let machines = fields.optional("machine", value::sentence);
    if fields.has("exec") != fields.has("machine") {
        fields.error("machine", "belongs to `exec`, and says where that runs, for example \"db@lhr\"");
    }

    let in_machine = machines.zip(line).map(|(machines, exec::Line { line, words })| Command::Exec {
        machines,
        line,
        words,
    });
    on_host.or(in_machine)
}

/// Replaces the paths in a command of `skein` by those that they stand for.
fn find_files(words: &mut [String], surroundings: &Surroundings<'_>) -> Result<(), FileError> {
    // There `-f` means `--force`.
    let is_about_machines = words.first().is_some_and(|noun| noun.starts_with("machine"));
    let names_file = |option: &str| FILE_OPTIONS.contains(&option) && !(is_about_machines && option == "-f");
    let find = |path: &str| surroundings.files()?.argument(path).map(|path| path.display().to_string());
    let mut is_path = false;
    for word in words.iter_mut().take_while(|word| *word != "--") {
        if is_path {
            *word = find(word)?;
        } else if let Some((option, path)) = word.split_once('=').filter(|(option, _)| names_file(option)) {
            *word = format!("{option}={}", find(path)?);
        }
        is_path = names_file(word);
    }
    Ok(())
}

fn command(words: Vec<String>) -> Result<Command, String> {
    let mut rest = words.iter().map(String::as_str);
    match (rest.next(), rest.next()) {
        (None, _) => Err("is empty".into()),
        (Some("skein"), _) => {
            Err("begins after the word skein: write for example \"machines stop hello\"".into())
        }
        (Some("machines" | "machine"), Some(verb)) if MACHINE_VERBS.contains(&verb) => {
            let form = || format!("write \"machines {verb} APP\" or \"machines {verb} APP REGION\"");
            let app =
                rest.next().ok_or_else(form)?.parse().map_err(|error| format!("{error}; {}", form()))?;
            let region = rest.next().map(|name| {
                Regions::default().find(name).map(|region| region.code).map_err(|error| error.to_string())
            });
            let region = region.transpose()?;
            if rest.next().is_some() {
                Err(form())
            } else {
                Ok(Command::Machines { verb: verb.into(), app, region })
            }
        }
        (Some("deploy"), Some(app)) if !app.starts_with('-') => match (app.parse(), rest.next()) {
            (Ok(_), Some(option)) if option.starts_with('-') => Ok(Command::Other(words)),
            (Ok(app), None) => Ok(Command::Deploy { app }),
            (Err(error), _) => Err(format!("{error}; write \"deploy APP\" or \"deploy -c fly.toml\"")),
            (Ok(_), Some(_)) => Err("write \"deploy APP\" or \"deploy -c fly.toml\"".into()),
        },
        (Some(_), _) => Ok(Command::Other(words)),
    }
}
