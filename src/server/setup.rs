//! `skein server init` and `skein server add`.

mod acme;
pub(super) mod checks;
mod ports;

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use skein_api_client::{Client, Target};
use skein_api_types::backups::SetBackupPlan;
use skein_api_types::servers::ServerSettingsJson;
use skein_api_types::{CreateJoinToken, CreateToken, NodeJson};
use skein_cluster::join::check_family;
use skein_model::NodeName;
use skein_node::OPERATOR_TOKEN_NAME;
use tokio::time::Instant;
use toml::Table;

use self::acme::AcmeArgs;
use super::binary::Binary;
use super::config::{self, Addresses, ServerArgs, any_like};
use super::protocol::{ACME_ROOT, BINARY, CONFIG, DATA_DIR, LOG, MACHINES_UNIT, Member, Request, UNIT};
use super::ssh::{Helper, Server};
use crate::contexts::Contexts;
use crate::ctx::Ctx;
use crate::out::{self, Confirmed};
use crate::{backup, login, telemetry};

const DEFAULT_BACKUPS: &str = "/var/backups/skein";
/// How long the cluster may take to see a node that is ready, with its address for the API.
const LISTED_TIMEOUT: Duration = Duration::from_secs(30);
const LISTED_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Args)]
pub(crate) struct InitArgs {
    #[command(flatten)]
    server: ServerArgs,
    /// The base domain: apps are served at <app>.<domain>
    #[arg(long)]
    domain: String,
    /// Where backups go, as for `skein backup setup --to`
    #[arg(long, value_name = "STORE", default_value = DEFAULT_BACKUPS)]
    backup_to: String,
    #[command(flatten)]
    acme: AcmeArgs,
    #[command(flatten)]
    confirmed: Confirmed,
}

/// A server that is about to get a node.
struct Setup<'a> {
    args: &'a ServerArgs,
    server: Server,
    binary: Binary,
    /// The address at which other nodes reach it.
    address: IpAddr,
    is_name_server: bool,
}

impl<'a> Setup<'a> {
    /// `members` are the addresses of the cluster's nodes.
    async fn survey(args: &'a ServerArgs, members: &[SocketAddr]) -> anyhow::Result<Self> {
        let binary = args.binary.read()?;
        let server = Server::survey(&args.destination).await?;
        binary.check_runs_on(&args.destination, &server.architecture)?;
        let addresses = match args.advertise {
            Some(address) => vec![address],
            None => server.addresses().await?,
        };
        let address =
            *addresses.iter().find(|ip| check_family(**ip, members).is_ok()).unwrap_or(&addresses[0]);
        check_family(address, members).context("name another address of the server with --advertise IP")?;
        Ok(Self { args, server, binary, address, is_name_server: args.name_server })
    }

    fn print_plan(&self, name: &NodeName, cluster: Table, more: &[String]) -> anyhow::Result<()> {
        let config = self.args.node_toml(
            name,
            Addresses { advertise: self.address, bind: any_like(self.address), local: self.address },
            cluster,
        )?;
        let is_secret = |line: &&str| line.starts_with("eab_hmac_key");
        let config: Vec<&str> =
            config.lines().map(|line| if is_secret(&line) { "eab_hmac_key = …" } else { line }).collect();
        let start = match self.server.has_systemd {
            true => format!("write {UNIT} and {MACHINES_UNIT}, and run `systemctl enable --now skein`"),
            false => format!(
                "start `{BINARY} node run --config {CONFIG}` in the background, since it has no systemd"
            ),
        };
        let steps = [
            "check that it belongs to no other cluster, and its namespaces, ports, clock and network"
                .to_owned(),
            format!("copy {} to {BINARY}", self.binary.path.display()),
            format!("write {CONFIG}:\n     {}", config.join("\n     ")),
            start,
            "wait until the node is ready".to_owned(),
        ];
        out::data(&format!("unless {} has its node already, this would:", self.args.destination))?;
        let collector =
            self.args.otlp.as_ref().map(|url| format!("send the telemetry of all nodes to {url}"));
        steps
            .iter()
            .chain(more)
            .chain(&collector)
            .zip(1..)
            .try_for_each(|(step, number)| out::data(&format!("{number}. {step}")))
    }

    async fn addresses(&self, helper: &mut Helper) -> anyhow::Result<Addresses> {
        let advertise = self.address;
        let local = helper.ask(&Request::LocalAddress(self.address)).await?;
        let is_only_own = self.args.public_address.is_empty() && local == advertise;
        Ok(Addresses { advertise, bind: if is_only_own { advertise } else { any_like(advertise) }, local })
    }

