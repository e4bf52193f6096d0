//! `skein machines run`: creates a single Machine outside of any deploy.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, ensure};
use clap::Args;
use fly_toml::split_words;
use skein_api_client::Client;
use skein_api_types::machines::CreateMachine;
use skein_api_types::volumes::VolumeJson;
use skein_model::machine::{EXTERNAL_KEY, Init, MachineConfig, MachineMount, Restart, RestartPolicy};
use skein_model::{AppName, MachineId};

use super::list::table;
use super::ports::{PortArg, services};
use super::size::SizeArgs;
use crate::app_arg::{AppArg, pair};
use crate::ctx::Ctx;
use crate::deploy::local_environment;
use crate::images::ReadyImage;
use crate::start::wait_until_started;
use crate::{egress, out};

/// The arguments of `skein machines run`.
#[derive(Debug, Args)]
pub(crate) struct RunArgs {
    /// The image as with --image, and words that replace its CMD
    #[arg(value_name = "IMAGE", conflicts_with_all = ["image", "external"])]
    words: Vec<String>,
    #[command(flatten)]
    app: AppArg,
    /// The region [default: chosen by Skein]
    #[arg(short, long)]
    region: Option<String>,
    /// A public port: port[:internal port][/tcp[:handler…]]
    #[arg(short, long = "port", value_name = "PORT")]
    ports: Vec<PortArg>,
    /// The Machine's name
    #[arg(short, long)]
    name: Option<String>,
    /// An environment variable of the process
    #[arg(short, long = "env", value_name = "NAME=VALUE", value_parser = pair)]
    env: Vec<(String, String)>,
    /// A metadata entry of the Machine
    #[arg(short, long = "metadata", value_name = "NAME=VALUE", value_parser = pair)]
    metadata: Vec<(String, String)>,
    /// The user that the process runs as: a name, a uid, or uid:gid
    #[arg(long, value_name = "USER", conflicts_with = "external")]
    user: Option<String>,
    /// When the process is restarted: no, always or on-failure
    #[arg(long, value_parser = policy)]
    restart: Option<RestartPolicy>,
    /// Destroys the Machine when its process ends
    #[arg(long)]
    rm: bool,
    #[command(flatten)]
    size: SizeArgs,
    /// A volume, by its id or by the name of a free one, and its path in the Machine
    #[arg(short, long = "volume", value_name = "VOLUME:PATH")]
    volumes: Vec<String>,
    /// Replaces the ENTRYPOINT of the image
    #[arg(long, value_name = "LINE")]
    entrypoint: Option<String>,
    /// Starts the Machine hourly, daily, weekly or monthly
    #[arg(long)]
    schedule: Option<String>,
    /// Keeps the Machine stopped until the node of one of these is dead
    #[arg(long, value_name = "ID", value_delimiter = ',')]
    standby_for: Vec<MachineId>,
    /// Returns without waiting for the start
    #[arg(long)]
    detach: bool,
    /// Creates the Machine without starting it
    #[arg(long)]
    skip_start: bool,
    /// Routes requests to a server that already runs at host:port
    #[arg(long, value_name = "HOST:PORT", conflicts_with = "command")]
    external: Option<String>,
    /// The image: a name in a registry, oci:DIR[:TAG], an archive from `docker save`, or the sample app skein/hello
    #[arg(long, conflicts_with = "external")]
    image: Option<String>,
    /// The process; with an image, it replaces CMD
    #[arg(last = true, required_unless_present_any = ["external", "image", "words"])]
    command: Vec<String>,
}

fn policy(text: &str) -> Result<RestartPolicy, String> {
    match text {
        "no" | "never" => Ok(RestartPolicy::No),
        "always" => Ok(RestartPolicy::Always),
        "on-failure" | "on-fail" => Ok(RestartPolicy::OnFailure),
        _ => Err("write no, always or on-failure".to_owned()),
    }
}

impl RunArgs {
    fn config(&self) -> MachineConfig {
        let mut metadata: BTreeMap<_, _> = self.metadata.iter().cloned().collect();
        if let Some(address) = &self.external {
            metadata.insert(EXTERNAL_KEY.to_owned(), address.clone());
        }
        let mut config = MachineConfig {
            image: self.image.as_ref().or(self.words.first()).cloned().unwrap_or_default(),
            env: self.env.iter().cloned().collect(),
            init: Init {
                exec: self.words.iter().skip(1).chain(&self.command).cloned().collect(),
                ..Init::default()
            },
            metadata,
            services: services(&self.ports),
            restart: Restart { policy: self.restart, ..Restart::default() },
            auto_destroy: self.rm,
            ..MachineConfig::default()
        };
        self.size.apply(&mut config);
        config.rest.extend(self.schedule.clone().map(|schedule| ("schedule".to_owned(), schedule.into())));
        if !self.standby_for.is_empty() {
            config.rest.insert("standbys".to_owned(), serde_json::json!(self.standby_for));
        }
        config
    }

