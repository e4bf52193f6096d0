//! Reads the stage of a Dockerfile that makes an image, and extends a copy of it.

use std::path::Path;

use parse_dockerfile::{Command, Instruction, Source, Stage};

use crate::error::Error;

/// What a Dockerfile says about its image. Variables are not replaced.
#[derive(Debug, Clone, Default)]
pub(crate) struct Dockerfile {
    /// The text up to the end of the stage.
    text: String,
    /// The image on which the stage and its parents build.
    pub(crate) base: String,
    pub(crate) user: Option<String>,
    pub(crate) cmd: Vec<String>,
    pub(crate) has_entrypoint: bool,
    pub(crate) exposed: Vec<u16>,
    /// The positions in `text` of the paths that it takes from the build context.
    sources: Vec<usize>,
    /// Whether a `RUN` mounts the build context.
    pub(crate) mounts_context: bool,
}

impl Dockerfile {
    /// `target` names the stage; by default it is the last one.
    pub(crate) fn parse(path: &Path, text: &str, target: Option<&str>) -> Result<Self, Error> {
        let refuse = |problem: String| Error::File { path: path.to_owned(), problem };
        let readable = without_empty_lists(text);
        let parsed = parse_dockerfile::parse(&readable).map_err(|error| refuse(error.to_string()))?;
        let stages: Vec<_> = parsed.stages().collect();
        let named = |name: &str, before: usize| {
            stages[..before].iter().rposition(|stage| {
                stage.from.as_.as_ref().is_some_and(|(_, own)| own.value.eq_ignore_ascii_case(name))
            })
        };
        let last = match target {
            Some(name) => {
                named(name, stages.len()).ok_or_else(|| refuse(format!("it has no stage {name}")))?
            }
            None => stages.len().checked_sub(1).ok_or_else(|| refuse("it has no FROM".to_owned()))?,
        };
        let end = stages.get(last + 1).map_or(text.len(), |next| next.from.from.span.start);
        let mut file = Self { text: text[..end].trim_end().to_owned(), ..Self::default() };

        let lineage: Vec<usize> =
            std::iter::successors(Some(last), |index| named(&stages[*index].from.image.value, *index))
                .collect();
        file.base = stages[lineage[lineage.len() - 1]].from.image.value.to_string();
        for instruction in lineage.iter().rev().flat_map(|index| stages[*index].instructions) {
            file.apply(instruction);
        }
        for stage in &stages[..=last] {
            file.find_sources(stage);
        }
        Ok(file)
    }

    /// The Dockerfile of an image that is only extended. The name must be [plain](is_plain).
    pub(crate) fn of_image(image: &str) -> Self {
        Self { text: format!("FROM {image}"), base: image.to_owned(), ..Self::default() }
    }

    fn apply(&mut self, instruction: &Instruction<'_>) {
        if let Instruction::User(user) = instruction {
            self.user = Some(user.arguments.value.to_string());
        } else if let Instruction::Entrypoint(_) = instruction {
            self.has_entrypoint = true;
        } else if let Instruction::Expose(expose) = instruction {
            let ports =
                expose.arguments.iter().map(|port| port.value.trim_end_matches("/tcp").parse::<u16>());
            self.exposed.extend(ports.flatten());
        } else if let Instruction::Cmd(cmd) = instruction {
            if let Command::Exec(words) = &cmd.arguments {
                self.cmd = words.value.iter().map(|word| word.value.to_string()).collect();
            } else if let Command::Shell(line) = &cmd.arguments {
                self.cmd = ["/bin/sh", "-c", line.value].map(str::to_owned).into();
            }
        }
    }

    fn find_sources(&mut self, stage: &Stage<'_, '_>) {
        for instruction in stage.instructions {
            let sources = if let Instruction::Copy(copy) = instruction
                && copy.options.iter().all(|flag| flag.name.value != "from")
            {
                &copy.src
            } else if let Instruction::Add(add) = instruction {
                &add.src
            } else {
                if let Instruction::Run(run) = instruction {
                    let mounts = run.options.iter().filter(|flag| flag.name.value == "mount");
                    let is_context = |mount: &str| {
                        (mount.contains("type=bind") || !mount.contains("type=")) && !mount.contains("from=")
                    };
                    self.mounts_context |=
                        mounts.flat_map(|flag| &flag.value).any(|mount| is_context(&mount.value));
                }
                continue;
            };
            for source in sources {
                if let Source::Path(path) = source
                    && !path.value.contains("://")
                    && !path.value.starts_with("git@")
                {
                    let is_quoted = self.text[path.span.start..].starts_with('"');
                    self.sources.push(path.span.start + usize::from(is_quoted));
                }
            }
        }
    }

    /// The text for a build context from which the earlier one is at `below`, which must be [plain](is_plain) and
    /// without spaces.
    pub(crate) fn text_for_context(&self, below: &Path) -> String {
        let mut text = self.text.clone();
        if !below.as_os_str().is_empty() {
            for at in self.sources.iter().rev() {
                text.insert_str(*at, &format!("{}/", below.display()));
            }
        }
        text
    }
}

/// Docker accepts `ENTRYPOINT []` and `CMD []`, and the parser does not. Spaces keep the positions of all other text.
fn without_empty_lists(text: &str) -> String {
    let blank = |line: &str| {
        let compact = line.split_whitespace().collect::<String>().to_ascii_uppercase();
        let is_empty = ["ENTRYPOINT[]", "CMD[]"].contains(&compact.as_str());
        if is_empty { line.replace(|c: char| c.is_ascii_graphic(), " ") } else { line.to_owned() }
    };
    text.split_inclusive('\n').map(blank).collect()
}

/// Whether a path or a name means only itself, in the quotes of a Dockerfile and in an ignore file.
pub(crate) fn is_plain(text: &str) -> bool {
    text.chars().all(|c| c.is_alphanumeric() || " /._-+@:,=~".contains(c))
}
