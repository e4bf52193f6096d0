//! A run with a process of this node: chooses its ports and its network, and builds the order for
//! machine-init.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;
use std::path::PathBuf;
use std::sync::Arc;

use skein_cluster::statics::StaticFiles;
use skein_cluster::{NamespaceSockets, OwnAddresses, Upstream};
use skein_entropy::Entropy;
use skein_images::ids::ALL_IDS;
use skein_images::{CLUSTER_REGISTRY, ImageName};
use skein_model::isolation::Isolation;
use skein_model::machine::{COMMAND_IMAGE, DEPLOYMENT_KEY, MachineConfig};
use skein_model::{NodeNumber, sixpn};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::driver::{Driver, Prepared};
use super::image::{ImageSource, Variables};
use crate::config::image::ImageUsers;
use crate::config::influence::Secrets;
use crate::config::plan::{self, EnvironmentSources};
use crate::config::{ApiSockets, ProxyUrls};
use crate::life::Settings;
use crate::log::MachineLog;
use crate::processes::commands::{CommandRunner, RunningCommands};
use crate::processes::connection::InitConnection;
use crate::processes::freezer::Freezer;
use crate::processes::network_access::NetworkAccess;
use crate::processes::ports::{self, ReservedPort};
use crate::processes::supervise::{self, MAX_ORDERS, Orders, ProcessEvent};
use crate::protocol::{Launch, NamespaceSettings, Process, Program, RunAs};
use crate::restart::{Exit, SIGKILL};
use crate::state::host::MachineHost;
use crate::state::row::Adoptable;
use crate::state::stored::StoredMachine;
use crate::user_namespace::NOBODY;
use crate::volumes::directories;

/// Where the process of a run comes from.
#[derive(Debug)]
pub(crate) enum Origin {
    New,
    /// The process that an earlier process of this node left running, or a new one if it has ended.
    AdoptedOrNew(Adoptable),
    /// The process that an earlier process of this node left running. If it has ended, the run is lost.
    Adopted(Adoptable),
}

/// The program and arguments of a process, from the plan of its Machine.
pub(super) struct Command<'a> {
    pub(super) program: &'a Program,
    pub(super) args: &'a [String],
    /// Environment variables of this process, besides those of the Machine.
    pub(super) env: &'a BTreeMap<String, String>,
    pub(super) secrets: &'a Secrets,
    pub(super) image: Option<ImageSource>,
}

