//! What the steps of one run share.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use skein_api_client::{Call, CallError, Client};
use skein_api_types::releases::Target;
use skein_model::machine::{MachineConfig, MachineJson, RELEASE_KEY, ROLE_KEY};
use skein_model::{AppName, MachineId, NodeName, ProcessGroup};
use tokio::time::{Instant, sleep};

use crate::machine::{DEPLOY_MARKER, Role, Seen};

/// How long a call is repeated while a live node can't answer it.
const RETRY_TIME: Duration = Duration::from_secs(30);
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(300);
/// The lines of a failed Machine's log in a report.
const LAST_LINES: usize = 20;

/// Takes the lines that tell what happens.
pub type Report = Arc<dyn Fn(String) + Send + Sync>;

/// Clones share what has happened.
#[derive(Clone)]
pub struct Run {
    pub(super) client: Client,
    pub(super) app: AppName,
    pub(super) target: Arc<Target>,
    pub(super) report: Report,
    /// The Machines from before the release.
    before: Arc<BTreeSet<MachineId>>,
    /// Whether no release is recorded, so that the update of an absent node's Machine must be deferred.
    pub(super) is_unrecorded: bool,
    memory: Arc<Mutex<Memory>>,
}

#[derive(Default)]
pub(super) struct Memory {
    /// The groups of which a Machine has passed the smoke check.
    pub(super) proven: BTreeSet<ProcessGroup>,
    /// The groups that had a Machine which accepted connections.
    pub(super) listening: BTreeSet<ProcessGroup>,
    pub(super) started: BTreeSet<MachineId>,
    /// The Machines of absent nodes, and whether their nodes will change them.
    pub(super) skipped: BTreeMap<MachineId, bool>,
    /// The volumes that new Machines of this run have taken.
    pub(super) taken: BTreeSet<String>,
    /// Held while a Machine is created in a region. The API chooses the emptiest node, so it must know the last one.
    pub(super) placing: BTreeMap<Option<String>, Arc<tokio::sync::Mutex<()>>>,
}

impl Run {
    pub fn new(
        client: Client,
        app: AppName,
        target: Target,
        before: BTreeSet<MachineId>,
        report: Report,
    ) -> Self {
        let (target, before) = (Arc::new(target), Arc::new(before));
        Self { client, app, target, report, before, is_unrecorded: false, memory: Arc::default() }
    }

    /// For a cluster that stores no releases.
    #[must_use]
    pub fn unrecorded(self) -> Self {
        Self { is_unrecorded: true, ..self }
    }

    pub fn target(&self) -> &Target {
        &self.target
    }

    /// The Machines of absent nodes, and whether their nodes will change them.
    pub fn skipped(&self) -> BTreeMap<MachineId, bool> {
        self.memory(|memory| memory.skipped.clone())
    }

    /// A Machine whose node died during the run that has failed may have its version.
    pub fn inherit_skipped(&self, failed: &Self) {
        let skipped = failed.skipped();
        self.memory(|memory| memory.skipped.extend(skipped));
    }

    /// The app's Machines as they are now.
    pub async fn machines(&self) -> anyhow::Result<Vec<MachineJson>> {
        Ok(self.retry(|| self.client.machines(&self.app)).await?.machines)
    }

    pub fn seen(&self, machines: &[MachineJson]) -> Vec<Seen> {
        Seen::all(machines, |id| !self.before.contains(&id))
    }

    pub(super) fn memory<T>(&self, with: impl FnOnce(&mut Memory) -> T) -> T {
        with(&mut self.memory.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(super) fn note(&self, line: String) {
        (self.report)(line);
    }

    pub(super) fn stamped(&self, config: &MachineConfig, role: Role) -> MachineConfig {
        let mut config = config.clone();
        let version =
            (self.target.version > 0 && !self.is_unrecorded).then(|| self.target.version.to_string());
        let role = (role != Role::Member).then(|| role.name().to_owned());
        for (key, value) in
            [(DEPLOY_MARKER.0, Some(DEPLOY_MARKER.1.to_owned())), (RELEASE_KEY, version), (ROLE_KEY, role)]
        {
            config.metadata.remove(key);
            config.metadata.extend(value.map(|value| (key.to_owned(), value)));
        }
        config
    }

    /// For calls that do no harm when they are repeated.
    pub(super) async fn retry<T: Send + 'static>(&self, call: impl Fn() -> Call<T>) -> Result<T, CallError> {
        let deadline = Instant::now() + RETRY_TIME;
        loop {
            match call().await {
                Err(error) if error.status() == Some(503) && Instant::now() < deadline => {
                    sleep(RETRY_PAUSE).await
                }
                result => return result,
            }
        }
    }

    /// Returns once the node counts as dead, or as removed.
    pub(super) async fn until_dead(&self, node: Option<&NodeName>) {
        loop {
            // A node that can't say has no evidence of a death.
            let nodes = self.client.nodes().await;
            if nodes.is_ok_and(|nodes| !nodes.iter().any(|known| Some(&known.name) == node && known.alive)) {
                return;
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Waits until all live edges know the changes so far. One that is slow must not stop a release.
    pub(super) async fn spread(&self) {
        if let Err(error) = self.client.gossip_barrier().await {
            self.note(format!("warning: not all nodes know the last step yet: {}", error.message()));
        }
    }

    pub(super) async fn report_log(&self, id: MachineId) {
        match self.client.logs(&self.app, Some(id), None, &BTreeMap::new()).await {
            Ok(lines) => {
                for line in &lines[lines.len().saturating_sub(LAST_LINES)..] {
                    self.note(format!("  {}", line.message));
                }
            }
            Err(error) => self.note(format!("the output of Machine {id} can't be read: {}", error.message())),
        }
    }
}
