//! The command line: parses arguments, calls the API and prints results.
//!
//! Commands reach a cluster only through its API. The exceptions are `up`, `stop`, `down`, `run` and `chaos run`, which start and stop
//! testbeds, `server`, which sets servers up through SSH, `node run`, which runs a node in this process, and `node recover`, which changes the files of a stopped
//! node.

#![allow(
    rustdoc::bare_urls,
    rustdoc::broken_intra_doc_links,
    rustdoc::invalid_html_tags,
    reason = "the doc comments of arguments are the text of --help, which is not Markdown"
)]

mod alternatives;
mod app_arg;
mod apparmor;
mod apps;
mod backup;
mod certs;
mod chaos;
mod checks;
mod config;
mod console;
mod contexts;
mod crowded;
mod ctx;
mod curl;
mod deploy;
mod dig;
mod doctor;
mod down;
mod egress;
mod endpoint;
mod explain;
mod fleet;
mod generate;
mod help;
mod images;
mod ips;
mod keys;
mod launch;
mod local_authority;
mod local_node;
mod login;
mod logs;
mod machines;
mod missing;
mod moves;
mod networks;
mod node;
mod older_clusters;
mod open;
mod orgs;
mod out;
mod period;
mod policies;
mod printable;
mod progress;
mod proxy;
mod regions;
mod releases;
mod restart;
mod runtime;
mod scale;
mod secrets;
mod server;
mod services;
mod signals;
mod snapshot;
mod ssh;
mod start;
mod status;
mod steps;
mod telemetry;
mod text;
mod tokens;
mod top;
mod trace;
mod traces;
mod up;
mod version;
mod volumes;
mod wireguard;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use ctx::{Ctx, Environment};
use skein_machine::{unit_stop, user_namespace};
use skein_model::isolation::IsolationChoice;
use skein_node::{Node, NodeConfig};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Fly.io's networking on your own machines.
#[derive(Debug, Parser)]
#[command(name = "skein", version, propagate_version = true, subcommand_required = true)]
struct Cli {
    /// The testbed to use when several run
    #[arg(long, global = true, value_name = "NAME")]
    cluster: Option<String>,
    /// The cluster on servers to use, also while a testbed runs
    #[arg(long, global = true, value_name = "NAME", conflicts_with = "cluster")]
    context: Option<String>,
    /// Prints the result as JSON
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Launches a cluster on this host, or resumes a stopped one
    Up(Box<up::UpArgs>),
    /// Stops a cluster, and keeps its apps, secrets and volumes
    Stop(down::DownArgs),
    /// Ends a cluster, and deletes its files
    Down(down::DownArgs),
    /// Runs a command, such as a test suite, beside a new cluster that ends with it
    Run(Box<up::RunArgs>),
    /// Sends a request to an app, as a client in some region
    Curl(curl::CurlArgs),
    /// Opens the dashboard in the browser
    Dashboard,
    /// Sets up and upgrades servers through SSH: init, add, upgrade, remove
    #[command(subcommand, visible_alias = "servers")]
    Server(Box<server::ServerCommand>),
    /// Adds a cluster on servers as the current context
    Login(login::LoginArgs),
    /// Removes a context
    Logout {
        /// The context [default: the current one]
        name: Option<String>,
    },
    /// Clusters that you have logged in to: list, use, ca, dashboard
    #[command(subcommand, visible_alias = "contexts")]
    Context(login::ContextCommand),
    /// Backups of the cluster: setup, create, list, volumes, verify, restore, forget
    #[command(subcommand, visible_alias = "backups")]
    Backup(backup::BackupCommand),
    /// The collector of spans, logs and metrics: set, unset, status
    #[command(subcommand)]
    Telemetry(telemetry::TelemetryCommand),
    /// The cluster's own keys: rotate
    #[command(subcommand)]
    Keys(keys::KeysCommand),
    /// Writes a fly.toml for each app of a repository or Compose file, and a scenario with all of them
    Launch(launch::LaunchArgs),
    /// Deploys an app from its fly.toml
    Deploy(Box<deploy::DeployArgs>),
    /// Lists the releases of an app, or deploys one again: rollback, cancel
    Releases(releases::ReleasesArgs),
    /// Numbers and sizes of an app's Machines: count, show, memory, vm
    #[command(subcommand)]
    Scale(scale::ScaleCommand),
    /// Public ports of an app: list
    #[command(subcommand)]
    Services(services::ServicesCommand),
    /// Runs a console in a temporary Machine of an app
    Console(console::ConsoleArgs),
    /// Shows the logs of an app's Machines
    Logs(logs::LogsArgs),
    /// Opens an app in the browser
    Open(open::OpenArgs),
    /// Forwards a local port to the private network
    Proxy(proxy::ProxyArgs),
    /// Shells and files in Machines: console, sftp
    #[command(subcommand)]
    Ssh(ssh::SshCommand),
    /// Secret environment variables of an app's Machines: set, unset, list, import, deploy
    #[command(subcommand, visible_alias = "secret")]
    Secrets(secrets::SecretsCommand),
    /// Persistent storage of Machines: create, extend, fork, attach, snapshots, list, show, destroy
    #[command(subcommand, visible_aliases = ["volume", "vol"])]
    Volumes(volumes::VolumesCommand),
    /// Images that the cluster stores for an app: list, remove
    #[command(subcommand, visible_alias = "image")]
    Images(images::ImagesCommand),
    /// Shows the cluster's nodes, or with -a or -c an app
    Status(status::StatusArgs),
    /// Shows nodes, Machines, apps and requests live in the terminal
    Top(top::TopArgs),
    /// Shows the local address of an app's public port
    Endpoint(endpoint::EndpointArgs),
    /// Queries DNS, as a Machine or a public client does
    Dig(dig::DigArgs),
    /// Single Machines: run, clone, move, update, list, status, start, stop, suspend, restart, kill, destroy, exec, cordon, uncordon, egress-ip
    #[command(subcommand, visible_aliases = ["machine", "m"])]
    Machines(machines::MachinesCommand),
    /// Health checks: list
    #[command(subcommand, visible_alias = "check")]
    Checks(checks::ChecksCommand),
    /// Apps as a whole: create, list, restart, destroy
    #[command(subcommand, visible_alias = "app")]
    Apps(apps::AppsCommand),
    /// Organizations, and replays between them: create, list, delete, cross-network-replays, replay-sources
    #[command(subcommand, visible_alias = "org")]
    Orgs(orgs::OrgsCommand),
    /// API tokens: create, list, revoke
    #[command(subcommand, visible_alias = "token")]
    Tokens(tokens::TokensCommand),
    /// Addresses of an app: list, allocate-v4, allocate-v6, allocate-egress, release, release-egress, pool
    #[command(subcommand, visible_alias = "ip")]
    Ips(ips::IpsCommand),
    /// Static addresses of outgoing connections: check
    #[command(subcommand)]
    Egress(egress::EgressCommand),
    /// Private networks: list
    #[command(subcommand, visible_alias = "network")]
    Networks(networks::NetworksCommand),
    /// Network policies of an app: list, apply, remove, explain
    #[command(subcommand, visible_alias = "policy")]
    Policies(policies::PoliciesCommand),
    /// Laptops on a private network: create, list, remove, reset
    #[command(subcommand, visible_alias = "wg")]
    Wireguard(wireguard::WireguardCommand),
    /// Certificates of host names: add, check, setup, list, show, import, remove, ca, trust
    #[command(subcommand, alias = "cert")]
    Certs(certs::CertsCommand),
    /// The nodes of a cluster: run, list, check, token, drain, undrain, add, remove, limits, actors, restart, recover, bird-config
    #[command(subcommand)]
    Node(node::NodeCommand),
    /// Reads a fly.toml, or an app's variables: validate, show, env
    #[command(subcommand)]
    Config(config::ConfigCommand),
    /// Lists the regions
    Regions,
    /// Facts about the cluster, as on Fly.io: regions
    #[command(subcommand)]
    Platform(regions::PlatformCommand),
    /// Shows which features for Machines this host supports, and what is missing
    Doctor,
    /// Lists the recent traces of requests, faults and what the cluster did
    Traces(traces::TracesArgs),
    /// Shows a trace, and its causes
    Trace(trace::TraceArgs),
    /// Explains the routing decisions for a request
    Explain(explain::ExplainArgs),
    /// Writes the dashboard with the last minutes into one HTML file, which can be opened without Skein
    Snapshot(snapshot::SnapshotArgs),
    /// Faults and scenarios: run, explore, inject, heal, list
    Chaos(chaos::ChaosArgs),
    /// Shows the version, format level and commit of this binary
    Version,
    /// Prints completions for a shell
    Completions(generate::CompletionsArgs),
    /// Prints the man page, or writes one per command
    Man(generate::ManArgs),
}

