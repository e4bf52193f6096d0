//! What a release needs of the `fly.toml` besides the configurations of Machines: options, mounts, the release command
//! and machine checks.

use std::path::Path;

use anyhow::ensure;
use clap::Args;
use fly_toml::{AppConfig, GoDuration, Mount};
use serde_json::Value;
use skein_api_client::Client;
use skein_api_types::StatusJson;
use skein_api_types::releases::{Group, GroupMount, Groups, Options, Pace, ReleaseCommand, Scope, Strategy};
use skein_model::machine::{
    EXTERNAL_KEY, Init, MachineConfig, PROCESS_GROUP_KEY, Restart, RestartPolicy, StopConfig,
};
use skein_model::{AppName, MachineId, ProcessGroup};
use skein_releases::RELEASE_GROUP;
use skein_releases::target::SCALED_KEY;

use super::plan::Configs;
use crate::images::{ImageCache, ReadyImage};
use crate::out::Confirmed;
use crate::period::duration;

/// The options of `skein deploy` that say how Machines are replaced.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct RolloutArgs {
    /// rolling, immediate, canary or bluegreen [default: that of [deploy], or rolling]
    #[arg(long)]
    strategy: Option<Strategy>,
    /// The Machines of a group that are updated at once: a share below 1, or a number [default: 0.33]
    #[arg(long, value_name = "SHARE")]
    max_unavailable: Option<f64>,
    /// The time that a Machine may take to become healthy [default: 5m]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    wait_timeout: Option<GoDuration>,
    /// The time that the release command may take [default: 5m]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    release_command_timeout: Option<GoDuration>,
    /// Does not run the release command
    #[arg(long)]
    skip_release_command: bool,
    /// Leaves the Machines of a failed deploy as they are
    #[arg(long)]
    no_rollback: bool,
    /// The time for requests in flight before a Machine stops, if another one serves [default: 30s]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    drain_timeout: Option<GoDuration>,
    /// Deploys only to the Machines in these regions
    #[arg(long, value_name = "REGIONS", value_delimiter = ',')]
    only_regions: Vec<String>,
    /// Leaves the Machines in these regions as they are
    #[arg(long, value_name = "REGIONS", value_delimiter = ',')]
    exclude_regions: Vec<String>,
    /// Deploys only to these Machines
    #[arg(long, value_name = "IDS", value_delimiter = ',')]
    only_machines: Vec<MachineId>,
    /// Deploys only to these process groups
    #[arg(long, value_name = "GROUPS", value_delimiter = ',')]
    process_groups: Vec<ProcessGroup>,
    /// Gives no group or region further Machines
    #[arg(long)]
    update_only: bool,
    /// Returns once the release has begun, without its result
    #[arg(long)]
    pub(super) detach: bool,
    #[command(flatten)]
    pub(super) confirmed: Confirmed,
}

impl RolloutArgs {
    pub(super) fn scope(&self) -> Scope {
        let Self { only_regions, exclude_regions, only_machines, process_groups, update_only, .. } =
            self.clone();
        Scope { only_regions, exclude_regions, only_machines, process_groups, update_only }
    }

    /// Refuses options that nodes of an earlier version would ignore.
    pub(super) fn check_support(&self, status: &StatusJson) -> anyhow::Result<()> {
        ensure!(
            status.has_rollouts || self.scope() == Scope::default(),
            "a deploy can be limited only once every node is upgraded"
        );
        ensure!(
            status.has_rollouts || self.drain_timeout.is_none(),
            "--drain-timeout works only once every node is upgraded"
        );
        ensure!(status.has_releases || !self.detach, "--detach works only once every node is upgraded");
        Ok(())
    }

    /// `command` is the configuration of the release command's Machine.
    pub(super) fn options(
        &self,
        file: &AppConfig,
        command: Option<MachineConfig>,
        region: Option<String>,
    ) -> anyhow::Result<Options> {
        let of_file =
            file.deploy.strategy.as_deref().filter(|name| !name.is_empty()).map(str::parse).transpose();
        let command = command.filter(|_| !self.skip_release_command).map(|mut config| {
            config.env.insert("RELEASE_COMMAND".to_owned(), "1".to_owned());
            let timeout = self.release_command_timeout.or(file.deploy.release_command_timeout);
            ReleaseCommand {
                line: file.deploy.release_command.clone().unwrap_or_default(),
                config,
                region,
                timeout,
            }
        });
        let usual = Pace {
            strategy: of_file.map_err(anyhow::Error::msg)?.unwrap_or_default(),
            max_unavailable: file.deploy.max_unavailable,
        };
        Ok(Options {
            usual_pace: Some(usual),
            drain_timeout: self.drain_timeout,
            strategy: self.strategy.unwrap_or(usual.strategy),
            max_unavailable: self.max_unavailable.or(file.deploy.max_unavailable),
            wait_timeout: self
                .wait_timeout
                .or(file.deploy.wait_timeout)
                .filter(|timeout| !timeout.0.is_zero()),
            no_rollback: self.no_rollback,
            release_command: command,
        })
    }
}

