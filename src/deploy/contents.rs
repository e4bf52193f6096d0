//! Prepares what the Machines of a deploy run: commands in a directory, or an image, with `[[files]]` and `[[statics]]`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use fly_toml::{AppConfig, Runtime};
use skein_api_client::Client;
use skein_api_types::StatusJson;
use skein_app_config::stated_guest;
use skein_machine::APP_DIRECTORY;
use skein_machine::privileged::USER_KEY;
use skein_model::AppName;
use skein_model::machine::{DIRECTORY_KEY, ImageRef, Init, MachineConfig, MachineJson};
use skein_node::host_id;

use super::args::Deploy;
use super::environment::environment_in;
use super::origin::{self, DeployCircumstances, Origin};
use super::plan::{self, Configs};
use super::project::Project;
use super::sources::Sources;
use super::{guest_files, release};
use crate::images::{self, Build, ReadyImage, ignore_file};
use crate::out;

/// Stands for the image in a configuration until the cluster has it.
const UNSENT_IMAGE: &str = "unsent";

pub(super) struct Contents {
    origin: Origin,
    pub(super) configs: Configs,
    /// The configuration of the release command's Machine.
    pub(super) release: Option<MachineConfig>,
    /// The directory of the commands.
    directory: PathBuf,
    /// Whether the user could have chosen an image instead of the directory on this host.
    has_choice: bool,
}

impl Contents {
    /// Reads the app's directory. `existing` are the app's Machines.
    ///
    /// # Errors
    /// When there is nothing to run, or the API would refuse a configuration.
    pub(super) async fn plan(
        client: &Client,
        status: &StatusJson,
        deploy: &Deploy,
        sources: Sources<'_>,
        existing: &[MachineJson],
    ) -> anyhow::Result<Self> {
        let is_local = status.computer.is_some() && status.computer == host_id::read();
        let project =
            if deploy.external.is_some() { Project::external(sources) } else { Project::read(sources) };
        let origin = origin_of(status, deploy, sources, project.as_ref().ok(), (is_local, existing))?;
        if matches!(origin, Origin::Build | Origin::Image) {
            return Self::of_image(origin, sources);
        }
        let mut project = project.map_err(|error| match images::architecture(status) {
            Err(refusal) if names_image(sources.file) || sources.dockerfile().is_some() => {
                anyhow::anyhow!("{error:#}\n{refusal}")
            }
            Ok(_) | Err(_) => error,
        })?;
        project.notes.iter().for_each(|note| out::note(note));
        let directory = project.directory.clone();
        let is_copy = origin == Origin::Copy;
        let metadata =
            if is_copy && !is_local { BTreeMap::new() } else { environment_in(client, &directory).await? };
        if is_copy && !metadata.contains_key(DIRECTORY_KEY) {
            project.move_to(APP_DIRECTORY);
        }
        let mut configs = plan::configs(sources.file, &project, deploy.external.as_deref())?;
        for (group, config) in configs.iter_mut().filter(|(_, config)| !config.init.exec.is_empty()) {
            config.metadata.extend(metadata.clone());
            if is_copy {
                UNSENT_IMAGE.clone_into(&mut config.image);
                config.guest = stated_guest(sources.file, group.as_str());
            }
        }
        if status.image_architecture.is_some() && deploy.external.is_none() {
            guest_files::add_statics(&mut configs, sources.file, &project.guest_paths);
        }
        match is_copy {
            true => guest_files::add_files(&mut configs, sources)?,
            false if sources.file.kept.contains_key("files") => {
                out::note(
                    "warning: [[files]] are written only into an image or a packed directory: use --build or --copy",
                );
            }
            false => {}
        }
        if sources.file.skein.user.is_some() {
            out::note("warning: `user` of [skein] applies only to an image: add runtime = \"image\" there");
        }
        let release = configs.values().next().zip(project.release_command).map(|(config, exec)| {
            let mut release = release::one_off_config(config, Init { exec, ..Init::default() });
            release.metadata.extend(metadata);
            release.image = if is_copy { UNSENT_IMAGE.to_owned() } else { String::new() };
            release
        });
        let has_choice = !is_copy && !project.commands.is_empty() && images::architecture(status).is_ok();
        Ok(Self { origin, configs, release, directory, has_choice })
    }

    fn of_image(origin: Origin, sources: Sources<'_>) -> anyhow::Result<Self> {
        let mut file = sources.file.clone();
        file.build.image = Some(UNSENT_IMAGE.to_owned());
        if file.experimental.cmd.is_empty() {
            file.experimental.cmd = sources.command.to_vec();
        }
        let project = Project::external(sources)?;
        let mut configs = plan::configs(&file, &project, None)?;
        if !sources.command.is_empty() && configs.values().all(|config| config.init.cmd != sources.command) {
            out::note(&format!(
                "the command given is not used: {} says what the app runs",
                sources.config.display()
            ));
        }
        for (group, config) in &mut configs {
            config.guest = stated_guest(&file, group.as_str());
            config.metadata.extend(file.skein.user.clone().map(|user| (USER_KEY.to_owned(), user)));
        }
        guest_files::add_statics(&mut configs, &file, &BTreeMap::new());
        guest_files::add_files(&mut configs, sources)?;
        let entrypoint = file.experimental.entrypoint;
        let release = configs.values().next().zip(project.release_command);
        let release = release.map(|(config, cmd)| {
            release::one_off_config(config, Init { entrypoint, cmd, ..Init::default() })
        });
        Ok(Self { origin, configs, release, directory: project.directory, has_choice: false })
    }

