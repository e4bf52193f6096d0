//! Finds out how clients reach the apps of a scenario, and what the Machines' limits are.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv6Addr;
use std::time::Duration;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use skein_api_client::Client;
use skein_api_types::{AuthorityJson, EndpointRequest};
use skein_model::machine::{MachineConfig, MachineJson};
use skein_model::{AppName, MachineId, NetworkId, RegionCode, sixpn};

use super::RunError;
use crate::client::Endpoint;
use crate::scenario::{CalledMachine, Load, Scenario};

const TIMEOUT: Duration = Duration::from_secs(10);
const SAMPLE_IMAGE: &str = "skein/hello";

/// What a run needs to know about the apps of its loads.
#[derive(Debug, Default)]
pub(crate) struct Targets {
    pub(crate) endpoints: BTreeMap<(AppName, RegionCode), Endpoint>,
    pub(crate) hard_limits: BTreeMap<MachineId, Option<u32>>,
    pub(crate) machines: BTreeMap<AppName, Vec<MachineId>>,
    /// The private network of each app.
    pub(crate) networks: BTreeMap<AppName, NetworkId>,
    /// The private addresses of the Machines that loads call.
    pub(crate) called: BTreeMap<CalledMachine, Ipv6Addr>,
}

impl Targets {
    /// Lists the Machines of the apps that get writes again, since a step may have replaced them.
    pub(crate) async fn update_machines(&mut self, client: &Client, loads: &[Load]) -> Result<(), RunError> {
        for load in loads.iter().filter(|load| !load.is_idempotent()) {
            let Some(list) = client.with_timeout(TIMEOUT).machines(&load.app).optional().await? else {
                continue;
            };
            let serving = list.machines.iter().filter(|machine| machine.config.tcp_service(80).is_some());
            self.machines.insert(load.app.clone(), serving.map(|machine| machine.id).collect());
        }
        Ok(())
    }

    /// The endpoint of an app for a client in a region, and then those of the other apps that it may be sent to.
    pub(crate) fn reachable(&self, app: &AppName, region: RegionCode) -> Vec<&Endpoint> {
        let others = self.endpoints.iter().filter(|((other, from), _)| other != app && *from == region);
        [&self.endpoints[&(app.clone(), region)]]
            .into_iter()
            .chain(others.map(|(_, endpoint)| endpoint))
            .collect()
    }

    /// The app that a load calls, if it is in the same private network as the app of the load.
    pub(crate) fn reachable_callee<'l>(&self, load: &'l Load) -> Option<&'l AppName> {
        let called = &load.calls.as_ref()?.app;
        (self.networks.get(called)? == self.networks.get(&load.app)?).then_some(called)
    }
}

