//! Machines in backups: everything that makes a Machine, without its process and its place on a node.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use skein_cluster::configs::canonical;
use skein_model::machine::{MachineConfig, MachineState};
use skein_model::{AppId, MachineId, VolumeId, codec};

use super::handle::Machines;
use super::volumes;
use crate::error::MachineError;
use crate::life::Desired;
use crate::state::stored::StoredMachine;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportedMachine {
    pub id: MachineId,
    pub app: AppId,
    /// The row of the store, with its version.
    row: bytes::Bytes,
}

fn unreadable(error: impl std::fmt::Display) -> MachineError {
    MachineError::Unavailable(format!("the stored form of a Machine can't be used: {error}"))
}

impl ExportedMachine {
    fn stored(&self) -> Result<StoredMachine, MachineError> {
        StoredMachine::from_row(codec::decode(&self.row).map_err(unreadable)?).map_err(unreadable)
    }

    fn store(&mut self, stored: &StoredMachine) -> Result<(), MachineError> {
        self.row = codec::encode(&stored.row().map_err(unreadable)?).into();
        Ok(())
    }

    pub fn config(&self) -> Result<Arc<MachineConfig>, MachineError> {
        Ok(self.stored()?.config)
    }

    pub fn should_run(&self) -> Result<bool, MachineError> {
        Ok(self.stored()?.desired == Desired::Started)
    }

    /// With `cordon`, no request starts it either.
    pub fn keep_stopped(&mut self, cordon: bool) -> Result<(), MachineError> {
        let stored = self.stored()?;
        self.store(&StoredMachine {
            desired: Desired::Stopped,
            cordoned: stored.cordoned || cordon,
            ..stored
        })
    }

    /// Lets the Machine mount copies in place of their originals.
    pub fn replace_volumes(&mut self, copies: &BTreeMap<VolumeId, VolumeId>) -> Result<(), MachineError> {
        let mut stored = self.stored()?;
        for mount in &mut Arc::make_mut(&mut stored.config).mounts {
            if let Some(copy) = copies.get(mount.volume.as_str()) {
                mount.volume = copy.to_string();
            }
        }
        (stored.config_json, stored.hash) = canonical(&stored.config).map_err(unreadable)?;
        self.store(&stored)
    }
}

impl Machines {
    /// All Machines that are not destroyed.
    ///
    /// # Errors
    /// [`MachineError::Unavailable`].
    pub fn export(&self) -> Result<Vec<ExportedMachine>, MachineError> {
        let entries = self.shared.table.entries();
        let views = entries.values().map(|entry| Arc::clone(&entry.view.borrow()));
        let existing = views
            .filter(|view| !view.stored.state.is_final() && view.stored.state != MachineState::Destroying);
        existing
            .map(|view| {
                let row = StoredMachine { adopt: None, ..view.stored.clone() }.row().map_err(unreadable)?;
                Ok(ExportedMachine {
                    id: view.stored.id,
                    app: view.stored.app,
                    row: codec::encode(&row).into(),
                })
            })
            .collect()
    }

    /// Adds a Machine of another node, unless this node has it. It keeps its id, gets a new private address, and starts
    /// if it ran before. Its volumes must be here.
    pub async fn import(&self, exported: &ExportedMachine) -> Result<(), MachineError> {
        if self.shared.table.entry(exported.id).is_some() {
            return Ok(());
        }
        let stored = exported.stored()?;
        let _volume_locks = volumes::reserve(&self.shared, stored.app, &stored.config, None).await?;
        let number = self.shared.next_number().await?;
        self.store_and_add(StoredMachine { number, state: MachineState::Stopped, ..stored }).await
    }
}