    async fn install(
        &self,
        helper: &mut Helper,
        name: &NodeName,
        cluster: Table,
        acme_root: Option<String>,
    ) -> anyhow::Result<()> {
        let config = self.args.node_toml(name, self.addresses(helper).await?, cluster)?;
        out::note(&format!("starting {name} on {}", self.args.destination));
        helper.ask(&Request::Install { config, acme_root }).await
    }

    /// Completes an earlier run of the command, and follows a change of the server's address.
    async fn repeat(&mut self, helper: &mut Helper, member: &Member) -> anyhow::Result<()> {
        let destination = &self.args.destination;
        let Member { name, region, .. } = member;
        ensure!(
            *region == self.args.region && self.args.name.as_ref().is_none_or(|wanted| wanted == name),
            "{destination} is the node {name} in {region}; to change that, run `skein node remove {name}`, and remove {DATA_DIR} there"
        );
        self.is_name_server = config::parse(&member.config)?.dns.public_bind.is_some();
        ensure!(
            !self.args.name_server || self.is_name_server,
            "{destination} is the node {name} already; to make it a name server, set `public_bind` of `[dns]` in its {CONFIG}, and restart it"
        );
        let config = config::with_address(&member.config, self.addresses(helper).await?)?;
        out::note(&match config {
            Some(_) => format!("{destination} is the node {name}, which moves to {}", self.address),
            None => format!("{destination} is the node {name} already"),
        });
        helper.ask(&Request::Start { config }).await
    }

    /// Remembers how `ssh` reaches the node, and tells the user what is left to do.
    async fn finish(&self, ctx: &Ctx, client: &Client, name: &NodeName) -> anyhow::Result<()> {
        until_listed(client, name).await?;
        if let Some((context, _)) = ctx.chosen_context()? {
            login::refresh_nodes(ctx, true).await?;
            Contexts::change(ctx.config_root().as_deref(), |file| {
                file.contexts
                    .get_mut(&context)
                    .map(|context| context.servers.insert(name.clone(), self.args.destination.clone()));
                Ok(())
            })?;
        }
        if !self.server.has_systemd {
            out::note(&format!(
                "{name} runs in the background and writes to {LOG}. The server has no systemd: have its init system run \
                 `{BINARY} node run --config {CONFIG}` at boot and after a failure"
            ));
        }
        describe_two_servers(client).await?;
        self.print_records(ctx, client, name).await?;
        match &self.args.otlp {
            Some(url) => telemetry::set_outside(client, url)
                .await
                .context("the server is ready, but its collector is not"),
            None => Ok(()),
        }
    }

    async fn print_records(&self, ctx: &Ctx, client: &Client, name: &NodeName) -> anyhow::Result<()> {
        let domain = client.status().await?.base_domain;
        let record = |name: &str, ip: IpAddr| {
            [name.to_owned(), if ip.is_ipv4() { "A" } else { "AAAA" }.into(), ip.to_string()]
        };
        let public = self.args.public_addresses(self.address).into_iter();
        let records: Vec<_> = if self.is_name_server {
            let server = format!("{name}.ns.{domain}");
            let glue =
                public.filter(|ip| ip.is_ipv4() == self.address.is_ipv4()).map(|ip| record(&server, ip));
            [[domain, "NS".into(), server.clone()]].into_iter().chain(glue).collect()
        } else {
            public.map(|ip| record(&format!("*.{domain}"), ip)).collect()
        };
        if ctx.json {
            let records: Vec<_> = records
                .iter()
                .map(|[name, kind, value]| serde_json::json!({ "name": name, "type": kind, "value": value }))
                .collect();
            return out::json(&serde_json::json!({ "node": name, "dns_records": records }));
        }
        out::note(&format!("{name} is ready; create these DNS records:"));
        let mut table = out::Table::new(&["NAME", "TYPE", "VALUE"]);
        records.into_iter().for_each(|record| table.row(record));
        table.print()
    }
}

/// Two servers look safer than they are, because only one of them votes.
pub(super) async fn describe_two_servers(client: &Client) -> anyhow::Result<()> {
    let mut nodes = client.nodes().await?;
    nodes.sort_by_key(|node| node.registry != "leader");
    if let [NodeJson { name: voter, .. }, NodeJson { name: other, .. }] = &nodes[..] {
        out::note(&format!(
            "a cluster of two survives the loss of {other}. Without {voter}, the apps on {other} keep serving, but nothing \
             can be deployed or changed until {voter} returns or you run `skein node recover`; three servers survive the \
             loss of any one"
        ));
    }
    Ok(())
}