    /// The line that names the other ways to deploy, if one of them may suit the app better.
    pub(super) fn hint(&self, sources: Sources<'_>, machines: usize) -> Option<String> {
        let situation = match (sources.dockerfile(), machines) {
            (Some(_), _) => "the app runs in its directory, without an image".to_owned(),
            (None, 2..) => format!("{machines} Machines share the app's directory"),
            (None, _) => return None,
        };
        self.has_choice.then(|| {
            format!(
                "{situation}; --build runs a Dockerfile's image, and --copy gives each Machine its own files"
            )
        })
    }

    /// Builds, packs or reads the image. This changes nothing in the cluster. `architectures` are those of a build.
    pub(super) async fn make_image(
        &self,
        client: &Client,
        app: &AppName,
        deploy: &Deploy,
        sources: Sources<'_>,
        architectures: BTreeSet<String>,
    ) -> anyhow::Result<Option<ReadyImage>> {
        let options = sources.build_args;
        let cache = deploy.image_cache.as_ref();
        let image = match self.origin {
            Origin::InPlace => None,
            Origin::Copy => {
                let ignore = ignore_file::for_directory(
                    &self.directory,
                    sources.directory,
                    sources.ignore_file().as_deref(),
                )?;
                Some(ReadyImage::pack(self.directory.clone(), ignore).await?)
            }
            Origin::Build => {
                let build = Build {
                    app: app.to_string(),
                    context: sources.directory.to_owned(),
                    dockerfile: dockerfile_to_build(sources)?,
                    ignore_file: sources.ignore_file(),
                    target: sources.build_target().map(str::to_owned),
                    args: sources.all_build_args(),
                    secrets: options.secrets()?,
                    uses_cache: !options.no_cache,
                };
                Some(ReadyImage::build(&build, architectures, cache).await?)
            }
            Origin::Image => {
                let name = sources.file.build.image.as_deref().context("invariant: an image is named")?;
                let directory = match deploy.image {
                    Some(_) => deploy.directory.clone().unwrap_or_default(),
                    None => sources.beside_config(""),
                };
                Some(ReadyImage::named_or_cached(client, name, &directory, cache).await?)
            }
        };
        if self.origin == Origin::Image && options.asks_for_build() {
            out::note("nothing is built, because an image is named; --build builds the Dockerfile instead");
        }
        if options.label()?.is_some() && !matches!(image, Some(ReadyImage::Local { .. })) {
            out::note("--image-label has no effect, because no image is uploaded");
        }
        Ok(image)
    }

    /// Brings the image into the app, and puts its name into the configurations.
    pub(super) async fn send_image(
        &mut self,
        client: &Client,
        app: &AppName,
        image: &ReadyImage,
        label: Option<&str>,
    ) -> anyhow::Result<()> {
        let name = image.send_as(client, app, label).await?;
        let configs = self.configs.values_mut().chain(&mut self.release);
        configs
            .filter(|config| config.image == UNSENT_IMAGE)
            .for_each(|config| config.image.clone_from(&name));
        Ok(())
    }
}

fn names_image(file: &AppConfig) -> bool {
    file.build.image.as_ref().is_some_and(|image| !image.is_empty() && !ImageRef::parse(image).is_builtin())
}

fn origin_of(
    status: &StatusJson,
    deploy: &Deploy,
    sources: Sources<'_>,
    project: Option<&Project>,
    (is_local, existing): (bool, &[MachineJson]),
) -> anyhow::Result<Origin> {
    // The sample app and a server that runs already need no files.
    let needs_no_files = project.is_some_and(|project| project.commands.is_empty());
    let options = sources.build_args;
    let names_image = names_image(sources.file);
    let demanded = match sources.file.skein.runtime.unwrap_or_default() {
        Runtime::Image if names_image => Some(Origin::Image),
        Runtime::Image if !needs_no_files => Some(Origin::Build),
        Runtime::Image | Runtime::Auto => None,
    };
    // A Procfile or `package.json` beside an app that names an image may be that of another app.
    let is_meant = |project: &&Project| !(names_image && project.has_found_command);
    match (deploy.origin.or(demanded), images::architecture(status)) {
        (None | Some(Origin::Image | Origin::Copy), _) if needs_no_files => Ok(Origin::InPlace),
        (Some(_), Err(refusal)) => Err(refusal),
        (Some(origin), Ok(_)) => Ok(origin),
        (None, Err(refusal)) if options.build_only => Err(refusal),
        (None, Err(_)) => Ok(Origin::InPlace),
        (None, Ok(_)) if options.asks_for_build() || options.build_only => {
            Ok(origin::choose(DeployCircumstances {
                names_image,
                has_dockerfile: sources.dockerfile().is_some() || options.asks_for_build(),
                ..DeployCircumstances::default()
            }))
        }
        (None, Ok(_)) => Ok(origin::choose(DeployCircumstances {
            is_local,
            has_commands: project.is_some(),
            has_programs: project.filter(is_meant).is_some_and(|project| project.has_programs(sources.file)),
            has_run_in_place: existing.iter().any(origin::runs_in_place),
            names_image,
            has_dockerfile: sources.dockerfile().is_some(),
        })),
    }
}

fn dockerfile_to_build(sources: Sources<'_>) -> anyhow::Result<PathBuf> {
    match (sources.build_setting("dockerfile"), sources.dockerfile()) {
        (Some(url), _) if url.contains("://") => {
            bail!("Skein does not download the Dockerfile {url}; save it, and name the file")
        }
        (_, Some(path)) if Path::is_file(&path) => Ok(path),
        (_, Some(path)) => {
            bail!("{}, which {} names, does not exist", path.display(), sources.dockerfile_setting())
        }
        (_, None) => {
            bail!(
                "{} has no Dockerfile to build; --copy sends the directory as it is",
                sources.directory.display()
            )
        }
    }
}
