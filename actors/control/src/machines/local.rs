//! The operations on a Machine of this node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use nix::sys::signal::Signal;
use skein_api_types::machines::UpdateMachine;
use skein_machine::life::Settings;
use skein_machine::{Exec, Executed, MachineError, Machines, ProcessStat, Update, WaitFor, signal_number};
use skein_model::MachineId;
use skein_model::facts::{App, Scope};
use skein_model::machine::{MachineJson, MachineState};
use skein_releases::fleet::Order;

use super::config::take_config;
use crate::caller::Call;
use crate::control::Control;
use crate::error::{AccessError, ControlError, RequestError};
use crate::images::ImageRequest;
use crate::lease::Lease;
use crate::volumes::mounts::check_on_node;

/// A Machine of this node, for one caller.
#[derive(Clone)]
pub struct LocalMachine {
    pub(super) control: Control,
    pub(super) call: Call,
    pub(super) app: Arc<App>,
    pub(super) id: MachineId,
}

/// How a process is stopped. What is absent comes from the Machine's configuration.
#[derive(Debug, Clone, Default)]
pub struct Stop {
    pub signal: Option<String>,
    pub timeout: Option<Duration>,
    /// The time for requests in flight. Only a release can set it.
    pub drain: Option<Duration>,
}

impl LocalMachine {
    pub fn id(&self) -> MachineId {
        self.id
    }

    fn machines(&self) -> &Machines {
        &self.control.node().machines
    }

    /// For a change, which another caller's lease forbids, and so does a move.
    fn unleased(&self) -> Result<&Machines, ControlError> {
        self.control.check_lease(&self.call, self.id)?;
        self.check_not_moving()?;
        Ok(self.machines())
    }

    fn check_not_moving(&self) -> Result<(), MachineError> {
        if self.call.caller.release.is_some() {
            return Ok(());
        }
        self.control.check_reservation(self.app.id, |reservation| reservation.check_machine(self.id))
    }

    pub fn get(&self) -> Result<MachineJson, ControlError> {
        Ok(self.machines().get(self.id)?)
    }

    pub async fn wait(&self, condition: WaitFor, timeout: Duration) -> Result<MachineJson, ControlError> {
        Ok(self.machines().wait(self.id, condition, timeout).await?)
    }

    pub async fn processes(&self) -> Result<Vec<ProcessStat>, ControlError> {
        Ok(self.machines().processes(self.id).await?)
    }

    pub(super) fn logs(&self, after: u64) -> Vec<(u64, String)> {
        let lines = self.machines().logs(self.id).unwrap_or_default().into_iter();
        lines.filter(|line| line.number > after).map(|line| (line.number, line.line)).collect()
    }

    /// No lease is checked: a command does not change the Machine's configuration, and clients send no nonce with it,
    /// even if they hold the lease.
    pub async fn exec(&self, exec: Exec) -> Result<Executed, ControlError> {
        Ok(self.machines().exec(self.id, exec).await?)
    }

    pub async fn update(&self, mut body: UpdateMachine) -> Result<MachineJson, ControlError> {
        let Self { control, call, app, id } = self;
        let machines = self.unleased()?;
        let mut config = take_config(&mut body)?;
        control.check_public_ports(app.id, &config)?;
        check_on_node(control, app, &config, *id, control.node().number)?;
        let region = control.node().region;
        if body.region.is_some_and(|requested| !requested.is_empty() && requested != region.as_str()) {
            return Err(RequestError::OtherRegion(region).into());
        }
        let MachineJson { name, config: previous, state: before, .. } = self.get()?;
        if body.name.is_some_and(|requested| !requested.is_empty() && requested != name) {
            return Err(RequestError::OtherName(name).into());
        }
        ImageRequest { control, call, app }.pin(&mut config, Some(&previous)).await?;
        let update = Update {
            skip_launch: body.skip_launch
                || (!config.standbys().is_empty() && before != MachineState::Started),
            config,
            author: call.caller.author(),
            user: body.user,
            drain: call.caller.if_release(body.skein_drain).map(|time| time.0),
            cordon: body.skip_service_registration,
            current_version: body.current_version.filter(|version| !version.is_empty()),
        };
        let updated = machines.update(*id, update).await?;
        control.remember(call, app.id, &previous).await;
        Ok(updated)
    }

    pub async fn destroy(&self, force: bool) -> Result<(), ControlError> {
        let config = self.get()?.config;
        self.unleased()?.destroy(self.id, force).await?;
        self.control.leases(|leases| leases.forget(self.id));
        // The caller's next list must not show the Machine.
        self.machines().wait_while_destroying(self.id).await;
        self.control.remember(&self.call, self.app.id, &config).await;
        Ok(())
    }

    /// Returns the state before.
    pub async fn start(&self) -> Result<MachineState, ControlError> {
        Ok(self.unleased()?.start_machine(self.id).await?)
    }

    /// Returns before the Machine is suspended.
    pub async fn suspend(&self) -> Result<(), ControlError> {
        self.unleased()?.suspend(self.id).await?;
        Ok(())
    }

