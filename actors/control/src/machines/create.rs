//! Creates Machines: chooses the node, and returns once this node's own cluster view has the new Machine, so that the
//! caller can use it at once.

use serde::{Deserialize, Serialize};
use skein_api_types::machines::CreateMachine;
use skein_events::EventKind;
use skein_machine::Create;
use skein_machine::privileged::Privileged;
use skein_machine::validate::check_and_set_defaults;
use skein_model::cluster_view::MachineView;
use skein_model::facts::{App, IMAGES_LEVEL};
use skein_model::machine::{MachineConfig, MachineJson};
use skein_model::{AppId, NodeNumber};
use skein_releases::placement::{Needs, primary_region};

use super::config::LSVD;
use super::naming;
use crate::caller::Call;
use crate::control::{Control, READ_YOUR_WRITES};
use crate::error::{ControlError, RequestError};
use crate::forward::{DECIDES, Location, path_in, write_timeout};
use crate::images::ImageRequest;
use crate::volumes::mounts::node_for_new_machine;

/// The new Machine, with the nonce of the lease if the caller requested one.
#[derive(Debug, Serialize, Deserialize)]
pub struct CreatedMachine {
    #[serde(flatten)]
    pub machine: MachineJson,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nonce: Option<String>,
}

impl Control {
    pub async fn create_machine(
        &self,
        call: &Call,
        app: &App,
        mut body: CreateMachine,
    ) -> Result<CreatedMachine, ControlError> {
        if call.is_forwarded() {
            return self.create_machine_on(self.node().number, call, app, body).await;
        }
        let config = self.check_new(call, app, &mut body)?;
        let region = body.region.as_deref().filter(|region| !region.is_empty());
        let node = self.node_for_machine(call, app, &config, region).await?;
        let Some(name) = body.name.clone().filter(|name| !name.is_empty()) else {
            return self.create_machine_on(node, call, app, body).await;
        };
        if let Location::Remote(leader) = naming::decider(self)
            && !call.headers.contains_key(DECIDES)
        {
            // Without a region, the other node would choose the one that is nearest to itself.
            body.region =
                self.node().reader.load().nodes.get(&node).map(|node| node.record.region.to_string());
            let created: CreatedMachine = leader
                .post_to_decide(call, path_in(app, "machines"), &body, write_timeout(Some(&config)))
                .await?;
            wait_until_visible(self, app.id, &created.machine).await?;
            return Ok(created);
        }
        // The name stays reserved until this node's cluster view has the new Machine.
        let _name_guard = naming::reserve(self, app, call, &name).await?;
        self.create_machine_on(node, call, app, body).await
    }

    pub(crate) async fn create_machine_on(
        &self,
        node: NodeNumber,
        call: &Call,
        app: &App,
        body: CreateMachine,
    ) -> Result<CreatedMachine, ControlError> {
        let created = match self.locate(node) {
            // Each caller would hold copies of this large future on the stack.
            Location::Here => Box::pin(self.create_here(call, app, body)).await?,
            Location::Remote(peer) => {
                peer.post(call, path_in(app, "machines"), &body, write_timeout(body.config.as_ref())).await?
            }
        };
        wait_until_visible(self, app.id, &created.machine).await?;
        Ok(created)
    }

    /// Returns the configuration, with its defaults.
    fn check_new(
        &self,
        call: &Call,
        app: &App,
        body: &mut CreateMachine,
    ) -> Result<MachineConfig, ControlError> {
        let config = body.config.as_mut().ok_or(RequestError::Missing("config"))?;
        config.pin_image(None);
        // The Machine's own node checks this too, but that node may run an older version without the check.
        if self.facts().level() < IMAGES_LEVEL || !config.names_image() {
            Privileged::default().updated_by(call.caller.author(), config, body.user.clone())?;
        }
        check_and_set_defaults(config)?;
        self.check_public_ports(app.id, config)?;
        if body.lsvd {
            return Err(ControlError::Unsupported(LSVD));
        }
        Ok(config.clone())
    }

