//! What the files of an app's directory add to its `fly.toml`: commands, variables and the stop signal.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use fly_toml::{AppConfig, split_words};
use skein_app_config::machine_config;
use skein_launch::Procfile;
use skein_model::machine::{ImageRef, Init, MachineConfig};

use super::command;
use super::dockerfile::{self, BuildOptions, Form, Image};
use super::image_paths::{ImagePaths, Place, is_executable};
use super::sources::{DOCKERFILES, Sources};
use crate::text;

const PROCFILE: &str = "Procfile";
/// Where builders without a Dockerfile put an app.
const USUAL_DIRECTORIES: [&str; 2] = ["/app", "/workspace"];
/// Variables that describe this host and its user. `ENV` does not replace them.
const HOST_VARIABLES: [&str; 2] = ["HOME", "PATH"];

/// What the Machines of a deploy run.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Project {
    /// The command of each process group that does not run the sample app.
    pub(super) commands: BTreeMap<String, Vec<String>>,
    /// The groups whose command is that of the `Procfile`, which by convention listens on `$PORT`.
    pub(super) procfile_groups: BTreeSet<String>,
    /// Whether a command was found in the directory's files, since nothing else names one.
    pub(super) has_found_command: bool,
    pub(super) release_command: Option<Vec<String>>,
    /// Variables that `[env]` and secrets can replace.
    pub(super) env: BTreeMap<String, String>,
    /// The stop signal, unless the `fly.toml` has one.
    pub(super) stop_signal: Option<String>,
    /// The directory in which the commands run.
    pub(super) directory: PathBuf,
    /// The directories of `[[statics]]` that have another place without the image.
    pub(super) guest_paths: BTreeMap<String, String>,
    /// What the user should know about the choices.
    pub(super) notes: Vec<String>,
}

impl Project {
    /// For an app whose server runs already, so that at most its release command runs.
    pub(super) fn external(Sources { directory, file, .. }: Sources<'_>) -> anyhow::Result<Self> {
        let release_command = file.deploy.release_command.as_deref().map(split_words).transpose()?;
        Ok(Self { release_command, directory: directory.to_owned(), ..Self::default() })
    }

    /// Reads the files of the directory.
    ///
    /// # Errors
    /// When a process group has no command, or a file that is needed can't be read.
    pub(super) fn read(sources: Sources<'_>) -> anyhow::Result<Self> {
        let Sources { directory, config, file, command: given, .. } = sources;
        let mut project = Self::external(sources)?;
        let mut inits = BTreeMap::new();
        for group in file.groups() {
            let MachineConfig { init, image, .. } =
                machine_config(file, group).context("invariant: a group")?;
            if has_words(&init) || !given.is_empty() || !ImageRef::parse(&image).is_builtin() {
                inits.insert(group, init);
            }
        }
        let needs_command = inits.values().any(|init| !has_words(init));
        if !given.is_empty() && !needs_command {
            project
                .notes
                .push(format!("the command given is not used: {} says what the app runs", config.display()));
        }
        // The platform does not build an app that has an image, so a Dockerfile beside it is that of another app.
        let reads_dockerfile = file.build.image.as_deref().is_none_or(str::is_empty);
        let found = if reads_dockerfile { find_dockerfile(sources, &mut project.notes)? } else { None };
        let mut docker = found.map(|(name, image)| Dockerfile::new(name, image, sources));

        let mut default_command = Some(given.to_vec()).filter(|given| needs_command && !given.is_empty());
        if needs_command && default_command.is_none() {
            let of_image = docker.as_mut().and_then(|docker| docker.own_command(&mut project.notes));
            let is_of_image = of_image.is_some();
            let (source, words) = match of_image {
                Some(found) => found,
                None => other_command(sources, &mut project.notes)?,
            };
            project.notes.push(format!("the app runs `{}`, as {source} says", words.join(" ")));
            default_command = Some(words);
            project.has_found_command = true;
            if !is_of_image && source == PROCFILE {
                let groups = inits.iter().filter(|(_, init)| !has_words(init));
                project.procfile_groups = groups.map(|(group, _)| (*group).to_owned()).collect();
            }
            docker.iter_mut().filter(|_| !is_of_image).for_each(|docker| docker.paths.run_in_project());
        } else if default_command.is_some() {
            docker.iter_mut().for_each(|docker| docker.paths.run_in_project());
        }

        let notes = &mut project.notes;
        let mut combine = |init: Init| match &mut docker {
            Some(docker) => docker.command(init, notes),
            None if init.exec.is_empty() => [init.entrypoint, init.cmd].concat(),
            None => init.exec,
        };
        for (group, init) in inits {
            let words =
                if has_words(&init) { combine(init) } else { default_command.clone().unwrap_or_default() };
            project.commands.insert(group.to_owned(), words);
        }
        let entrypoint = file.experimental.entrypoint.clone();
        project.release_command =
            project.release_command.map(|cmd| combine(Init { entrypoint, cmd, ..Init::default() }));
        project.directory = directory.to_owned();
        let place = |path: &str| match docker.as_ref().map(|docker| docker.paths.place(path)) {
            _ if !path.starts_with('/') => Some(directory.join(path)),
            Some(Place::Project(local)) => Some(local),
            Some(Place::Same | Place::OnlyInImage) => None,
            None => USUAL_DIRECTORIES
                .iter()
                .find_map(|top| Some(directory.join(Path::new(path).strip_prefix(top).ok()?))),
        };
        let directories = file.tables("statics").iter().filter_map(|table| table["guest_path"].as_str());
        project.guest_paths = directories
            .filter_map(|path| Some((path.to_owned(), place(path)?.display().to_string())))
            .collect();
        if let Some(docker) = docker {
            docker.finish(file, &mut project);
        }
        Ok(project)
    }

