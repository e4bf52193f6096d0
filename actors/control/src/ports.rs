//! Checks the public ports in the configurations of Machines.

use skein_api_types::address_check::check_ports_for_shared_address;
use skein_model::AppId;
use skein_model::facts::{AddressKind, App};
use skein_model::machine::MachineConfig;

use crate::control::Control;
use crate::error::{AccessError, ControlError};

impl Control {
    /// Refuses configurations with a port that this node does not open for the app.
    pub fn check_app_ports<'a>(
        &self,
        app: &App,
        configs: impl IntoIterator<Item = &'a MachineConfig>,
    ) -> Result<(), ControlError> {
        let Some(allowed) = &self.node().app_ports else { return Ok(()) };
        let is_tenant = self.facts().is_tenant(app.org);
        match configs.into_iter().find_map(|config| allowed.first_refused(config, is_tenant)) {
            None => Ok(()),
            Some(port) => {
                Err(AccessError::Port { app: app.name.clone(), port, node: self.node().name.clone() }.into())
            }
        }
    }

    /// Refuses a configuration that gives an app its first ports if the app's shared address leads to none of them, and
    /// one with a port that an app with a public address may not have.
    pub(super) fn check_public_ports(&self, app: AppId, config: &MachineConfig) -> Result<(), ControlError> {
        let facts = self.facts();
        let addresses = facts.addresses_of(app);
        if (!addresses.is_empty() || facts.uses_shared(app))
            && let Some(app) = facts.app(app)
        {
            self.check_app_ports(app, [config])?;
        }
        if facts.claim_of(app).is_some()
            || addresses.iter().all(|address| address.kind != AddressKind::SharedV4)
        {
            return Ok(());
        }
        let cluster_view = self.node().reader.load();
        let machines = cluster_view.apps.get(&app).into_iter().flat_map(|app| app.machines.values());
        let configs = machines.filter_map(|machine| machine.config.as_deref()).chain([config]);
        Ok(check_ports_for_shared_address(configs)?)
    }
}