    async fn node_for_machine(
        &self,
        call: &Call,
        app: &App,
        config: &MachineConfig,
        region: Option<&str>,
    ) -> Result<NodeNumber, ControlError> {
        if let Some(node) = node_for_new_machine(self, app, config, region)? {
            return Ok(node);
        }
        let unfit = ImageRequest { control: self, call, app }.unfit_nodes(config).await?;
        let own_region = self.node().region;
        let nodes = self
            .nodes_from(primary_region(config).and_then(|region| region.parse().ok()).unwrap_or(own_region));
        let watched = config.standbys();
        let group = config.process_group();
        let is_sibling = |MachineView { record, .. }: &MachineView| {
            if watched.is_empty() {
                record.group == group && !record.state.is_final()
            } else {
                watched.contains(&record.id)
            }
        };
        let cluster_view = self.node().reader.load();
        let machines = cluster_view.apps.get(&app.id).into_iter().flat_map(|app| app.machines.values());
        let facts = self.facts();
        let name_of = |node| Some(facts.node(node)?.name.clone());
        let mut needs = Needs {
            region,
            unfit: unfit.into_iter().filter_map(name_of).collect(),
            siblings: machines
                .filter(|machine| is_sibling(machine))
                .filter_map(|machine| name_of(machine.node))
                .collect(),
            ..Needs::of_machine(config, &nodes)
        };
        needs.preferred_regions.push(own_region.to_string());
        self.choose_node(&nodes, needs)
    }

    async fn create_here(
        &self,
        call: &Call,
        app: &App,
        mut body: CreateMachine,
    ) -> Result<CreatedMachine, ControlError> {
        let machines = &self.node().machines;
        let mut config = self.check_new(call, app, &mut body)?;
        ImageRequest { control: self, call, app }.pin(&mut config, None).await?;
        let id = call.caller.if_release(body.skein_id);
        // A node that continues a release may repeat a call that is still under way.
        let _id_guard;
        if let Some(id) = id {
            // The successor of a move or a restore must know its host name and its policies before it starts.
            if !config.mounts.is_empty() {
                self.node().cluster_store.catch_up().await?;
            }
            _id_guard = self.name_locks.lock((app.id, id.to_string())).await;
            if machines.app_of(id).is_some_and(|(owner, _)| owner == app.id) {
                return Ok(CreatedMachine { machine: machines.get(id)?, nonce: None });
            }
        }
        let create = Create {
            id,
            app: app.id,
            app_name: app.name.clone(),
            network: app.network,
            name: body.name.filter(|name| !name.is_empty()),
            skip_launch: body.skip_launch || !config.standbys().is_empty(),
            config,
            author: call.caller.author(),
            user: body.user,
            cordoned: body.skip_service_registration,
        };
        let machine = machines.create(create).await?;
        warn_of_useless_standby(self, app.id, &machine);
        let lease = body
            .lease_ttl
            .filter(|ttl| *ttl > 0)
            .map(|ttl| self.take_lease(call, &machine, ttl, String::new()));
        self.remember(call, app.id, &machine.config).await;
        Ok(CreatedMachine { machine, nonce: lease.transpose()?.map(|lease| lease.nonce) })
    }
}

/// Clients of the Machines API see no warning of the command line, so the app's log gets one.
fn warn_of_useless_standby(control: &Control, app: AppId, standby: &MachineJson) {
    let own = control.node();
    for watched in standby.config.standbys() {
        let Some(host) =
            own.reader.load().machine(watched).filter(|seen| seen.record.app == app).map(|seen| seen.node)
        else {
            continue;
        };
        let reason = if host == own.number {
            "it is on the same server"
        } else if own.cluster_store.status().voters == [host] {
            "the cluster store has no quorum without that Machine's server"
        } else {
            continue;
        };
        let text = format!("Machine {} can't step in for {watched}: {reason}", standby.id);
        skein_events::emit(
            skein_events::event(EventKind::MachineChange, text).of_app(app).of_machine(standby.id),
        );
    }
}

/// Waits until this node's own cluster view has the Machine and its configuration, so that the client finds the Machine
/// and its volumes with its next call. The Machine exists even if that times out.
///
/// # Errors
/// When the app was deleted in the meantime. The Machine's node then destroys the Machine.
async fn wait_until_visible(
    control: &Control,
    app: AppId,
    created: &MachineJson,
) -> Result<(), ControlError> {
    let id = created.id;
    let reader = &control.node().reader;
    let mut versions = reader.watch();
    let exists = || control.facts().app(app).is_some();
    let visible = async {
        if let Some(node) = created.node.as_ref().and_then(|name| control.number_of(name).ok()) {
            control.convergence().fetch_from(node).await;
        }

        let mut was_seen = false;
        while exists() {
            match reader.load().machine(id) {
                Some(machine) if machine.config.is_some() => break,
                Some(_) => was_seen = true,
                // The Machine has been destroyed since.
                None if was_seen => break,
                None => {}
            }
            if versions.changed().await.is_err() {
                break;
            }
        }
    };
    if tokio::time::timeout(READ_YOUR_WRITES, visible).await.is_err() {
        tracing::warn!(machine = %id, "the new Machine and its configuration have not reached this node yet");
    }
    if exists() { Ok(()) } else { Err(ControlError::NotFound("app")) }
}