pub(super) fn groups(configs: Configs, file: &AppConfig) -> Groups {
    let mount = |Mount { source, destination, size_gb, snapshot_retention_days }| GroupMount {
        source,
        destination,
        size_gb,
        snapshot_retention_days,
    };
    let group = |(name, config): (ProcessGroup, MachineConfig)| {
        let mounts = file.mounts(name.as_str()).into_iter().map(mount).collect();
        let checks = file
            .machine_checks(name.as_str())
            .into_iter()
            .map(|check| machine_check(&config, check))
            .collect();
        (name, Group { config, mounts, checks })
    };
    configs.into_iter().map(group).collect()
}

/// Pulls the images of machine checks, and lets groups keep the sizes of `skein scale` unless the file states one.
pub(super) async fn complete(
    client: &Client,
    app: &AppName,
    groups: &mut Groups,
    cache: Option<&ImageCache>,
) -> anyhow::Result<()> {
    let current = client.releases(app).await?.into_iter().find(|release| release.is_current);
    let mut before = match current {
        Some(current) => client.release_target(app, current.number).await?.groups,
        None => Groups::new(),
    };
    for (name, Group { config, checks, .. }) in groups {
        let scaled = before
            .remove(name)
            .map(|group| group.config)
            .filter(|config| config.metadata.contains_key(SCALED_KEY));
        if let Some(scaled) = scaled.filter(|_| config.guest.is_none()) {
            config.guest = scaled.guest;
            config.metadata.insert(SCALED_KEY.to_owned(), "true".to_owned());
        }
        for check in checks.iter_mut().filter(|check| check.names_image() && check.image != config.image) {
            let image = ReadyImage::named_or_cached(client, &check.image, Path::new(""), cache).await?;
            check.image = image.send(client, app).await?;
        }
    }
    Ok(())
}

fn machine_check(config: &MachineConfig, check: &Value) -> MachineConfig {
    let words = |key: &str| -> Vec<String> { serde_json::from_value(check[key].clone()).unwrap_or_default() };
    let entrypoint = words("entrypoint");
    let mut cmd = words("command");
    // The platform's own examples give a whole line as the only word.
    if let ([], [line]) = (entrypoint.as_slice(), cmd.as_slice()) {
        cmd = super::command::shell(line);
    }
    let mut config = one_off_config(config, Init { entrypoint, cmd, ..Init::default() });
    let of_app = config.stop_config.take().unwrap_or_default();
    config.stop_config = Some(StopConfig {
        signal: check["kill_signal"]
            .as_str()
            .filter(|name| !name.is_empty())
            .map(str::to_owned)
            .or(of_app.signal),
        timeout: serde_json::from_value(check["kill_timeout"].clone()).ok().or(of_app.timeout),
    });
    if let Some(image) = check["image"].as_str().filter(|image| !image.is_empty()) {
        image.clone_into(&mut config.image);
        config.metadata.remove(skein_model::machine::DIRECTORY_KEY);
        config.metadata.remove(skein_machine::privileged::USER_KEY);
    }
    config
}

/// The configuration of a Machine that runs one command: that of the app's Machines without services, checks and volumes.
pub(crate) fn one_off_config(config: &MachineConfig, init: Init) -> MachineConfig {
    let mut one_off = MachineConfig {
        init,
        services: Vec::new(),
        checks: Default::default(),
        mounts: Vec::new(),
        restart: Restart { policy: Some(RestartPolicy::No), ..Restart::default() },
        ..config.clone()
    };
    one_off.metadata.insert(PROCESS_GROUP_KEY.to_owned(), RELEASE_GROUP.to_owned());
    // The command needs a process, also if the app is a server that runs already.
    one_off.metadata.remove(EXTERNAL_KEY);
    one_off.rest.remove("statics");
    one_off
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machine_check_stops_by_its_own_settings_or_by_those_of_the_app() {
        use serde_json::{from_value, json};
        let app = from_value(json!({"stop_config": {"signal": "SIGTERM", "timeout": "9s"}})).unwrap();
        for (check, expected) in [
            (json!({"kill_signal": "SIGUSR1"}), json!({"signal": "SIGUSR1", "timeout": "9s"})),
            (json!({"kill_signal": "", "kill_timeout": "2s"}), json!({"signal": "SIGTERM", "timeout": "2s"})),
        ] {
            assert_eq!(machine_check(&app, &check).stop_config, from_value(expected).unwrap(), "{check}");
        }
    }

    #[test]
    fn release_command_has_the_environment_but_no_services() {
        let config: MachineConfig = serde_json::from_value(serde_json::json!({
            "env": {"A": "b"}, "init": {"exec": ["node"]}, "services": [{"internal_port": 80}],
            "mounts": [{"volume": "vol_1", "path": "/data"}],
            "metadata": {"fly_process_group": "app", "skein_external": "127.0.0.1:3000"},
        }))
        .unwrap();
        let release = one_off_config(&config, Init { exec: vec!["bin/rails".into()], ..Init::default() });
        assert_eq!((release.init.exec[0].as_str(), release.env["A"].as_str()), ("bin/rails", "b"));
        assert!(release.services.is_empty() && release.mounts.is_empty());
        assert!(!release.metadata.contains_key(EXTERNAL_KEY));
        assert_eq!(release.process_group().as_str(), RELEASE_GROUP);
    }
}