/// Prepares a run.
///
/// # Errors
/// A message for the Machine's events.
pub(super) fn prepare(
    shared: &MachineHost,
    stored: &StoredMachine,
    command: &Command<'_>,
    log: &Arc<MachineLog>,
    origin: Origin,
    report: impl Fn(ProcessEvent) + Send + Sync + 'static,
) -> Result<Prepared, String> {
    let run_as = match &command.image {
        Some(image) => image.users.rights(),
        None => stored.privileged.run_as().map_err(|error| error.to_string())?,
    };
    let may_be_new = !matches!(origin, Origin::Adopted(_));
    let previous = match origin {
        Origin::New => None,
        Origin::AdoptedOrNew(previous) | Origin::Adopted(previous) => Some(previous),
    };
    let kept_ports = previous.as_ref().and_then(|previous| keep_ports(&previous.ports));
    // A process whose ports were taken in the meantime can't be adopted.
    let previous = previous.filter(|_| kept_ports.is_some());
    // A process that runs keeps its isolation, even if that of the node has changed.
    let isolation = match &previous {
        Some(previous) if previous.ports.is_empty() => Isolation::Netns,
        Some(_) => Isolation::Portable,
        None => shared.config.isolation,
    };
    let reserved = match kept_ports {
        Some(ports) => ports,
        None if isolation == Isolation::Netns => Vec::new(),
        None => reserve_ports(&stored.config)?,
    };
    let ports: Vec<(u16, u16)> = reserved.iter().map(|(internal, port)| (*internal, port.port)).collect();
    let statics = static_files(stored, command, run_as, isolation)?;
    let (upstream, network) = match isolation {
        Isolation::Netns => {
            let (v4, _) = sixpn::GLOBAL_SERVICES;
            let network = network_access(shared, stored, statics.clone());
            let own = OwnAddresses { v4, v6: network.address };
            (Upstream::Inside(own, Arc::clone(&network.sockets)), Some(network))
        }
        Isolation::Portable => {
            let ports = reserved.iter().map(|(internal, port)| (*internal, port.address())).collect();
            (Upstream::Loopback(ports), None)
        }
    };
    let (process, inside) = build_process(shared, stored, command, run_as, &ports, network.as_ref())?;
    let settings = Settings::of(&stored.config)?;
    let launch = Launch {
        process: process.clone(),
        adopt_grace_ms: shared.config.adopt_grace.as_millis() as u64,
        secret: skein_entropy::secret(),
        adopt_at: adopt_at(shared, stored),
        inside,
        kill_signal: settings.kill_signal,
        kill_timeout_ms: settings.kill_timeout.as_millis() as u64,
        cgroup: control_group(shared, stored)?,
        users: None,
        sends_root: statics.is_some() && network.is_some(),
    };
    let image = command
        .image
        .clone()
        .map(|image| (image, variables(shared, stored, command, run_as, network.as_ref())));
    let adoptable = launch.adopt_at.clone().map(|path| match &previous {
        // The new process will listen at the same path if the old one has ended.
        Some(previous) => previous.clone(),
        None => Adoptable { path, secret: launch.secret, ports },
    });
    let (sender, messages) = mpsc::channel(MAX_ORDERS);
    let (suspension, suspension_orders) = watch::channel(false);
    let kill = CancellationToken::new();
    let running = Arc::new(RunningCommands::default());
    let freezer = Freezer::new(shared.faults.watch(stored.id));
    let orders = Orders {
        messages,
        suspension: suspension_orders,
        kill: kill.clone(),
        network,
        commands: Arc::clone(&running),
        freezer,
        init_pid: shared.table.entry(stored.id).map(|entry| Arc::clone(&entry.init_pid)).unwrap_or_default(),
    };
    let admits_organization =
        shared.config.host_processes || stored.config.pinned_image().is_some_and(|image| !image.is_directory);
    let command_runner =
        CommandRunner { orders: sender, commands: running, first_process: process, admits_organization };
    let spawner = shared.spawner.clone();
    let machine = stored.id;
    let log = Arc::clone(log);
    let cgroups = shared.config.cgroups.clone();
    let report = move |event: ProcessEvent| {
        // Before the report, after which the next run can make the group again.
        cgroups.iter().filter(|_| event.is_last()).for_each(|cgroups| cgroups.remove(machine));
        report(event);
    };
    // Checks, and the time that the process has to listen, begin when the image is ready.
    let (ready, addresses) = watch::channel(image.is_none().then(|| upstream.clone()));
    let reachable = Some(upstream.clone());
    let task = Box::pin(async move {
        let launch = match previous {
            None if may_be_new => launch,
            None => {
                return report(ProcessEvent::Lost("another process now uses a port of this Machine".into()));
            }
            Some(previous) => {
                match InitConnection::adopt(&previous.path, previous.secret).await {
                    Ok(connection) if connection.is_stopping() => connection.wait_for_end(&orders.kill).await,
                    Ok(connection) => {
                        ready.send_replace(reachable);
                        return supervise::adopt(connection, machine, orders, &log, report).await;
                    }
                    Err(error) => {
                        tracing::info!(%error, %machine, "the Machine's process ended while the node was down")
                    }
                }
                if !may_be_new {
                    return report(ProcessEvent::Lost(
                        "the Machine's process ended while the node was down".into(),
                    ));
                }
                Launch { secret: previous.secret, adopt_at: Some(previous.path), ..launch }
            }
        };
        let (launch, _mounted) = match image {
            None => (launch, None),
            Some((image, variables)) => {
                match orders.kill.run_until_cancelled(image.complete(machine, launch, variables)).await {
                    Some(Ok((launch, mounted))) => (launch, Some(mounted)),
                    Some(Err(error)) => return report(ProcessEvent::LaunchFailed(error)),
                    None => return report(ProcessEvent::Ended(Exit::Signal(SIGKILL), String::new())),
                }
            }
        };
        ready.send_replace(reachable);
        supervise::launch(spawner, machine, launch, orders, &log, report).await;
    });
    let driver = Driver::Process {
        command_runner,
        suspension,
        kill,
        upstream,
        statics,
        _ports: reserved,
        _mounts: shared.mounted.add(stored.id, &stored.config),
    };
    Ok(Prepared { driver, adoptable, task, addresses })
}

/// Creates the Machine's control group, for its limits and its freezer. A process that is adopted keeps its group.
fn control_group(shared: &MachineHost, stored: &StoredMachine) -> Result<Option<PathBuf>, String> {
    let limits = shared.config.sizes.limits(&stored.config);
    let group = shared.config.cgroups.as_ref().map(|cgroups| cgroups.apply(stored.id, limits)).transpose();
    group.map_err(|error| format!("the Machine's limits can't be set: {error}"))
}

