//! Builds a Dockerfile with Docker, Podman or Buildah.
//!
//! Docker gets no path outside of the context, and writes no file: its builder may be a container, and Ubuntu's snap has
//! a `/tmp` of its own.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Seek as _};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use serde::Serialize;
use skein_images::local::{Ignore, write_context};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::unix::pipe;
use tokio::process::Command;

use super::ignore_file::{DOCKERIGNORE, read_patterns};
use crate::out;

/// Names the builder, by its name or its path.
const BUILDER_VARIABLE: &str = "SKEIN_BUILDER";
const BUILDKIT_VARIABLE: &str = "DOCKER_BUILDKIT";
/// The builder gets the secrets in variables with this prefix, because other users can read its arguments.
const SECRET_PREFIX: &str = "SKEIN_BUILD_SECRET_";
const INFO_TIMEOUT: Duration = Duration::from_secs(20);
/// How long the last output of a builder is awaited. A process that it has left behind could keep the pipe open.
const LAST_OUTPUT_TIMEOUT: Duration = Duration::from_secs(1);

/// The input of a build. It has no `Debug` output, because it contains secrets.
#[derive(Clone, Serialize)]
pub(crate) struct Build {
    /// Names the image in the builder's own store. Apps with the same input share an image of the cache.
    #[serde(skip)]
    pub(crate) app: String,
    pub(crate) context: PathBuf,
    pub(crate) dockerfile: PathBuf,
    pub(crate) ignore_file: Option<PathBuf>,
    pub(crate) target: Option<String>,
    pub(crate) args: BTreeMap<String, String>,
    pub(crate) secrets: Vec<(String, String)>,
    pub(crate) uses_cache: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Docker,
    Podman,
    Buildah,
}

/// In the order in which they are tried.
const BUILDERS: [(&str, Kind); 3] =
    [("docker", Kind::Docker), ("podman", Kind::Podman), ("buildah", Kind::Buildah)];

struct Builder {
    program: PathBuf,
    kind: Kind,
}

impl Build {
    /// The same build, which no longer depends on how its paths were written.
    pub(super) fn with_real_paths(&self) -> anyhow::Result<Self> {
        let real = |path: &Path| path.canonicalize().with_context(|| format!("find {}", path.display()));
        Ok(Self {
            context: real(&self.context)?,
            dockerfile: real(&self.dockerfile)?,
            ignore_file: self.ignore_file.as_deref().map(real).transpose()?,
            ..self.clone()
        })
    }

    /// Returns the path of an archive in the directory `output`. The builder shows its own progress on stderr.
    pub(super) async fn run(&self, output: &Path, architecture: &str) -> anyhow::Result<PathBuf> {
        let builder = Builder::find().await?;
        let program = builder.program.display();
        out::note(&format!("building {} with {program} for linux/{architecture}", self.dockerfile.display()));
        let patterns = self.ignore_file.as_deref().map(read_patterns).transpose()?;
        if self.context.join(".env").is_file()
            && !Ignore::parse(patterns.as_deref().unwrap_or_default()).excludes(".env".as_ref())
        {
            out::note(&format!(
                "warning: the build can copy .env into the image; leave it out in {DOCKERIGNORE}"
            ));
        }
        let name = format!("localhost/skein/{}", self.app);
        // Another build of the app may run at the same time.
        let tag = format!("{name}:{:016x}", fastrand::u64(..));
        let mut command = builder.build_command(!self.secrets.is_empty()).await?;
        command.args(self.options(builder.kind, &tag, architecture));
        command.envs(
            (0..).zip(&self.secrets).map(|(index, (_, value))| (format!("{SECRET_PREFIX}{index}"), value)),
        );
        self.add_context(&mut command, builder.kind, patterns, output)?;
        builder.run(command, None).await.context("the build failed")?;

        let archive = output.join("image.tar");
        builder.save(&tag, &archive).await.context("save the built image")?;
        // One name for each app keeps its layers for the next build, and lets the builder prune earlier images.
        let latest = format!("{name}:{architecture}");
        if !(builder.succeeds(&["tag", &tag, &latest]).await && builder.succeeds(&["rmi", &tag]).await) {
            out::note(&format!("warning: {program} keeps the image as {tag}"));
        }
        Ok(archive)
    }