    /// Whether this host has the program of each command. One on a volume is taken to exist.
    pub(super) fn has_programs(&self, file: &AppConfig) -> bool {
        let path =
            file.env.get("PATH").map(Into::into).or_else(|| std::env::var_os("PATH")).unwrap_or_default();
        let directories: Vec<_> = std::env::split_paths(&path).chain(["node_modules/.bin".into()]).collect();
        self.commands.iter().filter_map(|(group, words)| Some((group, words.first()?))).all(
            |(group, program)| {
                let is_on_volume =
                    file.mounts(group).iter().any(|mount| Path::new(program).starts_with(&mount.destination));
                match program.contains('/') {
                    true => is_on_volume || self.directory.join(program).exists(),
                    false => directories
                        .iter()
                        .any(|directory| is_executable(&self.directory.join(directory).join(program))),
                }
            },
        )
    }

    /// Changes the paths into the directory, for a copy that has another place.
    pub(super) fn move_to(&mut self, place: &str) {
        let Self { commands, release_command, env, guest_paths, directory, .. } = self;
        let from = directory.display().to_string();
        let words = commands.values_mut().chain(release_command).flatten();
        for text in words.chain(env.values_mut()).chain(guest_paths.values_mut()) {
            let is_separator =
                |c: char| (c.is_whitespace() && !from.contains(c)) || "=:;&|<>()'\"".contains(c);
            let moved = |piece: &str| match piece.strip_prefix(&from) {
                Some(rest) if rest.chars().next().is_none_or(|c| c == '/' || is_separator(c)) => {
                    format!("{place}{rest}")
                }
                Some(_) | None => piece.to_owned(),
            };
            *text = text.split_inclusive(is_separator).map(moved).collect();
        }
    }
}

fn has_words(init: &Init) -> bool {
    [&init.exec, &init.entrypoint, &init.cmd].iter().any(|words| !words.is_empty())
}

