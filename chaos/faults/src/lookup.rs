//! Asks the nodes of a testbed what a fault applies to: the cluster store's leader, Machines and host names. Also
//! crashes Machines and actors.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use skein_api_client::{CallError, Client};
use skein_api_types::StatusJson;
use skein_api_types::actors::CrashActorJson;
use skein_api_types::machines::{SendSignal, Signal};
use skein_model::machine::MachineConfig;
use skein_model::{AppName, NodeName};
use skein_testbed::{NodeView, Testbed, TestbedError};

use crate::error::ChaosError;
use crate::inventory::{Inventory, KnownMachine};
use crate::place_word;

const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const DNS_TIMEOUT: Duration = Duration::from_secs(5);
/// The domain of `APP.flycast` names, by which Machines reach an app privately.
const FLYCAST: &str = "flycast";

/// Returns the cluster store's leader, as most running nodes see it.
pub(crate) async fn leader(testbed: &Testbed) -> Result<String, ChaosError> {
    let nodes = testbed.nodes();
    let running = |name: &NodeName| nodes.iter().any(|node| node.spec.name == *name && node.api().is_some());
    let mut votes: BTreeMap<NodeName, usize> = BTreeMap::new();
    for api in nodes.iter().filter_map(NodeView::api) {
        // A node that does not answer has no vote.
        let Ok(seen) = testbed.client(api, CALL_TIMEOUT).nodes().await else { continue };
        if let Some(leader) = seen.into_iter().find(|node| node.registry == "leader" && running(&node.name)) {
            *votes.entry(leader.name).or_default() += 1;
        }
    }
    let leader = votes.into_iter().max_by_key(|(_, count)| *count);
    leader.map(|(name, _)| name.to_string()).ok_or(ChaosError::NoLeader)
}

pub(crate) async fn inventory(testbed: &Testbed) -> Result<Inventory, ChaosError> {
    let node = any_node(testbed)?;
    Inventory::read(&node.client).await.map_err(node.failed())
}

pub(crate) async fn has_checks(testbed: &Testbed, machine: &KnownMachine) -> Result<bool, ChaosError> {
    let node = running_node_named(testbed, &machine.node)?;
    let MachineConfig { services, checks, .. } =
        node.client.machine(&machine.identity.app, &machine.identity.id).await.map_err(node.failed())?.config;
    Ok(!checks.is_empty() || services.iter().any(|service| !service.checks.is_empty()))
}

/// Kills the first process of a Machine.
///
/// # Errors
/// An error of the Machine's node.
pub(crate) async fn crash(testbed: &Testbed, target: &KnownMachine) -> Result<(), ChaosError> {
    let node = running_node_named(testbed, &target.node)?;
    let request = SendSignal { signal: Signal::Name("SIGKILL".to_owned()) };
    node.client
        .signal_machine(&target.identity.app, &target.identity.id, &request)
        .await
        .map_err(node.failed())
}

/// Kills the first actor of a node whose name begins with `words`, and returns its name.
///
/// # Errors
/// [`ChaosError::NoTarget`], or an error of the node.
pub(crate) async fn crash_actor(testbed: &Testbed, node: &str, words: &str) -> Result<String, ChaosError> {
    let name = node.parse().map_err(|_| ChaosError::Invalid("this is not the name of a node"))?;
    let node = running_node_named(testbed, &name)?;
    match node.client.crash_actor(&CrashActorJson { actor: words.to_owned() }).await {
        Ok(crashed) => Ok(crashed.actor),
        Err(error) if error.status() == Some(400) => Err(ChaosError::NoTarget(error.message())),
        Err(error) => Err(node.failed()(error)),
    }
}

/// Checks that clients can connect to an app by the host name `host`.
///
/// # Errors
/// [`ChaosError::NoTarget`], or an error of a node.
pub(crate) async fn check_host(testbed: &Testbed, host: &str) -> Result<(), ChaosError> {
    let node = any_node(testbed)?;
    let StatusJson { base_domain, .. } = node.client.status().await.map_err(node.failed())?;
    let seen = node.client.seen_machines().await.map_err(node.failed())?;
    let apps: BTreeSet<&AppName> = seen.iter().filter_map(|machine| machine.app.as_ref()).collect();
    let mut known: BTreeSet<String> = apps.iter().map(|app| format!("{app}.{base_domain}")).collect();
    if known.contains(host) || apps.iter().any(|app| format!("{app}.{FLYCAST}") == host) {
        return Ok(());
    }
    // The certificate can be for the host name itself or for `*.domain`.
    let domain = host.split_once('.').map_or(host, |(_, domain)| domain);
    for app in apps {
        let list = node.client.certificates(app, "").await.map_err(node.failed())?;
        known.extend(list.certificates.into_iter().map(|certificate| certificate.hostname));
    }
    if known.contains(host) || known.contains(&format!("*.{domain}")) {
        return Ok(());
    }
    let known = known.iter().map(String::as_str);
    Err(ChaosError::no_target(format_args!("no app has the host name {host:?}"), known, "host names"))
}

/// Resolves the name of a host outside the cluster to at least one address that Machines can call.
///
/// # Errors
/// [`ChaosError::UnusableHost`].
pub(crate) async fn addresses(name: &str) -> Result<Vec<IpAddr>, ChaosError> {
    let unusable = |reason: String| ChaosError::UnusableHost { name: name.to_owned(), reason };
    let found = tokio::time::timeout(DNS_TIMEOUT, tokio::net::lookup_host((name, 0)))
        .await
        .map_err(|_| unusable(format!("DNS has not answered within {} s", DNS_TIMEOUT.as_secs())))?
        .map_err(|error| unusable(format!("it has no address ({error})")))?;

    let mut usable = BTreeSet::new();
    let mut reason = "it has no address".to_owned();
    for address in found.map(|found| found.ip().to_canonical()) {
        match place_word::check_address(address) {
            Ok(()) => drop(usable.insert(address)),
            Err(problem) => reason = format!("it resolves to {address}, and {problem}"),
        }
    }
    if usable.is_empty() { Err(unusable(reason)) } else { Ok(Vec::from_iter(usable)) }
}

struct RunningNode {
    name: NodeName,
    client: Client,
}

impl RunningNode {
    fn failed(&self) -> impl FnOnce(CallError) -> ChaosError {
        |source| TestbedError::Call { node: self.name.clone(), source }.into()
    }
}

/// Returns a running node, if possible one that all others have seen.
fn any_node(testbed: &Testbed) -> Result<RunningNode, ChaosError> {
    let nodes = testbed.nodes();
    let ready = nodes.iter().filter(|node| node.ready);
    let mut running = ready.chain(&nodes).filter_map(|node| running_node(testbed, node));
    running.next().ok_or(ChaosError::NoNode)
}

fn running_node(testbed: &Testbed, node: &NodeView) -> Option<RunningNode> {
    Some(RunningNode { name: node.spec.name.clone(), client: testbed.client(node.api()?, CALL_TIMEOUT) })
}

fn running_node_named(testbed: &Testbed, name: &NodeName) -> Result<RunningNode, ChaosError> {
    let node = testbed.nodes().into_iter().find(|node| node.spec.name == *name);
    let not_running = || TestbedError::NotRunning { node: name.clone() }.into();
    node.and_then(|node| running_node(testbed, &node)).ok_or_else(not_running)
}
