//! Reads what a Dockerfile says about the process of its image, by the rules of the
//! [Dockerfile reference](https://docs.docker.com/reference/dockerfile/). Nothing is built.

mod expand;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path, PathBuf};

use anyhow::{Context as _, bail};
use parse_dockerfile::{Command, Flag, Instruction, Source, UnescapedString};

use self::expand::{Expander, Variables, assignments};

/// The most stages of a Dockerfile. Each stage copies the state of the one from which it starts.
const MAX_STAGES: usize = 200;
/// How many copied files and directories a stage remembers.
const MAX_COPIES: usize = 200;

/// `ENTRYPOINT` or `CMD`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Form {
    Exec(Vec<String>),
    /// A line for the shell. `shell` is empty unless `SHELL` names one.
    Shell {
        shell: Vec<String>,
        line: String,
    },
}

/// A file or directory of the project, and its place in the image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Copied {
    pub(super) in_image: PathBuf,
    pub(super) local: PathBuf,
}

/// The result of a stage.
#[derive(Debug, Clone, Default)]
pub(super) struct Image {
    pub(super) env: Variables,
    pub(super) entrypoint: Option<Form>,
    pub(super) cmd: Option<Form>,
    pub(super) workdir: PathBuf,
    pub(super) stop_signal: Option<String>,
    /// In the order of the instructions.
    pub(super) copies: Vec<Copied>,
    /// The absolute paths that `WORKDIR`, `COPY` and `ADD` create.
    pub(super) created: BTreeSet<PathBuf>,
    /// The instructions that need a build or a container.
    pub(super) left_out: BTreeSet<&'static str>,
}

/// What the platform passes to a build.
#[derive(Debug)]
pub(super) struct BuildOptions<'a> {
    /// The directory from which `COPY` takes files.
    pub(super) context: &'a Path,
    /// The stage that makes the image; by default the last one.
    pub(super) target: Option<&'a str>,
    pub(super) args: BTreeMap<String, String>,
}

/// A stage, with what only later stages inherit.
#[derive(Debug, Clone, Default)]
struct Stage<'a, 't> {
    name: Option<String>,
    image: Image,
    args: Variables,
    shell: Vec<String>,
    /// Whether this stage has a `CMD` of its own.
    has_cmd: bool,
    triggers: Vec<&'a Instruction<'t>>,
}

/// Reads a Dockerfile.
///
/// # Errors
/// When Docker would refuse the file, or it has no stage `options.target`.
pub(super) fn read(text: &str, options: &BuildOptions<'_>) -> anyhow::Result<Image> {
    let dockerfile = parse_dockerfile::parse(text)?;
    if dockerfile.stages().len() > MAX_STAGES {
        bail!("it has more than {MAX_STAGES} stages");
    }
    let escape = dockerfile.parser_directives.escape.as_ref().map_or('\\', |escape| escape.value.value);
    let mut reader =
        Reader { options, expander: Expander::new(escape), global_args: platform_args(), stages: Vec::new() };
    for arg in dockerfile.global_args() {
        let declared = reader.declare(&arg.arguments.value, &[&reader.global_args]).context("ARG")?;
        reader.global_args.extend(declared);
    }
    for parse_dockerfile::Stage { from, instructions, .. } in dockerfile.stages() {
        let base = reader.expander.expand(&from.image.value, &[&reader.global_args]).context("FROM")?;
        let mut stage = base.and_then(|base| reader.stage_named(&base)).cloned().unwrap_or_default();
        stage.name = from.as_.as_ref().map(|(_, name)| name.value.to_lowercase());
        stage.has_cmd = false;
        stage.image.workdir = resolve(Path::new("/"), &stage.image.workdir);
        for instruction in std::mem::take(&mut stage.triggers).into_iter().chain(instructions) {
            reader.apply(instruction, &mut stage)?;
        }
        if options.target.is_some_and(|target| stage.name == Some(target.to_lowercase())) {
            return Ok(stage.image);
        }
        reader.stages.push(stage);
    }
    match options.target {
        Some(target) => bail!("it has no stage {target}, which `build-target` names"),
        None => Ok(reader.stages.pop().context("it has no FROM")?.image),
    }
}