/// Finds the Dockerfile where the platform does: `[build] dockerfile` is relative to the `fly.toml`, and without that
/// key the file is in the current directory.
fn find_dockerfile(sources: Sources<'_>, notes: &mut Vec<String>) -> anyhow::Result<Option<(String, Image)>> {
    let Sources { directory, .. } = sources;
    let options =
        BuildOptions { context: directory, target: sources.build_target(), args: sources.all_build_args() };
    let read = |path: &Path| {
        text::read_file(&directory.join(path))?.map(|text| dockerfile::read(&text, &options)).transpose()
    };

    if let Some(url) = sources.build_setting("dockerfile").filter(|name| name.contains("://")) {
        notes.push(format!("warning: the Dockerfile {url} is left out: Skein does not download it"));
        return Ok(None);
    }
    if let Some(path) = sources.named_dockerfile() {
        let named = || format!("{}, which {} names", path.display(), sources.dockerfile_setting());
        let image = read(&path).with_context(|| format!("read {}", named()))?;
        return Ok(Some((
            path.display().to_string(),
            image.with_context(|| format!("{}, does not exist", named()))?,
        )));
    }
    let other = sources.beside_config("Dockerfile");
    let real = |path: &Path| directory.join(path).canonicalize().ok();
    if real(&other).is_some_and(|other| Some(other) != real(Path::new("Dockerfile"))) {
        notes.push(format!(
            "warning: {} is not used, because the platform looks in the current directory; name it with \
             `dockerfile = \"Dockerfile\"` in [build], or deploy from its directory",
            other.display()
        ));
    }
    for name in DOCKERFILES {
        match read(Path::new(name)) {
            Ok(Some(image)) => return Ok(Some((name.to_owned(), image))),
            Ok(None) => {}
            Err(error) if options.target.is_some() => return Err(error.context(format!("read {name}"))),
            Err(error) => {
                notes.push(format!("warning: {name} is left out, with its command and variables: {error:#}"))
            }
        }
    }
    Ok(None)
}

/// The command of the `Procfile` or of `package.json`, and the name of that file.
fn other_command(sources: Sources<'_>, notes: &mut Vec<String>) -> anyhow::Result<(String, Vec<String>)> {
    let read = |name| text::read_file(&sources.directory.join(name)).with_context(|| format!("read {name}"));
    let procfile = read(PROCFILE)?.unwrap_or_default();
    let procfile = Procfile::parse(&procfile);
    let serving = procfile.serving();
    for process in procfile.processes.iter().filter(|process| Some(**process) != serving) {
        match process.name {
            "release" if sources.file.deploy.release_command.is_some() => {}
            "release" => notes.push(
                "warning: the line `release:` of the Procfile does not run, as on the platform; make it the \
                 `release_command` of [deploy]"
                    .to_owned(),
            ),
            name => notes.push(format!(
                "warning: the line `{name}:` of the Procfile does not run; add it to [processes]"
            )),
        }
    }
    if let Some(process) = serving {
        return Ok((PROCFILE.to_owned(), command::shell(process.command)));
    }
    let script = read("package.json")?.map(|text| command::start_script(&text)).transpose();
    match script.context("read package.json")?.flatten() {
        Some(words) => Ok(("package.json".to_owned(), words)),
        None => bail!(
            "{}there is no command to run: give it after --, as in `skein deploy -- node server.js`, or in [processes]; \
             no Dockerfile, Procfile or package.json here tells one that this host has",
            notes.iter().flat_map(|note| [note.trim_start_matches("warning: "), "\n"]).collect::<String>()
        ),
    }
}

/// A Dockerfile, applied to this host.
struct Dockerfile {
    name: String,
    image: Image,
    paths: ImagePaths,
    /// The paths in commands that were not found.
    missing: BTreeSet<String>,
}

impl Dockerfile {
    fn new(name: String, image: Image, Sources { directory, file, .. }: Sources<'_>) -> Self {
        let mounts = file.groups().into_iter().flat_map(|group| file.mounts(group));
        let paths =
            ImagePaths::new(&image, directory, mounts.map(|mount| mount.destination.into()).collect());
        Self { name, image, paths, missing: BTreeSet::new() }
    }

    fn local(&mut self, words: &[String]) -> Vec<String> {
        self.paths.command(words, &mut self.missing)
    }

    /// `ENTRYPOINT` and `CMD`, and the name of the file; `None` if they name no program that this host has.
    fn own_command(&mut self, notes: &mut Vec<String>) -> Option<(String, Vec<String>)> {
        let entrypoint = words(self.image.entrypoint.as_ref());
        let cmd = words(self.image.cmd.as_ref());
        let line = match &self.image.entrypoint {
            Some(Form::Shell { .. }) => self.local(&entrypoint),
            // These only prepare a container for the command that follows.
            Some(Form::Exec(_)) if is_launcher(&entrypoint) && !cmd.is_empty() => {
                self.command(Init { cmd, ..Init::default() }, notes)
            }
            Some(Form::Exec(_)) | None => self.local(&[entrypoint, cmd].concat()),
        };
        let program = line.first()?;
        if self.paths.is_missing(program) {
            self.missing.clear();
            let name = &self.name;
            let directory = self.paths.directory.display();
            notes.push(format!(
                "warning: the command of {name} is left out: there is no {program} (from {directory})"
            ));
            return None;
        }
        Some((self.name.clone(), line))
    }