fn main() -> ExitCode {
    disable_huge_pages();
    // Skein itself starts these subcommands, most of them inside Machines. They start before anything else is set up, to
    // stay small.
    match std::env::args_os().nth(1).as_deref().and_then(|verb| verb.to_str()) {
        Some("machine-init") => return skein_machine::machine_init_main(),
        Some(server::HELPER_SUBCOMMAND) => return server::helper_main(),
        Some(socket_keeper::SUBCOMMAND) => return socket_keeper::main(),
        Some(skein_node::namespace_helper::SUBCOMMAND) => return skein_node::namespace_helper::main(),
        Some(unit_stop::SUBCOMMAND) => return exit_code(stop_machines()),
        Some(chaos::shell::SUBCOMMAND) => return exit_code(chaos::shell::main()),
        Some(chaos::run::job::SUBCOMMAND) => return exit_code(chaos::run::job::main(steps::INTERPRETER)),
        Some("hello") => return skein_hello::main(),
        Some(skein_machine::session::SUBCOMMAND) => return skein_machine::session::main(),
        Some(skein_testbed::REMOVE_SUBCOMMAND) => return down::remove_nodes(),
        _ => {}
    }
    let Cli { cluster, context, json, verb } = match parse() {
        Ok(cli) => cli,
        // Help and versions are no errors.
        Err(error) if error.use_stderr() && runs_scenarios(std::env::args_os()) => {
            // Nothing can be done if stderr is closed.
            let _printed = error.print();
            return ExitCode::from(chaos::run::NOT_RUN);
        }
        Err(error) => error.exit(),
    };
    let ctx = Ctx { json, cluster, context, environment: Environment::read(|name| std::env::var_os(name)) };
    exit_code(run(verb, &ctx))
}