    pub async fn stop(&self, Stop { signal, timeout, drain }: Stop) -> Result<(), ControlError> {
        let machines = self.unleased()?;
        self.check_signal(signal.as_deref())?;
        match self.call.caller.if_release(drain) {
            Some(drain) => machines.drain_and_stop(self.id, Some(drain)).await?,
            None => _ = machines.stop(self.id, signal, timeout).await?,
        }
        Ok(())
    }

    pub async fn restart(&self, Stop { signal, timeout, drain }: Stop) -> Result<(), ControlError> {
        let machines = self.unleased()?;
        self.check_signal(signal.as_deref())?;
        match self.call.caller.if_release(drain) {
            Some(drain) => machines.drain_and_restart(self.id, Some(drain)).await?,
            None => _ = machines.restart(self.id, signal, timeout).await?,
        }
        Ok(())
    }

    pub async fn signal(&self, signal: String) -> Result<(), ControlError> {
        let machines = self.unleased()?;
        self.check_signal(Some(&signal))?;
        machines.signal(self.id, signal).await?;
        Ok(())
    }

    pub async fn cordon(&self) -> Result<(), ControlError> {
        // From its cordon on, a move relies on this node to refuse other callers.
        if self.call.caller.release.is_some() && !self.get()?.config.mounts.is_empty() {
            self.control.node().cluster_store.catch_up().await?;
        }
        Ok(self.unleased()?.cordon(self.id).await?)
    }

    pub async fn uncordon(&self) -> Result<(), ControlError> {
        Ok(self.unleased()?.uncordon(self.id).await?)
    }

    pub(super) async fn order(&self, order: Order) -> Result<(), ControlError> {
        match order {
            Order::Start => self.start().await.map(drop),
            Order::Stop { drain } => self.stop(Stop { drain, ..Stop::default() }).await,
            Order::Restart { drain } => self.restart(Stop { drain, ..Stop::default() }).await,
            Order::Cordon => self.cordon().await,
            Order::Uncordon => self.uncordon().await,
            Order::Destroy => self.destroy(true).await,
        }
    }

    /// A key without a value is removed. No lease is checked: flyctl's blue-green deploys change the metadata of leased
    /// Machines without sending the nonce.
    pub async fn set_metadata(
        &self,
        changes: BTreeMap<String, Option<String>>,
        expected_version: Option<String>,
    ) -> Result<(), ControlError> {
        // A program may state its role while it stops or starts for a move.
        if self.call.from_machine != Some(self.id) {
            self.check_not_moving()?;
        }
        // By such a key, a program could leave a policy that restricts it, or join one that allows more.
        if let Some(app) = self.call.caller.machine_app {
            for policy in self.control.facts().policies_of(app) {
                if let Some(key) = policy.selector.metadata.keys().find(|key| changes.contains_key(*key)) {
                    return Err(AccessError::KeyOfPolicy {
                        policy: policy.name.to_string(),
                        key: key.clone(),
                    }
                    .into());
                }
            }
        }
        // The process reads its metadata from its environment and from the API.
        if self.outranks_caller() {
            return Err(MachineError::MoreRights("change its metadata").into());
        }
        self.machines().set_metadata(self.id, changes, expected_version).await?;
        Ok(())
    }

    pub fn lease(&self) -> Result<Lease, ControlError> {
        Ok(self.control.lease_of(self.get()?.id)?)
    }

    /// Takes the lease for `ttl` seconds, or extends that of the caller.
    pub fn take_lease(&self, ttl: u64, description: String) -> Result<Lease, ControlError> {
        Ok(self.control.take_lease(&self.call, &self.get()?, ttl, description)?)
    }

    pub fn release_lease(&self) -> Result<(), ControlError> {
        Ok(self.control.release_lease(&self.call, self.id)?)
    }

    /// Whether the process has more rights than the caller, who then must not steer it. The caller can still start and
    /// stop the Machine, and update it, which takes the rights away.
    fn outranks_caller(&self) -> bool {
        // Without a tenant, the callers are programs in the operator's own Machines.
        let is_tenant =
            matches!(self.call.caller.scope, Scope::Org(org) if self.control.facts().is_tenant(org));
        is_tenant && self.call.from_machine != Some(self.id) && self.machines().has_more_rights(self.id)
    }

    /// Refuses such a caller a signal that a stop would not send, such as SIGUSR1, at which Node.js opens its debugger.
    fn check_signal(&self, name: Option<&str>) -> Result<(), ControlError> {
        if let Some(name) = name
            && self.outranks_caller()
        {
            let signal = signal_number(name).map_err(MachineError::Argument)?;
            let kill_signal = Settings::of(&self.get()?.config).map_err(MachineError::Invalid)?.kill_signal;
            if ![kill_signal, Signal::SIGTERM as i32, Signal::SIGKILL as i32].contains(&signal) {
                return Err(MachineError::MoreRights("send it other signals than those of a stop").into());
            }
        }
        Ok(())
    }
}
