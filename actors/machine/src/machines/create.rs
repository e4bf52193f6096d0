//! Creates Machines.

use std::sync::Arc;

use skein_clock as clock;
use skein_cluster::BoxFuture;
use skein_cluster::configs::canonical;
use skein_entropy::Entropy;
use skein_model::machine::{MachineJson, MachineState};

use super::handle::Machines;
use super::{calls, random_name, volumes};
use crate::config::privileged::Privileged;
use crate::config::{Create, plan};
use crate::error::MachineError;
use crate::life::Desired;
use crate::state::stored::{StoredMachine, TABLE};

impl Machines {
    /// Creates a Machine and, unless `skip_launch` is set, starts it. The Machine is stored when this
    /// returns. Its state is `created` or `starting` then: wait for `started`.
    pub fn create(&self, create: Create) -> BoxFuture<'_, Result<MachineJson, MachineError>> {
        Box::pin(async move {
            let privileged = Privileged::default().updated_by(create.author, &create.config, create.user)?;
            self.check_for_node(&create.config, create.author)?;
            plan::validate(&create.config, &privileged)?;
            let (config_json, hash) = canonical(&create.config)
                .map_err(|error| MachineError::Invalid(format!("it can't be written as JSON: {error}")))?;
            let name = name(create.name)?;
            if !create.skip_launch {
                calls::check_capacity()?;
            }
            let _volume_locks = volumes::reserve(&self.shared, create.app, &create.config, None).await?;
            let id = create.id.unwrap_or_else(|| self.shared.new_id());
            volumes::check_not_moving(&self.shared, create.app, &create.config, id)?;
            if self.app_of(id).is_some() {
                return Err(MachineError::Precondition(format!("there is a machine {id} already")));
            }
            if let Some(egress) = &self.shared.config.egress {
                // Before the process starts, so that none of its connections leaves from another address.
                egress.assign(id, create.app).await.map_err(MachineError::NoEgressAddress)?;
            }
            // Only a release names the id. It makes a Machine without starting it in the place of a stopped one, and
            // autostart passes over a Machine that is only `created`.
            let is_stopped = create.id.is_some() && create.skip_launch && create.config.standbys().is_empty();
            let now = clock::unix_ms();
            let stored = StoredMachine {
                id,
                app: create.app,
                app_name: create.app_name,
                network: create.network,
                name,
                number: self.shared.next_number().await?,
                config: Arc::new(create.config),
                config_json,
                privileged,
                hash,
                version: self.shared.new_version(),
                desired: if create.skip_launch { Desired::Stopped } else { Desired::Started },
                state: if is_stopped { MachineState::Stopped } else { MachineState::Created },
                cordoned: create.cordoned,
                created_ms: now,
                updated_ms: now,
                changed_ms: now,
                start_ms: 0,
                resume_ms: 0,
                events: Default::default(),
                adopt: None,
            };
            self.store_and_add(stored).await?;
            self.get(id)
        })
    }

    pub(super) async fn store_and_add(&self, stored: StoredMachine) -> Result<(), MachineError> {
        let id = stored.id;
        let unavailable =
            |error: String| MachineError::Unavailable(format!("the node could not store it: {error}"));
        let row = stored.row().map_err(|error| unavailable(error.to_string()))?;
        let store = &self.shared.config.store;
        store.put(TABLE, &id.to_string(), &row).await.map_err(|error| unavailable(error.to_string()))?;
        if let Err(refusal) = self.add(stored, false).await {
            // Otherwise the next start of the node would start a Machine that its creator was refused.
            if let Err(error) = store.delete(TABLE, &id.to_string()).await {
                tracing::warn!(machine = %id, %error, "the row of a refused Machine could not be removed");
            }
            return Err(refusal);
        }
        Ok(())
    }
}

/// The name of a new Machine; a random one if none is given.
fn name(given: Option<String>) -> Result<String, MachineError> {
    match given.filter(|name| !name.is_empty()) {
        None => Ok(random_name::generate(&mut Entropy::default())),
        Some(name) if name.len() <= 63 && !name.contains(char::is_control) => Ok(name),
        Some(_) => {
            Err(MachineError::Argument("name has to be 1 to 63 characters without control characters".into()))
        }
    }
}