fn exit_code(result: anyhow::Result<ExitCode>) -> ExitCode {
    /// `RestartPreventExitStatus` of the node's unit.
    const NO_RESTART: u8 = 78;
    result.unwrap_or_else(|error| {
        out::error(&error);
        let is_final = error.is::<skein_node::Removed>() && std::env::var_os("NOTIFY_SOCKET").is_some();
        if is_final { NO_RESTART.into() } else { ExitCode::FAILURE }
    })
}

fn stop_machines() -> anyhow::Result<ExitCode> {
    let Some(unit) = std::env::args().nth(2) else { anyhow::bail!("name the unit of the Machines") };
    unit_stop::stop_machines(&unit)?;
    Ok(ExitCode::SUCCESS)
}

fn parse() -> Result<Cli, clap::Error> {
    let mut command = help::grouped(Cli::command());
    let words: Vec<OsString> = std::env::args_os().collect();
    let parsed = command.try_get_matches_from_mut(&words);
    let mut matches = parsed.map_err(|error| alternatives::explain(error, &command, &words))?;
    Cli::from_arg_matches_mut(&mut matches).map_err(|error| error.format(&mut command))
}

/// Whether a command line is `skein chaos run` or `explore`, whose exit codes 1 and 2 are verdicts.
fn runs_scenarios(args: impl Iterator<Item = OsString>) -> bool {
    let mut words = args.skip(1).skip_while(|word| word != "chaos").skip(1);
    words
        .find(|word| !word.as_encoded_bytes().starts_with(b"-"))
        .is_some_and(|word| word == "run" || word == "explore")
}