fn static_files(
    stored: &StoredMachine,
    command: &Command<'_>,
    run_as: Option<RunAs>,
    isolation: Isolation,
) -> Result<Option<Arc<StaticFiles>>, String> {
    let mappings = stored.config.statics().map_err(|error| format!("statics: {error}"))?;
    if mappings.is_empty() {
        return Ok(None);
    }
    let users = match (command.image.as_ref().map(|image| image.users), run_as) {
        // The Machine sees no files of other organizations' ranges.
        (Some(ImageUsers::Range), _) => ALL_IDS,
        (_, None | Some(RunAs { uid: 0, .. })) => 0..u32::MAX,
        // In a user namespace, the files of all users without a mapping appear as those of `nobody`.
        (_, Some(NOBODY)) if !nix::unistd::geteuid().is_root() => 0..0,
        (_, Some(RunAs { uid, .. })) => uid..uid.saturating_add(1),
    };
    let version =
        stored.config.pinned_image().map(|image| format!("{:.12}-", image.digest.hex())).unwrap_or_default();
    let statics = StaticFiles::new(mappings, version, users);
    if isolation == Isolation::Portable {
        statics.set_root(std::fs::File::open("/").map_err(|error| format!("statics: {error}"))?);
    }
    Ok(Some(Arc::new(statics)))
}

fn variables(
    shared: &MachineHost,
    stored: &StoredMachine,
    command: &Command<'_>,
    run_as: Option<RunAs>,
    network: Option<&NetworkAccess>,
) -> Variables {
    let has_own_root = stored.config.pinned_image().is_some_and(|image| !image.is_directory);
    let mut inherited = if has_own_root { BTreeMap::new() } else { shared.config.inherited.clone() };
    if let Some(socket) = network.and_then(|network| network.api.as_ref()) {
        inherited.extend(socket.variables.clone());
    }
    let mut platform = platform_variables(shared, stored);
    if network.is_none() {
        let url = shared.config.proxy.as_ref().map(|ProxyUrls(url_of)| ("SKEIN_PROXY", url_of(stored.id)));
        platform.extend(url);
    }
    let receiver = shared.config.telemetry.as_ref().filter(|receiver| (receiver.has_collector)());
    let telemetry = receiver.map(|receiver| {
        receiver.variables(stored.id, stored.app_name.as_str(), shared.config.region, network.is_some())
    });
    Variables { inherited, secrets: command.secrets.for_user(run_as), platform, telemetry }
}

fn network_access(
    shared: &MachineHost,
    stored: &StoredMachine,
    statics: Option<Arc<StaticFiles>>,
) -> NetworkAccess {
    let api = shared.config.api.as_ref().and_then(|ApiSockets(open)| {
        let socket = open(stored.id, stored.app);
        socket
            .inspect_err(
                |error| tracing::warn!(machine = %stored.id, %error, "the Machine has no /.fly/api socket"),
            )
            .ok()
    });
    NetworkAccess {
        sockets: Arc::new(NamespaceSockets::default()),
        machine: stored.id,
        network: stored.network,
        address: sixpn::machine(stored.network, shared.config.node, stored.number),
        router: Arc::clone(&shared.config.router),
        api,
        statics,
    }
}

/// The process to start, and the namespaces for it if the Machine has a network of its own.
fn build_process(
    shared: &MachineHost,
    stored: &StoredMachine,
    command: &Command<'_>,
    run_as: Option<RunAs>,
    ports: &[(u16, u16)],
    network: Option<&NetworkAccess>,
) -> Result<(Process, Option<NamespaceSettings>), String> {
    let mounts = directories::list(&shared.volumes, &stored.config)?;
    if command.image.is_none() {
        directories::give_to(&mounts, run_as, 0..0)?;
    }
    let Variables { inherited, secrets, platform, telemetry } =
        variables(shared, stored, command, run_as, network);
    let sources = EnvironmentSources {
        inherited: &inherited,
        chosen: &stored.privileged.environment(),
        secrets,
        platform: &platform,
        ports,
    };
    let mut env = plan::environment(&stored.config, command.env, sources);
    telemetry.iter().for_each(|telemetry| telemetry.add_to(&mut env));
    let mut args = command.args.to_vec();
    let inside = match network {
        Some(network) => {
            args.extend(sample_app_port(command.program, stored));
            Some(NamespaceSettings {
                hostname: shared
                    .config
                    .moves
                    .as_ref()
                    .map_or(stored.id, |moves| moves.host_name(stored.id))
                    .to_string(),
                address: network.address,
                api: network.api.as_ref().map(|socket| socket.directory.clone()),
                hidden: shared.spawner.hidden.to_vec(),
                mounts,
                image: None,
            })
        }
        None => {
            directories::check_reachable(&mounts, run_as)?;
            for (directory, _) in &mounts {
                directories::close(directory).map_err(|error| {
                    format!("{} can't be closed to other users: {error}", directory.display())
                })?;
            }
            env.extend(directories::variables(&mounts));
            None
        }
    };
    let process = Process {
        program: command.program.clone(),
        args,
        env: env.into_iter().collect(),
        dir: stored.privileged.working_dir(&shared.config.working_dir).to_owned(),
        run_as,
    };
    Ok((process, inside))
}