    fn options(&self, kind: Kind, tag: &str, architecture: &str) -> Vec<String> {
        let mut line = vec![format!("--platform=linux/{architecture}"), format!("--tag={tag}")];
        line.extend(self.target.iter().map(|target| format!("--target={target}")));
        line.extend(self.args.iter().map(|(name, value)| format!("--build-arg={name}={value}")));
        line.extend(
            (0..)
                .zip(&self.secrets)
                .map(|(index, (id, _))| format!("--secret=id={id},env={SECRET_PREFIX}{index}")),
        );
        if !self.uses_cache {
            line.push("--no-cache".to_owned());
        }
        if kind != Kind::Docker {
            // Otherwise Buildah makes one layer of all steps, and both ignore `SHELL`.
            line.extend(["--layers=true", "--format=docker"].map(str::to_owned));
        }
        line
    }

    /// Adds the Dockerfile, and the context without the files that `patterns` name.
    fn add_context(
        &self,
        command: &mut Command,
        kind: Kind,
        patterns: Option<String>,
        output: &Path,
    ) -> anyhow::Result<()> {
        let with_path = |option: &str, path: &Path| OsString::from_iter([option.as_ref(), path.as_os_str()]);
        match patterns {
            Some(patterns) if kind != Kind::Docker => {
                // The user's file may have another encoding.
                let copy = output.join("ignore");
                fs::write(&copy, patterns).context("write a temporary file")?;
                command.arg(with_path("--ignorefile=", &copy));
            }
            Some(patterns) if !self.is_read_by_docker(&patterns) => {
                let mut archive = tempfile::tempfile_in(output).context("make a temporary file")?;
                let name =
                    write_context(&self.context, &Ignore::parse(&patterns), &self.dockerfile, &mut archive)?;
                archive.rewind().context("read a temporary file")?;
                command.arg(with_path("--file=", &name)).arg("-").stdin(archive);
                return Ok(());
            }
            Some(_) | None => {}
        }
        command.arg(with_path("--file=", &self.dockerfile)).arg(&self.context);
        Ok(())
    }

    /// Docker has no option for an ignore file, and only BuildKit prefers the one that is named after the Dockerfile.
    fn is_read_by_docker(&self, patterns: &str) -> bool {
        fs::read(self.context.join(DOCKERIGNORE)).is_ok_and(|bytes| bytes == patterns.as_bytes())
            && !self.dockerfile.with_added_extension(&DOCKERIGNORE[1..]).exists()
    }
}

impl Builder {
    /// The first builder that works.
    async fn find() -> anyhow::Result<Self> {
        if let Some(program) =
            std::env::var_os(BUILDER_VARIABLE).filter(|value| !value.is_empty()).map(PathBuf::from)
        {
            let kind =
                BUILDERS.iter().find(|(name, _)| program.file_name().is_some_and(|file| file == *name));
            let invalid =
                || format!("{BUILDER_VARIABLE} is {}; name docker, podman or buildah", program.display());
            return Ok(Self { kind: kind.with_context(invalid)?.1, program });
        }
        let mut problems = String::new();
        for (name, kind) in BUILDERS {
            // This fails when Docker's daemon does not run.
            let info = Command::new(name).arg("info").stdin(Stdio::null()).kill_on_drop(true).output();
            let problem = match tokio::time::timeout(INFO_TIMEOUT, info).await {
                Ok(Ok(output)) if output.status.success() => return Ok(Self { program: name.into(), kind }),
                Ok(Ok(output)) => {
                    String::from_utf8_lossy(&output.stderr).lines().next().unwrap_or_default().to_owned()
                }
                Ok(Err(error)) if error.kind() == io::ErrorKind::NotFound => continue,
                Ok(Err(error)) => error.to_string(),
                Err(_) => format!("no answer within {} s", INFO_TIMEOUT.as_secs()),
            };
            problems += &format!("\n  {name} is installed, but `{name} info` fails: {problem}");
        }
        bail!(
            "building the Dockerfile needs Docker, Podman or Buildah: install one of them (such as `apt install buildah`), or \
             send the directory without a build with `skein deploy --copy`{problems}"
        )
    }

    fn command(&self, words: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        // Stdout is for Skein's own result.
        command.args(words).stdin(Stdio::null()).stdout(io::stderr()).kill_on_drop(true);
        command
    }