fn run(verb: Verb, ctx: &Ctx) -> anyhow::Result<ExitCode> {
    let success = |()| ExitCode::SUCCESS;
    match verb {
        Verb::Up(_) | Verb::Stop(_) | Verb::Down(_) | Verb::Run(_) | Verb::Chaos(_)
            if ctx.context.is_some() =>
        {
            anyhow::bail!("this command is for clusters of `skein up`, and --context names one on servers")
        }
        Verb::Logout { name } => login::log_out(name, ctx).map(success),
        Verb::Context(command) => login::context(command, ctx).map(success),
        Verb::Dashboard => open::dashboard(ctx).map(success),
        Verb::Certs(certs::CertsCommand::Trust(args)) => local_authority::trust(&args, ctx).map(success),
        Verb::Regions | Verb::Platform(regions::PlatformCommand::Regions) => regions::run(ctx).map(success),
        Verb::Version => version::run(ctx).map(success),
        Verb::Config(config::ConfigCommand::Env { app }) => {
            runtime::single_thread()?.block_on(services::env(app, ctx)).map(success)
        }
        Verb::Config(command) => config::run(command, ctx),
        Verb::Completions(args) => generate::completions(&args, Cli::command()).map(success),
        Verb::Man(args) => generate::man(args, Cli::command()).map(success),
        Verb::Ssh(command) => run_with_terminal(ssh::run(command, ctx)),
        Verb::Console(args) => run_with_terminal(console::run(args, ctx)),
        Verb::Doctor => {
            // The same step as for a node, so that the test gives the same result.
            user_namespace::enter();
            runtime::single_thread()?.block_on(doctor::run(ctx)).map(success)
        }
        Verb::Up(args) => runtime::multi_thread()?.block_on(up::run(*args, ctx, steps::INTERPRETER)),
        Verb::Launch(args) => runtime::single_thread()?.block_on(launch::run(args, ctx)).map(success),
        Verb::Stop(args) => runtime::single_thread()?.block_on(down::stop(args, ctx)),
        Verb::Run(args) => runtime::single_thread()?.block_on(up::run_command(*args, ctx)),
        Verb::Curl(args) => runtime::single_thread()?.block_on(curl::run(args, ctx)),
        Verb::Down(args) => runtime::multi_thread()?.block_on(down::run(args, ctx)),
        Verb::Node(node::NodeCommand::Run(args)) => run_node(args.node_config()?).map(success),
        Verb::Node(node::NodeCommand::BirdConfig(args)) => node::bird_config(&args, ctx).map(success),
        Verb::Node(node::NodeCommand::Recover(args)) => {
            runtime::single_thread()?.block_on(node::recover(args)).map(success)
        }
        Verb::Trace(args) => runtime::single_thread()?.block_on(trace::run(args, ctx)),
        Verb::Traces(args) => runtime::single_thread()?.block_on(traces::run(args, ctx)),
        Verb::Explain(args) => runtime::single_thread()?.block_on(explain::run(args, ctx)),
        Verb::Top(args) => runtime::single_thread()?.block_on(top::run(args, ctx)),
        Verb::Machines(machines::MachinesCommand::Exec(args)) => {
            runtime::single_thread()?.block_on(machines::exec(args, ctx))
        }
        Verb::Chaos(args) => runtime::multi_thread()?.block_on(chaos::run(args, ctx, steps::INTERPRETER)),
        Verb::Server(_) | Verb::Login(_) => runtime::single_thread()?.block_on(call(verb, ctx)).map(success),
        Verb::Deploy(_)
        | Verb::Backup(_)
        | Verb::Keys(_)
        | Verb::Telemetry(_)
        | Verb::Logs(_)
        | Verb::Open(_)
        | Verb::Proxy(_)
        | Verb::Secrets(_)
        | Verb::Volumes(_)
        | Verb::Images(_)
        | Verb::Releases(_)
        | Verb::Scale(_)
        | Verb::Services(_)
        | Verb::Snapshot(_)
        | Verb::Status(_)
        | Verb::Endpoint(_)
        | Verb::Dig(_)
        | Verb::Machines(_)
        | Verb::Checks(_)
        | Verb::Apps(_)
        | Verb::Orgs(_)
        | Verb::Tokens(_)
        | Verb::Ips(_)
        | Verb::Egress(_)
        | Verb::Networks(_)
        | Verb::Policies(_)
        | Verb::Wireguard(_)
        | Verb::Certs(_)
        | Verb::Node(_) => runtime::single_thread()?.block_on(call_with_current_nodes(verb, ctx)),
    }
}

fn run_node(config: NodeConfig) -> anyhow::Result<()> {
    if config.isolation != IsolationChoice::Portable {
        // A user namespace can only be entered while the process has a single thread.
        user_namespace::enter();
    }
    let runtime = skein_node::runtime(&config)?;
    let result = runtime.block_on(async {
        let node = Node::start(config, &version::build()).await?;
        let api = skein_api_server::api(node.handle());
        node.serve(api).await
    });
    // Clients wait for the next process, which can't start while this one still unpacks an image or copies a volume.
    runtime.shutdown_timeout(std::time::Duration::from_millis(500));
    result
}

fn run_with_terminal(command: impl Future<Output = anyhow::Result<ExitCode>>) -> anyhow::Result<ExitCode> {
    let runtime = runtime::single_thread()?;
    let code = runtime.block_on(command);
    // Dropping the runtime would wait until the user presses a key, because a thread reads from the terminal.
    runtime.shutdown_background();
    code
}