/// Waits until the cluster sees a node as alive and healthy. The client may have to find another node meanwhile.
pub(super) async fn until_listed(client: &Client, name: &NodeName) -> anyhow::Result<()> {
    let deadline = Instant::now() + LISTED_TIMEOUT;
    loop {
        let nodes = client.nodes().await;
        let node = nodes.iter().flatten().find(|node| node.name == *name);
        if node.is_some_and(|node| node.alive && !node.suspect && !node.draining && node.trouble.is_none()) {
            return Ok(client.barrier().await?);
        }
        if Instant::now() > deadline {
            nodes?;
            bail!("{name} runs, but the cluster does not see it as alive; `skein node check` says why");
        }
        tokio::time::sleep(LISTED_INTERVAL).await;
    }
}

pub(super) async fn init(args: InitArgs, ctx: &Ctx) -> anyhow::Result<()> {
    let domain = args.domain.trim().trim_start_matches("*.").trim_end_matches('.').to_lowercase();
    let store = backup::store(&args.backup_to, None)?;
    let acme_root = args.acme.root()?;
    let name = args.server.name.clone().map_or_else(|| format!("{}-1", args.server.region).parse(), Ok)?;
    let cluster = Table::from_iter([
        ("bootstrap".to_owned(), true.into()),
        ("base_domain".to_owned(), domain.clone().into()),
        ("api_tls_name".to_owned(), format!("skein.{domain}").into()),
        ("acme".to_owned(), args.acme.table()?),
    ]);
    ensure!(
        format!("skein.{domain}").parse::<skein_model::HostName>().is_ok(),
        "--domain is a DNS name such as apps.example.net, unlike {domain:?}"
    );
    let mut setup = Setup::survey(&args.server, &[]).await?;
    if args.server.dry_run {
        return setup.print_plan(
            &name,
            cluster,
            &["log in".to_owned(), format!("set up daily backups to {}", store.location)],
        );
    }
    let mut helper = setup.server.helper(Some(&setup.binary)).await?;
    if let Some(member) = helper.ask::<Option<Member>>(&Request::Inspect).await? {
        let config = config::parse(&member.config)?;
        ensure!(
            config.bootstrap && config.base_domain == domain,
            "{} belongs to another cluster, as its node {}; to use it anyway, stop that node and remove {DATA_DIR} there",
            args.server.destination,
            member.name
        );
        setup.repeat(&mut helper, &member).await?;
    } else {
        if !args.acme.agree_to_terms(&mut helper, acme_root.clone(), args.confirmed).await? {
            return Ok(());
        }
        checks::clock(&mut helper, &args.server.destination).await?;
        ports::check(&mut helper, &args.server, setup.address, None).await?;
        setup.install(&mut helper, &name, cluster, acme_root).await?;
    }
    let (name, context) = log_in_with(&mut helper, ctx.context.clone(), ctx).await?;
    let ctx = Ctx { context: Some(context), cluster: None, ..ctx.clone() };
    let client = Client::new(ctx.target()?)?;
    if client.backup_plan().optional().await?.is_none() {
        let change = SetBackupPlan { store: Some(store), ..SetBackupPlan::default() };
        let plan = backup::set_up_with_new_key(&client, change, &ctx).await;
        out::note(&backup::describe(
            &plan.context("the cluster runs, but has no backups; repeat the command")?,
        ));
    }
    setup.finish(&ctx, &client, &name).await
}

/// `skein login SERVER`.
pub(crate) async fn log_in(destination: &str, name: Option<String>, ctx: &Ctx) -> anyhow::Result<()> {
    let server = Server::survey(destination).await?;
    ensure!(
        server.installed.is_some(),
        "{destination} has no {BINARY}; log in with a URL, or see `skein server init`"
    );
    log_in_with(&mut server.helper(None).await?, name.or(ctx.context.clone()), ctx).await.map(drop)
}

/// Logs in with what a server has, and ends its helper. Returns the names of its node and of the context.
async fn log_in_with(
    helper: &mut Helper,
    name: Option<String>,
    ctx: &Ctx,
) -> anyhow::Result<(NodeName, String)> {
    let member = helper
        .ask::<Option<Member>>(&Request::Inspect)
        .await?
        .context("the server has no node; see `skein server init`")?;
    helper.close().await?;
    let api = config::parse(&member.config)?.api_tls_address();
    let url =
        format!("https://{}", api.with_context(|| format!("set `api_tls_bind` in {CONFIG} of the server"))?);
    // A replacement of the keys revokes the token on the server, but not the user's own.
    let known = Contexts::load(ctx.config_root().as_deref())?.contexts.into_values();
    let known = known
        .filter(|context| context.url == url || context.others.contains(&url))
        .map(|context| context.token);
    for token in known.chain(member.token) {
        let target = Target { authority: Some(member.authority.clone()), ..Target::new(&url, &token) };
        let client = Client::new(target.clone())?;
        let own = match client.status().await {
            Err(error) if error.status() == Some(401) => continue,
            Ok(status) if !status.operator => continue,
            status => status.map(|_| own_token(&client, target))?,
        };
        return Ok((member.name, login::log_in(ctx, name, own.await?).await?));
    }
    bail!(
        "the server has no valid token; run `skein node recover --operator-token --config {CONFIG}` there, and restart its node"
    )
}