    async fn mounts(&self, client: &Client, app: &AppName) -> anyhow::Result<Vec<MachineMount>> {
        let mut mounts: Vec<MachineMount> = Vec::new();
        for text in &self.volumes {
            let (name, path) = text.split_once(':').context("write --volume VOLUME:PATH")?;
            let is_meant = |volume: &&VolumeJson| {
                let is_free = volume.attached_machine_id.is_none()
                    && mounts.iter().all(|mount| mount.volume != volume.id.as_str());
                let is_there = self
                    .region
                    .as_ref()
                    .zip(volume.region)
                    .is_none_or(|(wanted, region)| region.as_str().eq_ignore_ascii_case(wanted));
                volume.id.as_str() == name || (volume.name.as_str() == name && is_free && is_there)
            };
            let volumes = client.volumes(app).await?;
            let missing =
                || format!("{app} has no free volume {name} there; see `skein volumes list -a {app}`");
            let volume = volumes.iter().find(is_meant).with_context(missing)?.id.to_string();
            mounts.push(MachineMount { volume, path: path.to_owned(), ..MachineMount::default() });
        }
        Ok(mounts)
    }
}

pub(super) async fn run(args: RunArgs, client: &Client, ctx: &Ctx) -> anyhow::Result<()> {
    let mut config = args.config();
    ensure!(
        !config.image.starts_with('.') || Path::new(&config.image).is_file(),
        "`machines run` builds no image; `skein deploy --build-only --push` builds one, and prints its name"
    );
    ensure!(args.entrypoint.is_none() || config.names_image(), "--entrypoint needs an image");
    let app = args.app.clone().name()?;
    config.mounts = args.mounts(client, &app).await?;
    if config.names_image() {
        config.init.entrypoint = split_words(args.entrypoint.as_deref().unwrap_or_default())?;
        let image = ReadyImage::named(client, &config.image, Path::new("")).await?;
        config.image = image.send(client, &app).await?;
        config.init.cmd = std::mem::take(&mut config.init.exec);
    } else if !config.init.exec.is_empty() {
        config.metadata.extend(local_environment(client).await?);
    }
    let RunArgs { name, region, user, skip_start, detach, standby_for, .. } = args;
    let request = CreateMachine {
        name,
        region,
        config: Some(config),
        skip_launch: skip_start,
        user,
        ..CreateMachine::default()
    };
    let created = client.create_machine(&app, &request).await?;
    crate::start::check_standby(client, &created).await?;
    if !skip_start && !detach && standby_for.is_empty() {
        let not_running =
            || format!("Machine {} was created but does not run; see its node's log", created.id);
        wait_until_started(client, &app, &created, true).await.with_context(not_running)?;
    }
    client.barrier().await?;
    egress::warn(client, &app, None).await?;
    let machine = client.machine(&app, &created.id).await?;
    if ctx.json { out::json(&machine) } else { table(&[(app, machine)]).print() }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        args: RunArgs,
    }

    fn config(line: &[&str]) -> Result<MachineConfig, clap::Error> {
        Line::try_parse_from([&["run", "-a", "shop"], line].concat()).map(|line| line.args.config())
    }

    #[test]
    fn command_is_stored_unchanged_in_init_exec() {
        let machine = config(&["-p", "80:3000", "-e", "A=b=c", "--", "node", "-e", "x y"]).unwrap();
        assert_eq!(machine.init.exec, ["node", "-e", "x y"]);
        assert_eq!(machine.env["A"], "b=c");
        assert_eq!(machine.services[0].internal_port, 3000);
    }

    #[test]
    fn external_server_is_stored_in_the_metadata() {
        let machine = config(&["--external", "127.0.0.1:3000", "--port", "80"]).unwrap();
        assert_eq!(machine.metadata["skein_external"], "127.0.0.1:3000");
        assert!(config(&["--external", "127.0.0.1:3000", "--", "node"]).is_err());
    }

    #[test]
    fn run_requires_an_image_or_a_command() {
        assert!(config(&[]).is_err());
        assert!(config(&["--image", "skein/hello"]).is_ok());
        assert!(config(&["--restart", "sometimes", "--", "x"]).is_err());
        assert!(config(&["-e", "novalue", "--", "x"]).is_err());
    }
}
