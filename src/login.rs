//! `skein login`, `logout` and `context`: the clusters on servers that the user works with.

use std::io::{self, IsTerminal as _};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::{Args, Subcommand};
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};
use skein_api_client::{Client, Target};
use skein_clock as clock;

use crate::contexts::{Context, Contexts};
use crate::ctx::Ctx;
use crate::out::{self, Table};
use crate::text;

/// How old the list of a context's nodes may get, in milliseconds.
const LIST_AGE_MS: u64 = 60_000;
const LIST_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
pub(crate) struct LoginArgs {
    /// The URL of the API, such as https://192.0.2.10:4443; the token comes from SKEIN_API_TOKEN or standard input. Or the first server, as ssh names it, for the operator's token
    #[arg(value_name = "URL|SERVER")]
    pub(crate) place: String,
    /// A PEM file with the cluster's own CA, as `skein context ca` prints it [default: the public CAs]
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// The name of the context [default: the cluster's base domain]
    #[arg(long)]
    pub(crate) name: Option<String>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ContextCommand {
    /// Lists the contexts
    #[command(visible_alias = "ls")]
    List,
    /// Makes a context the current one, to which commands apply while no cluster of `skein up` runs
    Use {
        /// The context
        name: String,
    },
    /// Prints the CA of the context's API as PEM, for other users and programs
    Ca,
    /// Prints the URL of the context's dashboard, with its token
    Dashboard,
}

pub(crate) async fn with_token(args: LoginArgs, ctx: &Ctx) -> anyhow::Result<()> {
    let read = |file: &PathBuf| text::decode(&std::fs::read(file)?);
    let authority = args
        .ca
        .as_ref()
        .map(|file| read(file).with_context(|| format!("read {}", file.display())))
        .transpose()?;
    let token = ctx.environment.token.clone().map_or_else(read_token, Ok)?;
    let url = lower_scheme(&args.place);
    let target = Target { authority, ..Target::new(&url, &token) };
    ensure!(
        target.authority.is_none() || url.starts_with("https://"),
        "--ca needs a URL that begins with https://"
    );
    let may_lack_authority = target.authority.is_none() && url.starts_with("https://");
    let advice = if may_lack_authority { " (a cluster's own CA needs --ca FILE)" } else { "" };
    log_in(ctx, args.name, target).await.map(drop).with_context(|| format!("log in at {url}{advice}"))
}

fn lower_scheme(url: &str) -> String {
    url.trim()
        .split_once("://")
        .map_or_else(|| url.to_owned(), |(scheme, rest)| format!("{}://{rest}", scheme.to_lowercase()))
}

/// Reads a line, which a terminal does not show.
fn read_token() -> anyhow::Result<String> {
    let input = io::stdin();
    let mut line = String::new();
    let modes = input.is_terminal().then(|| tcgetattr(&input)).transpose()?;
    if let Some(mut hidden) = modes.clone() {
        out::note("paste a token of `skein tokens create`:");
        hidden.local_modes.remove(LocalModes::ECHO);
        tcsetattr(&input, OptionalActions::Now, &hidden)?;
    }
    let read = input.read_line(&mut line);
    modes.map(|modes| tcsetattr(&input, OptionalActions::Now, &modes)).transpose()?;
    read.context("read the token")?;
    let token = line.trim_start_matches('\u{feff}').trim();
    ensure!(!token.is_empty(), "there is no token; set SKEIN_API_TOKEN, or write it to standard input");
    Ok(token.to_owned())
}

/// Checks a token, and stores the cluster as the current context. Returns the name of the context.
pub(crate) async fn log_in(ctx: &Ctx, name: Option<String>, target: Target) -> anyhow::Result<String> {
    let client = Client::new(target.clone())?;
    let status = client.status().await?;
    let nodes = client.nodes().await?;
    let (name, kept) = Contexts::change(ctx.config_root().as_deref(), |file| {
        let of_cluster = file.contexts.iter().find(|(_, context)| context.cluster == status.cluster);
        let servers = of_cluster.map(|(_, context)| context.servers.clone()).unwrap_or_default();
        let name = name.or(of_cluster.map(|(name, _)| name.clone())).unwrap_or(status.base_domain);
        let Target { url, token, others, authority } = target;
        let mut context =
            Context { cluster: status.cluster.clone(), url, others, token, authority, listed_ms: 0, servers };
        context.set_nodes(client.url(), &nodes, clock::unix_ms());
        file.current = Some(name.clone());
        // Its token may be the only one of that cluster.
        let other =
            file.contexts.insert(name.clone(), context).filter(|other| other.cluster != status.cluster);
        let kept = other.map(|other| (format!("{name}-{}", other.cluster.to_lowercase()), other));
        file.contexts.extend(kept.clone());
        Ok((name, kept))
    })?;
    if let Some((kept, _)) = kept {
        out::note(&format!(
            "another cluster had this context; it is now {kept}, which `skein logout {kept}` removes"
        ));
    }
    out::note(&format!("logged in; the current context is {name}"));
    warn_if_overruled(ctx, &name)?;
    Ok(name)
}

fn warn_if_overruled(ctx: &Ctx, name: &str) -> anyhow::Result<()> {
    if (Ctx { context: None, cluster: None, ..ctx.clone() }).chosen_context()?.is_none() {
        out::note(&format!(
            "while a cluster of `skein up` runs or SKEIN_API_URL is set, commands need --context {name}"
        ));
    }
    Ok(())
}

/// The context with this name, else that of `--context`, else the current one.
fn named(contexts: &Contexts, name: Option<String>, ctx: &Ctx) -> anyhow::Result<(String, Context)> {
    let name = name.or(ctx.context.clone()).or(contexts.current.clone());
    let name = name.context("there is no current context; see `skein context list` and `skein login`")?;
    Ok((name.clone(), contexts.get(&name)?.clone()))
}

pub(crate) fn log_out(name: Option<String>, ctx: &Ctx) -> anyhow::Result<()> {
    let name = Contexts::change(ctx.config_root().as_deref(), |file| {
        let (name, _) = named(file, name, ctx)?;
        file.contexts.remove(&name);
        // No other context becomes the current one by itself.
        file.current.take_if(|current| *current == name);
        Ok(name)
    })?;
    out::note(&format!("the context {name} is removed; its token stays valid until `skein tokens revoke`"));
    Ok(())
}

pub(crate) fn context(command: ContextCommand, ctx: &Ctx) -> anyhow::Result<()> {
    let contexts = Contexts::load(ctx.config_root().as_deref())?;
    match command {
        ContextCommand::List => list(&contexts, ctx),
        ContextCommand::Use { name } => {
            Contexts::change(ctx.config_root().as_deref(), |file| {
                file.get(&name)?;
                file.current = Some(name.clone());
                Ok(())
            })?;
            out::note(&format!("the current context is {name}"));
            warn_if_overruled(ctx, &name)
        }
        ContextCommand::Ca => {
            let (name, context) = named(&contexts, None, ctx)?;
            let pem =
                context.authority.with_context(|| format!("the context {name} has no CA of its own"))?;
            if ctx.json { out::json(&serde_json::json!({ "pem": pem })) } else { out::data(pem.trim_end()) }
        }
        ContextCommand::Dashboard => {
            let (_, Context { url, token, .. }) = named(&contexts, None, ctx)?;
            let url = format!("{url}{}#token={token}", skein_dashboard::PATH);
            if ctx.json { out::json(&serde_json::json!({ "url": url })) } else { out::data(&url) }
        }
    }
}

fn list(contexts: &Contexts, ctx: &Ctx) -> anyhow::Result<()> {
    let mut table = Table::new(&["CONTEXT", "CURRENT", "CLUSTER", "API"]);
    let mut rows = Vec::new();
    for (name, context) in &contexts.contexts {
        let is_current = contexts.current.as_ref() == Some(name);
        let urls: Vec<&str> = [&context.url].into_iter().chain(&context.others).map(String::as_str).collect();
        table.row([name.as_str(), if is_current { "*" } else { "" }, &context.cluster, &urls.join(" ")]);
        rows.push(serde_json::json!({ "name": name, "current": is_current, "cluster": context.cluster, "urls": urls }));
    }
    if ctx.json { out::json(&rows) } else { table.print() }
}

/// Fetches the nodes of the command's context, if it has one and they are not known as of now. With `always`, also then.
pub(crate) async fn refresh_nodes(ctx: &Ctx, always: bool) -> anyhow::Result<()> {
    let Some((name, context)) = ctx.chosen_context()? else { return Ok(()) };
    let now_ms = clock::unix_ms();
    if context.authority.is_none() || (!always && now_ms.abs_diff(context.listed_ms) < LIST_AGE_MS) {
        return Ok(());
    }
    let client = Client::new(context.target())?.with_timeout(LIST_TIMEOUT);
    let nodes = client.nodes().await?;
    Contexts::change(ctx.config_root().as_deref(), |file| {
        file.contexts.entry(name).and_modify(|context| context.set_nodes(client.url(), &nodes, now_ms));
        Ok(())
    })
}
