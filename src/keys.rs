//! `skein keys`: replaces the cluster's own keys.

use clap::Subcommand;
use skein_api_types::servers::RotatedJson;
use skein_model::facts::Source;
use skein_model::id::quote_wildcard;

use crate::contexts::Contexts;
use crate::ctx::Ctx;
use crate::out::{self, Confirmed, Table};

#[derive(Debug, Subcommand)]
pub(crate) enum KeysCommand {
    /// Replaces the data key and the cluster's CAs, and lists the secrets and certificates to change. Remove a stolen server first
    Rotate {
        #[command(flatten)]
        confirmed: Confirmed,
    },
}

pub(crate) async fn run(KeysCommand::Rotate { confirmed }: KeysCommand, ctx: &Ctx) -> anyhow::Result<()> {
    let client = ctx.client()?;
    let cluster = client.status().await?.cluster;
    let nodes = client.nodes().await?;
    let names: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
    let consequence = format!("New keys go to {}. Other users have to log in again.", names.join(", "));
    if !confirmed.confirm_irreversible(&consequence)? {
        return Ok(());
    }
    let rotated = client.rotate_keys().await?;
    let directory = ctx.config_root();
    if Contexts::load(directory.as_deref())?.contexts.values().any(|context| context.cluster == cluster) {
        Contexts::change(directory.as_deref(), |file| {
            let pinned = file
                .contexts
                .values_mut()
                .filter(|context| context.cluster == cluster && context.authority.is_some());
            pinned.for_each(|context| context.authority = Some(rotated.authority.clone()));
            Ok(())
        })?;
    }
    if ctx.json {
        return out::json(&rotated);
    }
    out::note("the cluster has new keys. If a server was stolen, its thief still has these:");
    table(&rotated).print()?;
    rotated
        .revoked_tokens
        .iter()
        .for_each(|id| out::note(&format!("the token {id} of a file operator.token is revoked")));
    rotated.notes.iter().for_each(|note| out::note(note));
    out::note(
        "check `skein tokens list`, `skein node list` and `skein wireguard list` for what you have not added. Machines \
         trust the new certificates of .flycast names after `skein apps restart`; `skein context ca` prints the new \
         CA of the API",
    );
    Ok(())
}

fn table(rotated: &RotatedJson) -> Table {
    let mut table = Table::new(&["APP", "EXPOSED", "CHANGE IT WITH"]);
    for (app, name) in &rotated.secrets {
        table.row([
            app.to_string(),
            format!("secret {name}"),
            format!("skein secrets set {name}=… -a {app}"),
        ]);
    }
    for (app, host, source) in &rotated.certificates {
        let quoted = quote_wildcard(host.as_str());
        let command = match source {
            Source::Custom => {
                format!("skein certs import {quoted} -a {app} --fullchain FILE --private-key FILE")
            }
            Source::Acme => {
                format!("skein certs remove {quoted} --acme -a {app}; skein certs add {quoted} -a {app}")
            }
        };
        table.row([app.to_string(), format!("certificate {host}"), command]);
    }
    table
}