/// Runs a command, after the context has learned which nodes its cluster has and which of them answers.
async fn call_with_current_nodes(verb: Verb, ctx: &Ctx) -> anyhow::Result<ExitCode> {
    let refreshed = login::refresh_nodes(ctx, matches!(verb, Verb::Node(_) | Verb::Status(_))).await;
    // If both fail, the cause is the same, and the command's error is the better one.
    call(verb, ctx).await?;
    if let Err(error) = refreshed {
        out::note(&format!("warning: the context's list of nodes is not updated: {error:#}"));
    }
    Ok(ExitCode::SUCCESS)
}

/// Runs the commands that call the API and print its answers.
async fn call(verb: Verb, ctx: &Ctx) -> anyhow::Result<()> {
    match verb {
        Verb::Deploy(args) => deploy::run(*args, ctx).await,
        Verb::Server(command) => server::run(*command, ctx).await,
        Verb::Login(args) if args.place.contains("://") && !args.place.starts_with("ssh://") => {
            login::with_token(args, ctx).await
        }
        Verb::Login(args) => server::log_in(&args.place, args.name, ctx).await,
        Verb::Backup(command) => backup::run(command, ctx).await,
        Verb::Telemetry(command) => telemetry::run(command, ctx).await,
        Verb::Keys(command) => keys::run(command, ctx).await,
        Verb::Logs(args) => logs::run(args, ctx).await,
        Verb::Open(args) => open::run(args, ctx).await,
        Verb::Proxy(args) => proxy::run(args, ctx).await,
        Verb::Secrets(command) => secrets::run(command, ctx).await,
        Verb::Volumes(command) => volumes::run(command, ctx).await,
        Verb::Releases(args) => releases::run(args, ctx).await,
        Verb::Scale(command) => scale::run(command, ctx).await,
        Verb::Services(command) => services::run(command, ctx).await,
        Verb::Images(command) => images::run(command, ctx).await,
        Verb::Snapshot(args) => snapshot::run(args, ctx).await,
        Verb::Status(args) => status::run(args, ctx).await,
        Verb::Endpoint(args) => endpoint::run(args, ctx).await,
        Verb::Dig(args) => dig::run(args, ctx).await,
        Verb::Machines(command) => machines::run(command, ctx).await,
        Verb::Checks(command) => checks::run(command, ctx).await,
        Verb::Apps(apps::AppsCommand::Restart { name, app }) => {
            restart::restart_app(&ctx.client()?, &name.map_or_else(|| app.name(), Ok)?, Default::default())
                .await
        }
        Verb::Apps(command) => apps::run(command, ctx).await,
        Verb::Orgs(command) => orgs::run(command, ctx).await,
        Verb::Tokens(command) => tokens::run(command, ctx).await,
        Verb::Ips(command) => ips::run(command, ctx).await,
        Verb::Egress(command) => egress::run(command, ctx).await,
        Verb::Networks(command) => networks::run(command, ctx).await,
        Verb::Policies(command) => policies::run(command, ctx).await,
        Verb::Wireguard(command) => wireguard::run(command, ctx).await,
        Verb::Certs(command) => certs::run(command, ctx).await,
        Verb::Node(command) => node::run(command, ctx).await,
        Verb::Up(_)
        | Verb::Stop(_)
        | Verb::Down(_)
        | Verb::Run(_)
        | Verb::Launch(_)
        | Verb::Curl(_)
        | Verb::Dashboard
        | Verb::Logout { .. }
        | Verb::Context(_)
        | Verb::Config(_)
        | Verb::Regions
        | Verb::Platform(_)
        | Verb::Doctor
        | Verb::Trace(_)
        | Verb::Traces(_)
        | Verb::Explain(_)
        | Verb::Top(_)
        | Verb::Ssh(_)
        | Verb::Console(_)
        | Verb::Version
        | Verb::Completions(_)
        | Verb::Man(_)
        | Verb::Chaos(_) => {
            anyhow::bail!("invariant: this verb is run elsewhere")
        }
    }
}

/// Keeps the kernel from backing this process with transparent huge pages where the system's setting is "always".
///
/// A node's heap consists of small regions that together take a few megabytes. With huge pages, each region would take
/// at least 2 MiB. The allocator's feature `no_thp` covers systems whose setting is "madvise". Processes of Machines do
/// not inherit this: `skein machine-init` resets it.
fn disable_huge_pages() {
    // A sandbox may forbid the call. The process then works, but uses more memory.
    nix::sys::prctl::set_thp_disable(true).ok();
}

#[cfg(test)]
mod tests;
