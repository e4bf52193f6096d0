//! `skein secrets`: manages the secrets of an app, which its Machines get as environment variables. The values can't be
//! read back.

mod env_file;

use std::collections::BTreeMap;
use std::io::Read as _;

use anyhow::{Context as _, bail};
use clap::{Args, Subcommand};
use skein_api_client::Client;
use skein_model::SecretName;

use super::app_arg::AppArg;
use super::ctx::Ctx;
use super::out::{self, Table};
use super::restart::{restart_app, stage_secrets};
use super::text;

/// The limit for a file or for standard input, in bytes.
const MAX_INPUT_BYTES: u64 = 4 << 20;

/// The subcommands of `skein secrets`.
#[derive(Debug, Subcommand)]
pub(crate) enum SecretsCommand {
    /// Sets secrets and restarts the app's Machines; undoes that if a Machine fails
    Set {
        #[command(flatten)]
        change: Change,
        /// NAME=VALUE; with NAME=- the value is read from standard input
        #[arg(required = true, value_name = "NAME=VALUE")]
        secrets: Vec<String>,
    },
    /// Removes secrets and restarts the app's Machines; undoes that if a Machine fails
    Unset {
        #[command(flatten)]
        change: Change,
        /// The names of the secrets
        #[arg(required = true, value_name = "NAME")]
        names: Vec<SecretName>,
    },
    /// Lists secrets, without their values
    #[command(visible_alias = "ls")]
    List {
        #[command(flatten)]
        app: AppArg,
    },
    /// Sets secrets from standard input, as lines NAME=VALUE
    Import {
        #[command(flatten)]
        change: Change,
    },
    /// Applies the secrets that were set with --stage: restarts running Machines and stops suspended ones
    Deploy {
        #[command(flatten)]
        app: AppArg,
    },
}

/// The options of the commands that change secrets.
#[derive(Debug, Args)]
pub(crate) struct Change {
    #[command(flatten)]
    app: AppArg,
    /// Leaves the Machines as they are; they get the change at their next restart
    #[arg(long)]
    stage: bool,
}

pub(crate) async fn run(command: SecretsCommand, ctx: &Ctx) -> anyhow::Result<()> {
    let client = ctx.client()?;
    match command {
        SecretsCommand::Set { change, secrets } => {
            let values = secrets.iter().map(|text| pair(text, read_stdin)).collect::<anyhow::Result<_>>()?;
            apply(&client, change, values).await
        }
        SecretsCommand::Import { change } => {
            let env_file::EnvFile { values, warnings } = env_file::parse(&read_stdin()?)?;
            warnings.iter().for_each(|warning| out::note(warning));
            if values.is_empty() {
                bail!("there are no lines NAME=VALUE on standard input");
            }
            apply(&client, change, values.into_iter().map(|(name, value)| (name, Some(value))).collect())
                .await
        }
        SecretsCommand::Unset { change, names } => {
            apply(&client, change, names.into_iter().map(|name| (name.to_string(), None)).collect()).await
        }
        SecretsCommand::List { app } => {
            let secrets = client.secrets(&app.name()?).await?.secrets;
            if ctx.json {
                return out::json(&secrets);
            }
            let mut table = Table::new(&["NAME", "DIGEST", "CREATED"]);
            for secret in secrets {
                table.row([secret.name.to_string(), secret.digest, secret.created_at]);
            }
            table.print()
        }
        SecretsCommand::Deploy { app } => restart_app(&client, &app.name()?, BTreeMap::new()).await,
    }
}

async fn apply(
    client: &Client,
    change: Change,
    values: BTreeMap<String, Option<String>>,
) -> anyhow::Result<()> {
    let app = change.app.name()?;
    let names: Vec<String> = values.keys().cloned().collect();
    if change.stage {
        stage_secrets(client, &app, values).await?;
    } else {
        restart_app(client, &app, values).await?;
    }
    out::note(&format!("{}: the secrets of {app} are changed", names.join(", ")));
    if change.stage {
        out::note(&format!("Machines get them at their next restart: `skein secrets deploy -a {app}`"));
    }
    Ok(())
}

fn read_stdin() -> anyhow::Result<String> {
    read_text(std::io::stdin(), "standard input")
}

/// Reads the lines `NAME=VALUE` of a file.
pub(crate) fn read_file(path: &std::path::Path) -> anyhow::Result<BTreeMap<String, String>> {
    let env_file::EnvFile { values, warnings } =
        env_file::parse(&read_text(std::fs::File::open(path)?, "the file")?)?;
    warnings.iter().for_each(|warning| out::note(warning));
    Ok(values)
}

fn read_text(input: impl std::io::Read, what: &str) -> anyhow::Result<String> {
    let mut bytes = Vec::new();
    input.take(MAX_INPUT_BYTES + 1).read_to_end(&mut bytes).with_context(|| format!("read {what}"))?;
    if bytes.len() as u64 > MAX_INPUT_BYTES {
        bail!("{what} has more than {MAX_INPUT_BYTES} bytes");
    }
    text::decode(&bytes).with_context(|| format!("{what} is not text in UTF-8 or UTF-16"))
}

/// Parses `NAME=VALUE`. Error messages never contain the value.
fn pair(
    text: &str,
    read: impl FnOnce() -> anyhow::Result<String>,
) -> anyhow::Result<(String, Option<String>)> {
    let Some((name, value)) = text.split_once('=') else {
        bail!("write NAME=VALUE; one of the arguments has no =");
    };
    let name: SecretName = name.parse()?;
    let value =
        if value == "-" { read()?.trim_end_matches(['\r', '\n']).to_owned() } else { value.to_owned() };
    Ok((name.to_string(), Some(value)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_value_is_taken_literally_or_from_standard_input() {
        let input = || Ok("line 1\nline 2\n".to_owned());
        let value = |text| pair(text, input).unwrap().1.unwrap();
        assert_eq!(value("A=b=c d"), "b=c d");
        assert_eq!(value("A="), "");
        assert_eq!(value("A=-"), "line 1\nline 2");
        let error = pair("hunter2", input).unwrap_err().to_string();
        assert!(!error.contains("hunter2"), "{error}");
        assert!(pair("1A=x", input).is_err());
    }
}