/// Asks the cluster about the apps of the loads and workloads.
pub(crate) async fn find(client: &Client, scenario: &Scenario) -> Result<Targets, RunError> {
    let calls: Vec<&CalledMachine> = scenario.loads.iter().filter_map(|load| load.calls.as_ref()).collect();
    let mut targets = find_apps(client, &Vec::from_iter(scenario.clients()), &calls).await?;

    // A redirect may lead to another app of the scenario, such as one for logins.
    let regions: BTreeSet<RegionCode> =
        scenario.workloads.iter().flat_map(|workload| workload.from.clone()).collect();
    let regions = Vec::from_iter(regions);
    let has_workload_alone = |app: &AppName| scenario.workloads.iter().all(|workload| workload.app == *app);
    for app in scenario.apps.iter().map(|app| &app.name).filter(|app| !has_workload_alone(app)) {
        match find_apps(client, &[(app, &regions)], &[]).await {
            Ok(found) => targets.endpoints.extend(found.endpoints),
            // It serves no HTTP, has no public address, or is deployed by a later step.
            Err(RunError::NoService { .. } | RunError::NoApp { .. }) => {}
            Err(RunError::Call(error)) if error.status().is_some_and(|status| status < 500) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(targets)
}

/// Asks the cluster about apps that get requests from these regions, and about the Machines that they call.
pub(crate) async fn find_apps(
    client: &Client,
    clients: &[(&AppName, &[RegionCode])],
    calls: &[&CalledMachine],
) -> Result<Targets, RunError> {
    let client = &client.with_timeout(TIMEOUT);
    let status = client.status().await?;
    let mut targets = Targets::default();
    let calls = || calls.iter().copied();
    let apps: BTreeSet<&AppName> =
        clients.iter().map(|(app, _)| *app).chain(calls().map(|called| &called.app)).collect();
    for app in apps {
        let machines = client.machines(app).optional().await?;
        let machines = machines.ok_or_else(|| RunError::NoApp { app: app.clone() })?.machines;
        if let Some((network, _, _)) = machines.iter().filter_map(private_address).find_map(sixpn::parts) {
            targets.networks.insert(app.clone(), network);
        }
        for called in calls().filter(|called| called.app == *app) {
            let address =
                machines.iter().filter(|machine| machine.region == called.region).find_map(private_address);
            let missing = || RunError::NoCalledMachine { app: app.clone(), region: called.region };
            targets.called.insert(called.clone(), address.ok_or_else(missing)?);
        }
        let services = machines.iter().filter_map(|machine| Some((machine, machine.config.tcp_service(80)?)));
        let services: Vec<_> = services.collect();
        let Some((first, (_, _, port))) = services.first() else {
            return Err(RunError::NoService { app: app.clone() });
        };
        let is_sample = first.config.image == SAMPLE_IMAGE;
        let is_secure = port.force_https;
        let keeps_writes = is_sample && first.config.env.contains_key("WRITES_FOLDER");
        for (machine, (_, service, _)) in &services {
            // The metric counts requests, and other limits count connections.
            let hard = service.limits().hard.filter(|_| service.counts_requests());
            targets.hard_limits.insert(machine.id, hard);
        }
        targets.machines.insert(app.clone(), services.iter().map(|(machine, _)| machine.id).collect());
        let tls = if is_secure { Some(cluster_tls(client).await?) } else { None };
        let regions = clients.iter().filter(|(of, _)| *of == app).flat_map(|(_, regions)| *regions);
        for region in regions.copied().collect::<BTreeSet<RegionCode>>() {
            let request = EndpointRequest {
                app: app.clone(),
                port: if is_secure { 443 } else { 80 },
                node: None,
                from: Some(region.to_string()),
                protocol: None,
                with_proxy_header: false,
            };
            let endpoints = client.endpoints(&request).await?;
            let first = endpoints.first().ok_or_else(|| RunError::NoService { app: app.clone() })?;
            let host = format!("{app}.{}", status.base_domain);
            let endpoint =
                Endpoint { address: first.connect, host, tls: tls.clone(), is_sample, keeps_writes };
            targets.endpoints.insert((app.clone(), region), endpoint);
        }
    }
    Ok(targets)
}

/// Whether any Machine of the cluster runs something else than the sample app.
pub(crate) async fn has_own_apps(client: &Client) -> Result<bool, RunError> {
    let client = client.with_timeout(TIMEOUT);
    let apps: BTreeSet<AppName> =
        client.seen_machines().await?.into_iter().filter_map(|machine| machine.app).collect();
    for app in &apps {
        let Some(list) = client.machines(app).optional().await? else { continue };
        if list.machines.iter().any(|machine| !runs_sample_app(&machine.config)) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn runs_sample_app(config: &MachineConfig) -> bool {
    config.image == SAMPLE_IMAGE && config.init.exec.is_empty()
}

fn private_address(machine: &MachineJson) -> Option<Ipv6Addr> {
    machine.private_ip.parse().ok()
}

/// A TLS configuration that trusts the cluster's own CA.
async fn cluster_tls(client: &Client) -> Result<rustls::ClientConfig, RunError> {
    let AuthorityJson { pem } = client.authority().await?;
    let mut roots = rustls::RootCertStore::empty();
    let unreadable = |error: &dyn std::fmt::Display| {
        RunError::Client(format!("read the certificate of the cluster's CA: {error}"))
    };
    for certificate in CertificateDer::pem_slice_iter(pem.as_bytes()) {
        let certificate = certificate.map_err(|error| unreadable(&error))?;
        roots.add(certificate).map_err(|error| unreadable(&error))?;
    }
    Ok(skein_http::trusting(roots))
}