/// The arguments that every build has.
fn platform_args() -> Variables {
    let arch = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
    let values =
        [("OS", "linux".to_owned()), ("ARCH", arch.to_owned()), ("PLATFORM", format!("linux/{arch}"))];
    let of_side = |side| values.clone().map(|(name, value)| (format!("{side}{name}"), Some(value)));
    ["BUILD", "TARGET"].into_iter().flat_map(of_side).collect()
}

struct Reader<'a, 't> {
    options: &'a BuildOptions<'a>,
    expander: Expander,
    global_args: Variables,
    stages: Vec<Stage<'a, 't>>,
}

impl<'a, 't> Reader<'a, 't> {
    fn stage_named(&self, name: &str) -> Option<&Stage<'a, 't>> {
        self.stages.iter().find(|stage| stage.name == Some(name.to_lowercase()))
    }

    fn apply(&self, instruction: &'a Instruction<'t>, stage: &mut Stage<'a, 't>) -> anyhow::Result<()> {
        // A variable of `ENV` hides an argument of the same name.
        let scopes = [&stage.image.env, &stage.args];
        let expand = |text: &UnescapedString<'_>| self.expander.expand(&text.value, &scopes);
        let mut left_out = None;
        match instruction {
            Instruction::Arg(arg) => {
                let declared = self.declare(&arg.arguments.value, &scopes).context("ARG")?;
                stage.args.extend(declared);
            }
            Instruction::Env(env) => {
                let assigned = self.assign(&env.arguments.value, &scopes).context("ENV")?;
                stage.image.env.extend(assigned);
            }
            Instruction::Workdir(workdir) => {
                let path =
                    expand(&workdir.arguments)?.context("WORKDIR has a pattern that Skein does not read")?;
                stage.image.workdir = resolve(&stage.image.workdir, Path::new(&path));
                stage.image.created.insert(stage.image.workdir.clone());
            }
            Instruction::Entrypoint(entrypoint) => {
                stage.image.entrypoint = self.form(&entrypoint.arguments, &stage.shell);
                if !stage.has_cmd {
                    stage.image.cmd = None;
                }
            }
            Instruction::Cmd(cmd) => {
                stage.image.cmd = self.form(&cmd.arguments, &stage.shell);
                stage.has_cmd = true;
            }
            Instruction::Shell(shell) => stage.shell = strings(&shell.arguments),
            Instruction::Stopsignal(signal) => stage.image.stop_signal = expand(&signal.arguments)?,
            Instruction::Copy(copy) => {
                self.copy(&copy.options, &copy.src, &copy.dest, stage).context("COPY")?
            }
            Instruction::Add(add) => self.copy(&add.options, &add.src, &add.dest, stage).context("ADD")?,
            Instruction::Onbuild(trigger) => stage.triggers.push(&trigger.instruction),
            Instruction::Run(_) => left_out = Some("RUN"),
            Instruction::User(_) => left_out = Some("USER"),
            Instruction::Volume(_) => left_out = Some("VOLUME"),
            Instruction::Healthcheck(_) => left_out = Some("HEALTHCHECK"),
            // These have no effect on the process of a Machine.
            Instruction::Expose(_)
            | Instruction::From(_)
            | Instruction::Label(_)
            | Instruction::Maintainer(_)
            | _ => {}
        }
        stage.image.left_out.extend(left_out);
        Ok(())
    }

    /// The values of `ARG name[=default]…`. An argument without a value stays undefined.
    fn declare(&self, text: &str, scopes: &[&Variables]) -> anyhow::Result<Variables> {
        let mut declared = Variables::new();
        for (name, default) in assignments(text, self.expander.escape) {
            let value = match (self.options.args.get(name), default) {
                (Some(given), _) => Some(Some(given.clone())),
                (None, Some(default)) => Some(self.expander.expand(default, scopes)?),
                (None, None) => self.global_args.get(name).cloned(),
            };
            declared.extend(value.map(|value| (name.to_owned(), value)));
        }
        Ok(declared)
    }