    /// A command of the `fly.toml`. As on the platform, `cmd` replaces `CMD` and follows `ENTRYPOINT`.
    fn command(&mut self, init: Init, notes: &mut Vec<String>) -> Vec<String> {
        if !init.exec.is_empty() {
            return self.local(&init.exec);
        }
        let cmd = if init.cmd.is_empty() { words(self.image.cmd.as_ref()) } else { init.cmd };
        if !init.entrypoint.is_empty() || self.image.entrypoint.is_none() {
            return self.local(&[init.entrypoint, cmd].concat());
        }
        let entrypoint = words(self.image.entrypoint.as_ref());
        let local = self.paths.command(&entrypoint, &mut BTreeSet::new());
        let name = &self.name;
        let (note, line) = match local.first().filter(|program| !self.paths.can_run(program)) {
            Some(program) => {
                (format!("ENTRYPOINT of {name} is left out: {program} is no program on this host"), cmd)
            }
            None if matches!(self.image.entrypoint, Some(Form::Shell { .. })) => (
                format!(
                    "`{}` does not run: ENTRYPOINT of {name} has the shell form, which ignores it",
                    cmd.join(" ")
                ),
                entrypoint,
            ),
            None => return self.local(&[entrypoint, cmd].concat()),
        };
        let note = format!("warning: {note}");
        if !notes.contains(&note) {
            notes.push(note);
        }
        self.local(&line)
    }

    /// Adds the variables, the directory and the stop signal to the project, and says what is left out.
    fn finish(self, file: &AppConfig, project: &mut Project) {
        let Self { name, image, paths, missing } = self;
        let mut left_out = Vec::new();
        for (variable, value) in image.env.iter().filter(|(variable, _)| !file.env.contains_key(*variable)) {
            let value = value.as_deref().filter(|_| !HOST_VARIABLES.contains(&variable.as_str()));
            match value.and_then(|value| paths.variable(value)) {
                Some(value) => drop(project.env.insert(variable.clone(), value)),
                None => left_out.push(variable.as_str()),
            }
        }
        // This mode makes Bundler look for gems only where the build has put them.
        if left_out.contains(&"BUNDLE_PATH") && project.env.remove("BUNDLE_DEPLOYMENT").is_some() {
            left_out.push("BUNDLE_DEPLOYMENT");
        }
        let notes = &mut project.notes;
        let mut note = |before: &str, items: Vec<&str>| {
            notes.extend((!items.is_empty()).then(|| format!("{before}: {}", items.join(", "))));
        };
        note(&format!("{name} sets"), project.env.keys().map(String::as_str).collect());
        note(
            &format!("these variables of {name} are left out, because their values need the image"),
            left_out,
        );
        note(
            &format!("no image is built, so these instructions of {name} are left out"),
            image.left_out.into_iter().collect(),
        );
        note(
            "warning: these paths of the image are not on this host",
            missing.iter().map(String::as_str).collect(),
        );
        if paths.directory != project.directory {
            notes.push(format!(
                "the app runs in {}, which {name} copies to its WORKDIR",
                paths.directory.display()
            ));
        }
        project.directory = paths.directory;
        match image.stop_signal.filter(|_| file.kill_signal.is_none()) {
            Some(signal) if skein_machine::signal_number(&signal).is_err() => {
                notes.push(format!(
                    "warning: STOPSIGNAL {signal} of {name} is left out: Skein does not send this signal"
                ));
            }
            signal => project.stop_signal = signal,
        }
    }
}

fn words(form: Option<&Form>) -> Vec<String> {
    match form {
        None => Vec::new(),
        Some(Form::Exec(words)) => words.clone(),
        Some(Form::Shell { shell, line }) if shell.is_empty() => command::shell(line),
        Some(Form::Shell { shell, line }) => [shell.as_slice(), std::slice::from_ref(line)].concat(),
    }
}

/// Whether an entry point is of the kind that starts its arguments as a program, such as `tini --`.
fn is_launcher(entrypoint: &[String]) -> bool {
    let program = entrypoint.first().and_then(|program| program.rsplit('/').next()).unwrap_or_default();
    entrypoint.last().is_some_and(|word| word == "--")
        || program.contains("entrypoint")
        || ["dumb-init", "tini"].contains(&program)
}