    /// The beginning of the command that builds an image into the builder's own store.
    async fn build_command(&self, has_secrets: bool) -> anyhow::Result<Command> {
        if self.kind != Kind::Docker {
            return Ok(self.command(&["build"]));
        }
        let is_refused = std::env::var_os(BUILDKIT_VARIABLE).is_some_and(|value| value == "0");
        if !is_refused && self.succeeds(&["buildx", "version"]).await {
            return Ok(self.command(&["buildx", "build", "--load"]));
        }
        // Before version 23, Docker has BuildKit without the plugin, and then lists the options for it.
        let mut help = self.command(&["build", "--help"]);
        let help = help.env(BUILDKIT_VARIABLE, "1").output().await.context("run docker")?;
        let has_buildkit = !is_refused && String::from_utf8_lossy(&help.stdout).contains("--secret");
        ensure!(
            has_buildkit || !has_secrets,
            "--build-secret needs BuildKit; install Docker's plugin buildx"
        );
        let mut command = self.command(&["build"]);
        command.env(BUILDKIT_VARIABLE, if has_buildkit { "1" } else { "0" });
        Ok(command)
    }

    async fn save(&self, tag: &str, archive: &Path) -> anyhow::Result<()> {
        if self.kind == Kind::Buildah {
            let mut command = self.command(&["push", "--quiet", tag]);
            command.arg(OsString::from_iter(["docker-archive:".as_ref(), archive.as_os_str()]));
            return self.run(command, None).await;
        }
        let file = File::create(archive).context("make a temporary file")?;
        self.run(self.command(&["save", tag]), Some(file)).await
    }

    /// Without `stdout`, all output is for the user.
    async fn run(&self, mut command: Command, stdout: Option<File>) -> anyhow::Result<()> {
        let program = self.program.display();
        let status = if out::has_note_listener() {
            relay(command, stdout).await
        } else {
            if let Some(file) = stdout {
                command.stdout(file);
            }
            command.status().await
        };
        let status = status.with_context(|| format!("run {program}"))?;
        ensure!(status.success(), "{program} ended with {status}; nothing was changed");
        Ok(())
    }

    async fn succeeds(&self, words: &[&str]) -> bool {
        self.command(words).output().await.is_ok_and(|output| output.status.success())
    }
}

/// Runs a command, and writes its output as messages. In the daemon of `skein up`, stderr is only a log file.
async fn relay(mut command: Command, stdout: Option<File>) -> io::Result<ExitStatus> {
    let (sender, receiver) = pipe::pipe()?;
    let sender = sender.into_blocking_fd()?;
    command.stderr(sender.try_clone()?).stdout(stdout.map_or_else(|| Stdio::from(sender), Stdio::from));
    let mut child = command.spawn()?;
    // The pipe ends only when the command's copies of it are closed too.
    drop(command);

    let mut output = pin!(async {
        let mut lines = BufReader::new(receiver).split(b'\n');
        while let Some(line) = lines.next_segment().await? {
            out::announce(&String::from_utf8_lossy(&line));
        }
        io::Result::Ok(())
    });
    tokio::select! {
        ended = &mut output => ended?,
        _ = child.wait() => tokio::time::timeout(LAST_OUTPUT_TIMEOUT, output).await.unwrap_or(Ok(()))?,
    }
    child.wait().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_setting_is_one_argument_and_no_argument_has_a_secret() {
        let build = Build {
            app: "shop".into(),
            context: "/shop".into(),
            dockerfile: "/shop/web.Dockerfile".into(),
            ignore_file: None,
            target: Some("--push".to_owned()),
            args: [("GREETING".to_owned(), "a b; c".to_owned())].into(),
            secrets: vec![("TOKEN".to_owned(), "hunter2".to_owned())],
            uses_cache: false,
        };
        let line = |kind| build.options(kind, "t:1", "arm64").join("|");
        let common = "--platform=linux/arm64|--tag=t:1|--target=--push|--build-arg=GREETING=a b; c|\
                      --secret=id=TOKEN,env=SKEIN_BUILD_SECRET_0|--no-cache";
        assert_eq!(line(Kind::Docker), common);
        assert_eq!(line(Kind::Podman), format!("{common}|--layers=true|--format=docker"));
    }
}
