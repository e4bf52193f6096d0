//! `skein console`: runs a console in a temporary Machine with the app's current release.

use std::process::ExitCode;

use anyhow::Context as _;
use clap::Args;
use fly_toml::split_words;
use skein_api_types::machines::CreateMachine;
use skein_model::MachineId;
use skein_model::machine::{Init, PROCESS_GROUP_KEY};

use crate::app_arg::{AppArg, pair};
use crate::ctx::Ctx;
use crate::deploy::one_off_config;
use crate::signals::Signals;
use crate::start::wait_until_started;
use crate::{config, out, releases, ssh};

/// The Machine ends by itself after this many seconds, in case this command is killed.
const LIFETIME_SECONDS: &str = "86400";

/// The arguments of `skein console`.
#[derive(Debug, Args)]
pub(crate) struct ConsoleArgs {
    #[command(flatten)]
    app: AppArg,
    /// The command [default: `console_command`, or a shell]
    #[arg(short = 'C', long)]
    command: Option<String>,
    /// Uses this Machine instead of a temporary one
    #[arg(long, value_name = "ID", conflicts_with_all = ["region", "env"])]
    machine: Option<MachineId>,
    /// The user in the Machine, as USER[:GROUP] [default: root in an image]
    #[arg(short, long)]
    user: Option<String>,
    /// The region of the temporary Machine
    #[arg(short, long)]
    region: Option<String>,
    /// An environment variable of the temporary Machine
    #[arg(short, long = "env", value_name = "NAME=VALUE", value_parser = pair)]
    env: Vec<(String, String)>,
}

pub(crate) async fn run(args: ConsoleArgs, ctx: &Ctx) -> anyhow::Result<ExitCode> {
    let client = ctx.client()?;
    let path = args.app.config_path();
    let app = args.app.name()?;
    let place = |machine| ssh::Place { app: app.clone(), machine, user: args.user.clone() };
    let file = (args.command.is_none() && path.exists())
        .then(|| config::load_valid_with_notes(&path))
        .transpose()?;
    let line = args.command.or_else(|| Some(file?.0.kept.get("console_command")?.as_str()?.to_owned()));
    let words = split_words(&line.unwrap_or_default())?;
    if let Some(id) = args.machine {
        return ssh::console(&client, &place(id), words, None).await;
    }
    let group = releases::current_target(&client, &app)
        .await?
        .groups
        .into_values()
        .next()
        .context("the app has no process group")?;
    let mut config = one_off_config(
        &group.config,
        Init { exec: vec!["sleep".to_owned(), LIFETIME_SECONDS.to_owned()], ..Init::default() },
    );
    config.metadata.remove("fly_platform_version");
    config.metadata.insert(PROCESS_GROUP_KEY.to_owned(), "fly_app_console".to_owned());
    config.env.extend(args.env);
    config.auto_destroy = true;
    let mut signals = Signals::new()?;
    let machine = client
        .create_machine(
            &app,
            &CreateMachine { region: args.region, config: Some(config), ..CreateMachine::default() },
        )
        .await?;
    out::note(&format!("Machine {} was created in {} for this console", machine.id, machine.region));
    let session = async {
        wait_until_started(&client, &app, &machine, false).await?;
        ssh::console(&client, &place(machine.id), words, None).await
    };
    let result = tokio::select! {
        result = session => result,
        _ = signals.next() => Ok(ExitCode::FAILURE),
    };
    client.destroy_machine(&app, &machine.id, true).await.context("destroy the console's Machine")?;
    result
}