/// The path at which machine-init waits for a restarted node; `None` if processes end with the node.
fn adopt_at(shared: &MachineHost, stored: &StoredMachine) -> Option<PathBuf> {
    if shared.config.adopt_grace.is_zero() {
        return None;
    }
    let run = shared.new_version().to_string();
    Some(shared.adopt_dir.join(format!("{}-{}", stored.id, &run[run.len() - 8..])))
}

fn reserve_ports(config: &MachineConfig) -> Result<Vec<(u16, ReservedPort)>, String> {
    let mut rng = Entropy::default();
    let no_free_port = "no loopback port is free for it on this machine; stop some Machines";
    let reserve = |internal| Ok((internal, ports::reserve(&mut rng).ok_or(no_free_port)?));
    plan::internal_ports(config).into_iter().map(reserve).collect()
}

/// Reserves the ports of a process that runs already; `None` if another process has reserved one of them in
/// the meantime.
fn keep_ports(ports: &[(u16, u16)]) -> Option<Vec<(u16, ReservedPort)>> {
    ports.iter().map(|(internal, port)| Some((*internal, ports::reserve_in_use(*port)?))).collect()
}

/// The port of the sample app, as an argument. In a network of its own no environment variable names it.
fn sample_app_port(program: &Program, stored: &StoredMachine) -> Option<String> {
    let port = plan::internal_ports(&stored.config).into_iter().find(|port| *port != plan::NO_PORT)?;
    (*program == Program::Own).then(|| port.to_string())
}

/// An IPv6 address from the documentation prefix (RFC 3849) for Machines that can't connect to other
/// hosts by IPv6, since programs expect an address.
fn stand_in_ip(node: NodeNumber) -> Ipv6Addr {
    let [high, low] = [(node.0 >> 16) as u16, node.0 as u16];
    Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, high, low)
}

/// The image of a Machine. An image of the cluster and a command get the tag of the platform's builds, from which apps
/// take the id of their deploy: Elixir nodes have it in their names.
fn image_reference(stored: &StoredMachine) -> String {
    let MachineConfig { image, metadata, .. } = &*stored.config;
    if image != COMMAND_IMAGE {
        if let Some((name, _)) = image.split_once('@').filter(|(name, _)| name.contains(":deployment-")) {
            return name.to_owned();
        }
        return match (image.parse::<ImageName>(), stored.config.pinned_image()) {
            (Ok(name), Some(pinned)) if name.host() == CLUSTER_REGISTRY => {
                let tag = name.digest.unwrap_or(pinned.digest).deployment_tag();
                format!("{CLUSTER_REGISTRY}/{}:{tag}", stored.app_name)
            }
            _ => image.clone(),
        };
    }
    let deployment = metadata.get(DEPLOYMENT_KEY).cloned().unwrap_or_else(|| stored.version.to_string());
    format!("{image}:deployment-{deployment}")
}

/// The [environment variables of the platform](https://fly.io/docs/machines/runtime-environment/).
fn platform_variables(shared: &MachineHost, stored: &StoredMachine) -> Vec<(&'static str, String)> {
    let config = &stored.config;
    let memory = config.guest.as_ref().and_then(|guest| guest.memory_mb).unwrap_or(256);
    let address = sixpn::machine(stored.network, shared.config.node, stored.number);
    let public_ip = shared.config.egress.as_ref().and_then(|egress| egress.public_ip(stored.id));
    let public_ip = public_ip.unwrap_or_else(|| stand_in_ip(shared.config.node));
    vec![
        ("FLY_APP_NAME", stored.app_name.to_string()),
        ("FLY_MACHINE_ID", stored.id.to_string()),
        ("FLY_ALLOC_ID", stored.id.to_string()),
        ("FLY_REGION", shared.config.region.to_string()),
        ("FLY_PUBLIC_IP", public_ip.to_string()),
        ("FLY_PRIVATE_IP", address.to_string()),
        ("FLY_IMAGE_REF", image_reference(stored)),
        ("FLY_MACHINE_VERSION", stored.version.to_string()),
        ("FLY_PROCESS_GROUP", config.process_group().to_string()),
        ("FLY_VM_MEMORY_MB", memory.to_string()),
    ]
}
