//! Builds a Dockerfile with Docker, Podman or Buildah.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use std::{fs, io};

use anyhow::{Context as _, bail};
use tokio::process::Command;

use crate::out;

/// Names the builder, by its name or its path.
const BUILDER_VARIABLE: &str = "SKEIN_BUILDER";
const INFO_TIMEOUT: Duration = Duration::from_secs(20);

/// The input of a build.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Build {
    pub(crate) context: PathBuf,
    pub(crate) dockerfile: PathBuf,
    pub(crate) ignore_file: Option<PathBuf>,
    pub(crate) target: Option<String>,
    pub(crate) args: BTreeMap<String, String>,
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

impl Build {
    /// Returns the path of an archive in the folder `output`. The builder shows its own progress on stderr.
    pub(super) async fn run(&self, output: &Path, architecture: &str) -> anyhow::Result<PathBuf> {
        let (program, kind) = find().await?;
        out::note(&format!(
            "building {} with {} for linux/{architecture}",
            self.dockerfile.display(),
            program.display()
        ));
        let (id_file, archive, mut build) = (output.join("id"), output.join("image.tar"), self.clone());
        if let Some(ignore_file) = self.ignore_file.as_ref().filter(|_| kind == Kind::Docker) {
            // Docker has no option for it, and reads the file that is named after the Dockerfile.
            build.dockerfile = output.join("Dockerfile");
            for (from, to) in [(&self.dockerfile, "Dockerfile"), (ignore_file, "Dockerfile.dockerignore")] {
                fs::copy(from, output.join(to)).with_context(|| format!("read {}", from.display()))?;
            }
        }
        run(&program, build.arguments(kind, &id_file, architecture)).await.context("the build failed")?;
        let id = fs::read_to_string(id_file).context("read the id of the built image")?;
        run(&program, save_arguments(kind, id.trim(), &archive)).await.context("save the built image")?;
        Ok(archive)
    }

    fn arguments(&self, kind: Kind, id_file: &Path, architecture: &str) -> Vec<OsString> {
        let mut line: Vec<OsString> = vec!["build".into()];
        let mut option = |name: &str, value: OsString| {
            line.push([format!("--{name}=").into(), value].into_iter().collect())
        };
        option("file", self.dockerfile.clone().into());
        option("platform", format!("linux/{architecture}").into());
        option("iidfile", id_file.into());
        self.target.iter().for_each(|target| option("target", target.into()));
        self.args.iter().for_each(|(name, value)| option("build-arg", format!("{name}={value}").into()));
        if kind != Kind::Docker {
            self.ignore_file.iter().for_each(|file| option("ignorefile", file.into()));
            // Otherwise Buildah makes one layer of all steps, and both ignore `SHELL`.
            option("layers", "true".into());
            option("format", "docker".into());
        }
        line.push(self.context.clone().into());
        line
    }
}

fn save_arguments(kind: Kind, id: &str, archive: &Path) -> Vec<OsString> {
    let with_prefix = |prefix: &str| [prefix.into(), OsString::from(archive)].into_iter().collect();
    match kind {
        Kind::Docker => vec!["save".into(), with_prefix("--output="), id.into()],
        Kind::Podman => vec!["save".into(), "--quiet".into(), with_prefix("--output="), id.into()],
        Kind::Buildah => vec!["push".into(), "--quiet".into(), id.into(), with_prefix("docker-archive:")],
    }
}

async fn run(program: &Path, arguments: Vec<OsString>) -> anyhow::Result<()> {
    let mut command = Command::new(program);
    // Stdout is for Skein's own result.
    command.args(arguments).stdin(Stdio::null()).stdout(io::stderr()).kill_on_drop(true);
    let status = command.status().await.with_context(|| format!("run {}", program.display()))?;
    if !status.success() {
        bail!("{} ended with {status}; nothing was changed", program.display());
    }
    Ok(())
}

/// The first builder that works.
async fn find() -> anyhow::Result<(PathBuf, Kind)> {
    if let Some(program) =
        std::env::var_os(BUILDER_VARIABLE).filter(|value| !value.is_empty()).map(PathBuf::from)
    {
        let kind = BUILDERS.iter().find(|(name, _)| program.file_name().is_some_and(|file| file == *name));
        let invalid =
            || format!("{BUILDER_VARIABLE} is {}; name docker, podman or buildah", program.display());
        return Ok((program.clone(), kind.with_context(invalid)?.1));
    }
    let mut problems = String::new();
    for (name, kind) in BUILDERS {
        // This fails when Docker's daemon does not run.
        let info = Command::new(name).arg("info").stdin(Stdio::null()).kill_on_drop(true).output();
        let problem = match tokio::time::timeout(INFO_TIMEOUT, info).await {
            Ok(Ok(output)) if output.status.success() => return Ok((name.into(), kind)),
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
         send the folder without a build with `skein deploy --copy`{problems}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_setting_is_one_argument_in_the_builders_own_spelling() {
        let build = Build {
            context: "/shop".into(),
            dockerfile: "/shop/web.Dockerfile".into(),
            ignore_file: Some("/shop/ignored".into()),
            target: Some("--push".to_owned()),
            args: [("GREETING".to_owned(), "a b; c".to_owned())].into(),
        };
        let line =
            |kind| build.arguments(kind, Path::new("/id"), "arm64").join("|".as_ref()).into_string().unwrap();
        let common = "build|--file=/shop/web.Dockerfile|--platform=linux/arm64|--iidfile=/id|--target=--push|\
                      --build-arg=GREETING=a b; c";
        assert_eq!(line(Kind::Docker), format!("{common}|/shop"));
        assert_eq!(
            line(Kind::Podman),
            format!("{common}|--ignorefile=/shop/ignored|--layers=true|--format=docker|/shop")
        );
    }
}