    /// The values of `ENV name=value…` or `ENV name value`. They see the variables from before the instruction.
    fn assign(&self, text: &str, scopes: &[&Variables]) -> anyhow::Result<Variables> {
        let mut pairs = assignments(text, self.expander.escape);
        if let Some(&(name, None)) = pairs.first() {
            let rest = text.trim()[name.len()..].trim_start();
            pairs = vec![(name, Some(rest).filter(|rest| !rest.is_empty()))];
        }
        let mut assigned = Variables::new();
        for (name, value) in pairs {
            let value = value.with_context(|| format!("{name} has no value; write NAME=VALUE"))?;
            let name = self.expander.expand(name, scopes)?.filter(|name| !name.is_empty());
            assigned.insert(name.context("a variable has no name")?, self.expander.expand(value, scopes)?);
        }
        Ok(assigned)
    }

    /// `None` for an empty list, which removes the inherited command.
    fn form(&self, command: &Command<'_>, shell: &[String]) -> Option<Form> {
        match command {
            Command::Exec(words) => {
                let words = strings(&words.value);
                words.iter().any(|word| !word.is_empty()).then_some(Form::Exec(words))
            }
            Command::Shell(text) => {
                let is_code = |line: &&str| !line.trim().is_empty() && !line.trim_start().starts_with('#');
                let parts = text.value.lines().filter(is_code).map(str::trim_end);
                let line =
                    parts.map(|part| part.strip_suffix(self.expander.escape).unwrap_or(part)).collect();
                Some(Form::Shell { shell: shell.to_vec(), line })
            }
            _ => None,
        }
    }

    /// Notes where the files of the project that exist on this host would be in the image.
    fn copy(
        &self,
        flags: &[Flag<'_>],
        sources: &[Source<'_>],
        destination: &UnescapedString<'_>,
        stage: &mut Stage<'a, 't>,
    ) -> anyhow::Result<()> {
        let scopes = [&stage.image.env, &stage.args];
        let Some(text) = self.expander.expand(&destination.value, &scopes)? else { return Ok(()) };
        let destination = resolve(&stage.image.workdir, Path::new(&text));
        let is_directory = text.ends_with('/') || text == "." || stage.image.created.contains(&destination);
        let project = [Copied { in_image: "/".into(), local: self.options.context.to_owned() }];
        let available = match flags.iter().find(|flag| flag.name.value == "from") {
            None => &project[..],
            Some(Flag { value, .. }) => {
                let name = value.as_ref().map_or("", |name| &name.value);
                let by_number = || self.stages.get(name.parse::<usize>().ok()?);
                self.stage_named(name).or_else(by_number).map_or(&[][..], |from| &from.image.copies)
            }
        };
        let copies = &mut stage.image.copies;
        for source in sources {
            let Source::Path(source) = source else { continue };
            let Some(source) = self.expander.expand(&source.value, &scopes)? else { continue };
            let source = resolve(Path::new("/"), Path::new(&source));
            for Copied { in_image, local } in available {
                let (local, below) = match (source.strip_prefix(in_image), in_image.strip_prefix(&source)) {
                    (Ok(rest), _) => (resolve(local, rest), Path::new("")),
                    (_, Ok(below)) => (local.clone(), below),
                    _ => continue,
                };
                let into_directory = is_directory && below.as_os_str().is_empty() && local.is_file();
                let below = source.file_name().filter(|_| into_directory).map_or(below, Path::new);
                if local.exists() {
                    copies.push(Copied { in_image: resolve(&destination, below), local });
                }
            }
            copies.drain(..copies.len().saturating_sub(MAX_COPIES));
        }
        if is_directory || !copies.iter().any(|copy| copy.in_image == destination && copy.local.is_file()) {
            stage.image.created.insert(destination);
        }
        Ok(())
    }
}

fn strings(words: &[UnescapedString<'_>]) -> Vec<String> {
    words.iter().map(|word| word.value.to_string()).collect()
}

/// The path that `path` means in the directory `base`, without `.`, `..` and a final slash.
pub(super) fn resolve(base: &Path, path: &Path) -> PathBuf {
    let mut resolved = base.to_owned();
    for component in path.components() {
        match component {
            Component::CurDir => {}
            Component::ParentDir => drop(resolved.pop()),
            Component::Prefix(_) | Component::RootDir | Component::Normal(_) => resolved.push(component),
        }
    }
    resolved
}