/// Exchanges a token that is in a file on the server for one that only this host has.
async fn own_token(client: &Client, target: Target) -> anyhow::Result<Target> {
    let tokens = client.tokens().await?;
    if !tokens.iter().any(|token| token.name == OPERATOR_TOKEN_NAME && target.token.contains(&token.id)) {
        return Ok(target);
    }
    let name = format!("login from {}", nix::unistd::gethostname()?.to_string_lossy());
    let created = client.create_token(&CreateToken { name, ..CreateToken::default() }).await?;
    client.barrier().await?;
    Ok(Target { token: created.token.context("the cluster has sent no token")?, ..target })
}

pub(super) async fn add(args: ServerArgs, ctx: &Ctx) -> anyhow::Result<()> {
    let client = ctx.client()?;
    // Not announced, because a dry run makes this call too.
    let shared = Client::new(ctx.target()?)?.server_settings().await?;
    let members: Vec<SocketAddr> = shared.nodes.iter().map(|(_, address)| *address).collect();
    ensure!(
        !members.iter().all(|member| member.ip().is_loopback()),
        "this cluster runs on one host only; name one on servers with --context, or create it with `skein server init`"
    );
    let mut setup = Setup::survey(&args, &members).await?;
    let is_free = |name: &NodeName| shared.nodes.iter().all(|(other, _)| other != name);
    let numbered = (1..).filter_map(|number| format!("{}-{number}", args.region).parse().ok()).find(is_free);
    let name = args.name.clone().or(numbered).context("name the node with --name")?;
    if args.dry_run {
        return setup.print_plan(&name, cluster_keys(&shared, "…")?, &[]);
    }
    out::announce_target();
    let mut helper = setup.server.helper(Some(&setup.binary)).await?;
    let name = if let Some(member) = helper.ask::<Option<Member>>(&Request::Inspect).await? {
        checks::membership(&args.destination, &member, &shared)?;
        setup.repeat(&mut helper, &member).await?;
        member.name
    } else {
        ensure!(
            is_free(&name),
            "the cluster has a node {name}; choose another --name, or run `skein node remove {name}`"
        );
        if let Some((other, _)) = shared
            .nodes
            .iter()
            .find(|(_, member)| *member == SocketAddr::new(setup.address, args.backhaul_port))
        {
            bail!(
                "the node {other} has this address; if the server was installed anew, run `skein node remove {other}` first"
            );
        }
        checks::clock(&mut helper, &args.destination).await?;
        let destinations = ctx.chosen_context()?.map(|(_, context)| context.servers).unwrap_or_default();
        let members = ports::Members { client: &client, shared: &shared, destinations };
        ports::check(&mut helper, &args, setup.address, Some(members)).await?;
        let token = client.create_join_token(&CreateJoinToken { uses: 1, ttl_seconds: 600 }).await?;
        if let Err(error) = setup
            .install(&mut helper, &name, cluster_keys(&shared, &token.token)?, shared.acme_root.clone())
            .await
        {
            let has_joined =
                client.nodes().await.is_ok_and(|nodes| nodes.iter().any(|node| node.name == name));
            let advice = format!(
                "{name} has joined; if repeating the command does not help, run `skein node remove {name}`"
            );
            return Err(if has_joined { error.context(advice) } else { error });
        }
        name
    };
    helper.close().await?;
    if let Some(plan) = client.backup_plan().optional().await?.filter(|plan| plan.node.is_some()) {
        out::note(&backup::describe(&plan));
    }
    setup.finish(ctx, &client, &name).await
}

/// The keys of `node.toml` with which a node joins the cluster.
fn cluster_keys(shared: &ServerSettingsJson, token: &str) -> anyhow::Result<Table> {
    let mut table: Table = shared.settings.parse().context("read the cluster's settings")?;
    if let Some(root) = table.get_mut("acme").and_then(|acme| acme.get_mut("root")) {
        *root = ACME_ROOT.into();
    }
    table.insert("join".into(), token.into());
    Ok(table)
}
