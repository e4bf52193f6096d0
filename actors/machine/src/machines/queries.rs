//! Queries about Machines. They read what the actors have published, and send them no messages.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use imbl::OrdMap;
use skein_clock as clock;
use skein_cluster::LocalMachine;
use skein_model::machine::{MachineJson, MachineState};
use skein_model::record::MachineRecord;
use skein_model::{AppId, AppName, ConfigHash, MachineId, RegionCode};
use tokio::sync::watch;
use tokio::task::spawn_blocking;

use super::handle::Machines;
use super::wait::{Progress, WaitFor};
use crate::config::influence::has_more_rights;
use crate::error::MachineError;
use crate::log::LogLine;
use crate::processes::listing::{self, ProcessStat};
use crate::state::stored::MachineStatus;

impl Machines {
    /// Waits until a Machine meets the condition `wanted`. The current state decides, not events: a state
    /// that was reached before counts, unless `wanted` names an event that it has to follow.
    ///
    /// # Errors
    /// [`MachineError::Deadline`], or [`MachineError::Unreachable`] as soon as only another call could lead
    /// to the state.
    pub async fn wait(
        &self,
        id: MachineId,
        wanted: impl Into<WaitFor>,
        timeout: Duration,
    ) -> Result<MachineJson, MachineError> {
        let wanted = wanted.into();
        let entry = self.shared.table.entry(id).ok_or(MachineError::NotFound(id))?;
        let mut views = entry.view.subscribe();
        let decided = views.wait_for(|view| wanted.progress(view) != Progress::Pending);
        let outcome =
            tokio::time::timeout(timeout, decided).await.map(|view| view.map(|view| Arc::clone(&view)));
        match outcome {
            Ok(Ok(view)) if wanted.progress(&view) == Progress::Reached => Ok(self.json(&view)),
            Ok(Ok(view)) => Err(MachineError::Unreachable {
                wanted: wanted.to_string(),
                current: view.stored.state,
                why: view.error.clone().unwrap_or_else(|| {
                    let no_process = view.stored.state == MachineState::Stopped;
                    if no_process { "it has no process; start it first" } else { "it is gone" }.into()
                }),
            }),
            Ok(Err(_)) => Err(MachineError::NotFound(id)),
            Err(_) => Err(MachineError::Deadline {
                wanted: wanted.to_string(),
                current: entry.view.borrow().stored.state,
            }),
        }
    }

    /// A Machine as the API shows it. A destroyed one is kept for a while.
    pub fn get(&self, id: MachineId) -> Result<MachineJson, MachineError> {
        let view = self.view(id).ok_or(MachineError::NotFound(id))?;
        Ok(self.json(&view))
    }

    /// Whether the process of a Machine has more rights than its organization, or would have after a start.
    pub fn has_more_rights(&self, id: MachineId) -> bool {
        self.view(id).is_some_and(|view| {
            let privileged = &view.stored.privileged;
            view.has_more_rights
                || (privileged.external.is_none() && privileged.run_as().is_ok_and(has_more_rights))
        })
    }

    /// The app of a Machine and its name. A destroyed Machine is kept for a while.
    pub fn app_of(&self, id: MachineId) -> Option<(AppId, AppName)> {
        let view = self.view(id)?;
        Some((view.stored.app, view.stored.app_name.clone()))
    }

    /// The last error of a Machine that does not run as it should.
    pub fn last_error(&self, id: MachineId) -> Option<String> {
        self.view(id)?.error.clone()
    }

    /// The Machines of an app, or all of them, by id. Destroyed ones are kept for a while, in that state.
    pub fn list(&self, app: Option<AppId>) -> Vec<MachineJson> {
        let entries = self.shared.table.entries();
        let views = entries.values().map(|entry| Arc::clone(&entry.view.borrow()));
        views
            .filter(|view| app.is_none_or(|app| app == view.stored.app))
            .map(|view| self.json(&view))
            .collect()
    }

    /// The JSON of the configuration with that hash, for other nodes.
    pub fn config_json(&self, hash: ConfigHash) -> Option<Bytes> {
        let entries = self.shared.table.entries();
        let mut views = entries.values().map(|entry| Arc::clone(&entry.view.borrow()));
        views.find(|view| view.stored.hash == hash).map(|view| view.stored.config_json.clone())
    }

    pub(crate) fn region(&self) -> RegionCode {
        self.shared.config.region
    }

    /// A Machine as the proxy sees it.
    pub(crate) fn local(&self, id: MachineId) -> Option<Arc<LocalMachine>> {
        self.shared.table.local(id)
    }

    /// All Machines as the proxy sees them.
    pub(crate) fn locals(&self) -> OrdMap<MachineId, Arc<LocalMachine>> {
        self.shared.table.locals()
    }

    /// The records for gossip, by Machine.
    pub fn records(&self) -> watch::Receiver<OrdMap<MachineId, MachineRecord>> {
        self.shared.table.records()
    }

    /// Whether this node has the Machine, and has not destroyed it.
    pub fn has(&self, id: MachineId) -> bool {
        self.shared.table.entry(id).is_some_and(|entry| !entry.view.borrow().stored.state.is_final())
    }

    /// The last lines that a Machine wrote, oldest first.
    pub fn logs(&self, id: MachineId) -> Option<Vec<LogLine>> {
        self.shared.table.entry(id).map(|entry| entry.log.lines_after(0))
    }

    /// The log lines of an app's Machines with numbers above `after`. Destroyed Machines are kept for a
    /// while.
    pub fn logs_of(&self, app: AppId, after: u64) -> Vec<(MachineId, LogLine)> {
        let entries = self.shared.table.entries();
        let of_app = entries.iter().filter(|(_, entry)| entry.view.borrow().stored.app == app);
        of_app
            .flat_map(|(id, entry)| entry.log.lines_after(after).into_iter().map(|line| (*id, line)))
            .collect()
    }

    pub async fn processes(&self, id: MachineId) -> Result<Vec<ProcessStat>, MachineError> {
        self.shared.table.entry(id).ok_or(MachineError::NotFound(id))?;
        let now_ms = clock::unix_ms();
        let listed = spawn_blocking(move || listing::list(id, now_ms)).await;
        listed
            .map_err(|error| MachineError::Unavailable(format!("the processes could not be listed: {error}")))
    }

    fn view(&self, id: MachineId) -> Option<Arc<MachineStatus>> {
        let entry = self.shared.table.entry(id)?;
        let view = Arc::clone(&entry.view.borrow());
        Some(view)
    }

    fn json(&self, view: &MachineStatus) -> MachineJson {
        let config = &self.shared.config;
        let pull = config.images.as_ref().and_then(|images| images.progress(view.stored.app));
        MachineJson { pull, ..view.json(config.node, &config.node_name, config.region) }
    }
}
