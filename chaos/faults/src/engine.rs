//! Applies the active faults to the nodes of a testbed.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use skein_api_client::ErrorChain;
use skein_events::{Event, SpanRef, now_us};
use skein_model::NodeName;
use skein_model::random::Seed;
use skein_testbed::{NodeView, Testbed, TestbedError};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::apply::AppliedFaults;
use crate::error::ChaosError;
use crate::family::{AffectedMachine, HealingStage};
use crate::fault::Fault;
use crate::history::{Export, FaultEventJson, History};
use crate::inventory::KnownMachine;
use crate::json::{ActiveJson, InjectJson};
use crate::place;
use crate::resolve::{Resolved, resolve};
use crate::sent_faults::SentFaults;

/// The pause before faults that could not be set are sent again.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The faults of one testbed. Clones share their state.
#[derive(Debug, Clone)]
pub struct Faults(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    testbed: Testbed,
    table: Mutex<Table>,
    /// The faults that were last sent to each node. The lock serializes changes.
    applied: tokio::sync::Mutex<AppliedFaults>,
    sent_faults: tokio::sync::Mutex<SentFaults>,
    tasks: Mutex<JoinSet<()>>,
    /// Each change of [`Faults::uninterrupted`] holds a receiver until it is complete.
    changes_in_progress: watch::Sender<()>,
}

#[derive(Debug)]
struct Table {
    /// The number of the last fault.
    last: u64,
    active: BTreeMap<u64, Active>,
    history: History,
}

impl Table {
    /// Removes the faults that have ended without healing, such as `kill` after a restart of its node.
    fn remove_ended(&mut self, nodes: &[NodeView]) {
        for (id, _) in self.active.extract_if(.., |_, active| active.remaining(nodes).is_empty()) {
            self.history.on_ended(id, now_us());
        }
    }
}

#[derive(Debug, Clone)]
struct Active {
    resolved: Resolved,
    /// The incarnation of each node at the injection. A later start of a node ends its faults `kill`, `pause` and `drain`.
    incarnations: BTreeMap<NodeName, u64>,
    heals_at: Option<Instant>,
    /// Whether the fault is being removed from the nodes. It stays listed until all running nodes have accepted
    /// this.
    is_ending: bool,
    /// The span of its injection.
    span: SpanRef,
}

impl Faults {
    /// Returns an engine without faults. It also sends the active faults to nodes that start later.
    pub fn new(testbed: Testbed, export: Export) -> Self {
        let mut changes = testbed.changes();
        let inner = Arc::new(Inner {
            testbed,
            table: Mutex::new(Table { last: 0, active: BTreeMap::new(), history: History::new(export) }),
            sent_faults: tokio::sync::Mutex::default(),
            applied: tokio::sync::Mutex::default(),
            tasks: Mutex::default(),
            changes_in_progress: watch::Sender::new(()),
        });
        // The task must not keep the testbed alive, because the testbed ends its nodes when the last handle
        // is dropped.
        let weak = Arc::downgrade(&inner);
        let apply_on_changes = async move {
            while changes.changed().await.is_ok() {
                loop {
                    changes.borrow_and_update();
                    let Some(faults) = Self::upgrade(&weak) else { return };
                    faults.tell_nodes().await;
                    let Err(error) = faults.apply().await else { break };
                    drop(faults);
                    tracing::warn!(%error, "faults could not be applied");
                    // Retry earlier if a node changes. A paused node is not tried before it is resumed.
                    let _changed_or_later = tokio::time::timeout(RETRY_DELAY, changes.changed()).await;
                }
            }
        };
        inner.spawn(apply_on_changes);
        Self(inner)
    }

    fn upgrade(weak: &Weak<Inner>) -> Option<Self> {
        weak.upgrade().map(Self)
    }

    /// Returns the testbed whose nodes the faults affect.
    pub(crate) fn testbed(&self) -> &Testbed {
        &self.0.testbed
    }

    fn with<T>(&self, f: impl FnOnce(&mut Table) -> T) -> T {
        let mut guard = self.0.table.lock().unwrap_or_else(PoisonError::into_inner);
        f(&mut guard)
    }

    /// Returns the active faults, the oldest first. A fault that ended in another way, such as a killed
    /// node that was restarted, is not included.
    pub fn list(&self) -> Vec<ActiveJson> {
        let nodes = self.0.testbed.nodes();
        self.with(|table| {
            table.remove_ended(&nodes);
            table.active.iter().map(|(id, active)| describe(*id, active, true)).collect()
        })
    }

    /// Returns when faults were injected and healed.
    pub(crate) fn history(&self) -> Vec<FaultEventJson> {
        self.with(|table| table.history.list(now_us()))
    }

    /// Exports the events of a scenario.
    pub(crate) fn add_events(&self, events: Vec<Event>) {
        self.with(|table| events.into_iter().for_each(|event| table.history.add(event)));
    }

    /// Ends the traces of the active faults, which end with the testbed.
    pub fn close(&self) {
        self.with(|table| table.active.keys().for_each(|id| table.history.on_ended(*id, now_us())));
    }

    /// Tells the nodes what they do not know yet about the faults.
    async fn tell_nodes(&self) {
        let mut sent_faults = self.0.sent_faults.lock().await;
        let nodes = self.0.testbed.nodes();
        let news = self.with(|table| {
            table.remove_ended(&nodes);
            table.history.news(&place::specs(&nodes))
        });
        sent_faults.update(&self.0.testbed, &nodes, news).await;
    }

    /// Injects a fault. Returns when the node is dead, paused, drained or restarted, or when all running
    /// nodes imitate the fault.
    ///
    /// # Errors
    /// [`ChaosError`]. Some Machines may have crashed already. The fault is listed only if a node may still
    /// imitate it.
    pub async fn inject(&self, inject: InjectJson) -> Result<ActiveJson, ChaosError> {
        let InjectJson { fault, for_ms, seed } = inject;
        let fault = if for_ms.is_some() { fault.lasting() } else { fault };
        fault.check_places()?;
        if let Some(problem) = fault.problem() {
            return Err(ChaosError::Invalid(problem));
        }
        let testbed = &self.0.testbed;
        let mut resolved =
            resolve(testbed, fault, Seed::new(seed.unwrap_or_else(|| fastrand::u64(..)))).await?;
        let id = self.next_id();
        resolved.resolution.app_faults.iter_mut().for_each(|app_fault| app_fault.id = id);
        let ids = resolved.resolution.machines.iter().map(|machine| machine.identity.id).collect();
        let span = self.with(|table| table.history.begin(id, resolved.fault.clone(), ids, now_us()));
        // The nodes must know the fault before they see its first effect.
        self.tell_nodes().await;
        let injected = async {
            self.cause_at_each_node(&mut resolved).await?;
            let active = Active {
                heals_at: for_ms.map(|ms| Instant::now() + Duration::from_millis(ms)),
                resolved: resolved.clone(),
                incarnations: testbed
                    .nodes()
                    .into_iter()
                    .map(|node| (node.spec.name, node.incarnation))
                    .collect(),
                is_ending: false,
                span,
            };
            self.activate(id, active).await
        };
        let injected = injected.await;
        let error = injected.as_ref().err().map(|error| ErrorChain(error).to_string());
        self.with(|table| table.history.on_injected(id, &resolved.fault, error, now_us()));
        self.tell_nodes().await;
        injected
    }

    /// Causes a fault at one node after the other. If that fails at one, the earlier ones are healed.
    async fn cause_at_each_node(&self, resolved: &mut Resolved) -> Result<(), ChaosError> {
        let testbed = &self.0.testbed;
        let mut parts = resolved.fault.for_each_node();
        if parts.len() == 1 {
            return resolved.fault.family_mut().cause(testbed, &resolved.resolution.machines).await;
        }
        for index in 0..parts.len() {
            if let Err(error) = parts[index].family_mut().cause(testbed, &resolved.resolution.machines).await
            {
                self.undo(&parts[..index]).await?;
                return Err(error);
            }
        }
        Ok(())
    }

    /// Undoes [`Self::cause_at_each_node`] at all nodes at once, since a node that starts may need the others for a quorum.
    async fn undo(&self, parts: &[Fault]) -> Result<(), TestbedError> {
        join_all(parts.iter().map(|part| part.family().undo(&self.0.testbed))).await.into_iter().collect()
    }

    /// Lists a fault that lasts, and sends it to the nodes that imitate it.
    async fn activate(&self, id: u64, active: Active) -> Result<ActiveJson, ChaosError> {
        if active.resolved.fault.is_momentary() {
            if !active.resolved.resolution.app_faults.is_empty() {
                // The nodes reset connections when they get the fault.
                self.with(|table| table.active.insert(id, active.clone()));
                let applied = self.apply().await;
                applied.and(self.remove(id).await)?;
            }
            return Ok(describe(id, &active, false));
        }
        self.with(|table| table.active.insert(id, active.clone()));
        // Any other fault has already changed its node. It has to be listed, although another node may refuse earlier
        // changes of its own faults.
        let applied = if active.resolved.fault.family().is_imitated() { self.apply().await } else { Ok(()) };
        // This is also needed after an error, because the fault may stay listed.
        if let Some(at) = active.heals_at {
            self.heal_at(id, at);
        }
        if let Err(error) = applied {
            // Removes the fault from the nodes that have accepted it, and reports the first error.
            if let Err(cleanup_error) = self.remove(id).await {
                tracing::warn!(error = %cleanup_error, fault = id, "a fault could not be removed");
            }
            return Err(error);
        }
        Ok(describe(id, &active, true))
    }

    /// Carries out a change in a task of its own. An API handler is dropped when its client disconnects, which would
    /// leave a node between its drain and its start.
    ///
    /// # Errors
    /// Those of `change`.
    pub(crate) async fn uninterrupted<T: Send + 'static>(
        &self,
        change: impl Future<Output = Result<T, ChaosError>> + Send + 'static,
    ) -> Result<T, ChaosError> {
        let in_progress = self.0.changes_in_progress.subscribe();
        let (sender, result) = oneshot::channel();
        self.0.spawn(async move {
            if let Err(Err(error)) = sender.send(change.await) {
                tracing::warn!(%error, "a change of the faults failed after its client had disconnected");
            }
            drop(in_progress);
        });
        result.await.unwrap_or(Err(TestbedError::Ending.into()))
    }

    /// Waits until all changes of [`Self::uninterrupted`] are complete.
    pub(crate) async fn wait_for_changes(&self) {
        self.0.changes_in_progress.closed().await;
    }

    fn next_id(&self) -> u64 {
        self.with(|table| {
            table.last += 1;
            table.last
        })
    }

    fn heal_at(&self, id: u64, at: Instant) {
        let weak = Arc::downgrade(&self.0);
        self.0.spawn(async move {
            tokio::time::sleep_until(at).await;
            let Some(faults) = Self::upgrade(&weak) else { return };
            match faults.heal(&format!("f{id}")).await {
                // The fault was already healed through the API.
                Ok(_) | Err(ChaosError::Unknown(_)) => {}
                Err(error) => tracing::error!(%error, fault = id, "a fault could not be removed"),
            }
        });
    }

    /// Ends a fault. Returns when the node is back, or when no running node imitates the fault any more.
    ///
    /// # Errors
    /// [`ChaosError`]. The fault stays listed, and can be healed again, if its node could not be changed or if
    /// a node may still imitate it. A `stall` is over even if the node that it has ended does not start.
    pub async fn heal(&self, id: &str) -> Result<ActiveJson, ChaosError> {
        let unknown = || ChaosError::Unknown(id.chars().take(80).collect());
        let number: u64 = id.strip_prefix('f').and_then(|id| id.parse().ok()).ok_or_else(unknown)?;
        let nodes = self.0.testbed.nodes();
        let active = self.with(|table| {
            table.remove_ended(&nodes);
            table.active.get(&number).cloned()
        });
        let active = active.ok_or_else(unknown)?;
        self.undo(&active.remaining(&nodes)).await?;
        self.remove(number).await?;
        self.with(|table| table.history.on_ended(number, now_us()));
        self.tell_nodes().await;

        let fault = &active.resolved.fault;
        if fault.family().trips_watchdog() {
            let names = place::words(fault.node().unwrap_or_default());
            let starts = names.map(|name| self.start_if_ended_by_watchdog(name));
            join_all(starts).await.into_iter().collect::<Result<(), _>>()?;
        }
        Ok(describe(number, &active, false))
    }

    /// Starts a node whose process has ended, unless another fault keeps it dead.
    async fn start_if_ended_by_watchdog(&self, name: &str) -> Result<(), TestbedError> {
        let has_ended = find(&self.0.testbed.nodes(), name).is_some_and(NodeView::has_exited);
        let keeps_it_dead = |ActiveJson { fault, .. }: &ActiveJson| {
            fault.family().keeps_nodes_dead()
                && place::words(fault.node().unwrap_or_default()).any(|node| node == name)
        };
        if has_ended && !self.list().iter().any(keeps_it_dead) {
            self.0.testbed.restart(name).await?;
        }
        Ok(())
    }

    /// Ends all faults. Those that nodes imitate come first, so that nodes which come back can reach each other.
    ///
    /// # Errors
    /// The first failure. The remaining faults are healed nevertheless.
    pub async fn heal_all(&self) -> Result<Vec<ActiveJson>, ChaosError> {
        let nodes = self.0.testbed.nodes();
        let mut by_stage: BTreeMap<HealingStage, Vec<String>> = BTreeMap::new();
        for ActiveJson { id, fault, .. } in self.list() {
            by_stage.entry(fault.family().healing_stage(&nodes)).or_default().push(id);
        }

        // Dead nodes start together, since each may need the others for a quorum.
        let mut results = Vec::new();
        for ids in by_stage.values() {
            results.extend(join_all(ids.iter().map(|id| self.heal(id))).await);
        }

        let mut healed = Vec::new();
        let mut failed = None;
        for result in results {
            match result {
                Ok(fault) => healed.push(fault),
                Err(ChaosError::Unknown(_)) => {}
                Err(error) => failed = failed.or(Some(error)),
            }
        }
        failed.map_or(Ok(healed), Err)
    }

    /// Removes a fault from all running nodes, and then from the list.
    async fn remove(&self, id: u64) -> Result<(), ChaosError> {
        self.with(|table| {
            if let Some(active) = table.active.get_mut(&id) {
                active.is_ending = true;
            }
        });
        self.apply().await?;
        self.with(|table| table.active.remove(&id));
        Ok(())
    }

    /// Sends each running node its faults, if they differ from those that it has.
    async fn apply(&self) -> Result<(), ChaosError> {
        let mut applied = self.0.applied.lock().await;
        let nodes = self.0.testbed.nodes();
        let mut faults = Vec::new();
        let mut app_faults = Vec::new();
        self.with(|table| {
            table.remove_ended(&nodes);
            for Active { resolved, .. } in table.active.values().filter(|active| !active.is_ending) {
                let affected = |known: &KnownMachine| AffectedMachine {
                    machine: known.identity.id,
                    node: known.node.clone(),
                };
                faults.push((
                    resolved.fault.clone(),
                    resolved.resolution.machines.iter().map(affected).collect(),
                ));
                app_faults.extend_from_slice(&resolved.resolution.app_faults);
            }
        });
        applied.update(&self.0.testbed, &faults, &app_faults).await
    }
}

impl Inner {
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut tasks = self.tasks.lock().unwrap_or_else(PoisonError::into_inner);
        while tasks.try_join_next().is_some() {}
        tasks.spawn(task);
    }
}

fn find<'a>(nodes: &'a [NodeView], name: &str) -> Option<&'a NodeView> {
    nodes.iter().find(|node| node.spec.name.as_str() == name)
}

impl Active {
    /// What is left of the fault, for each node. A node may have been started again, or removed.
    fn remaining(&self, nodes: &[NodeView]) -> Vec<Fault> {
        let mut parts = self.resolved.fault.for_each_node();
        parts.retain(|part| {
            let node = part.node().and_then(|name| find(nodes, name));
            let same_process =
                node.filter(|node| self.incarnations.get(&node.spec.name) == Some(&node.incarnation));
            part.family().remains(nodes, same_process)
        });
        parts
    }
}

fn describe(id: u64, active: &Active, is_ongoing: bool) -> ActiveJson {
    let Resolved { fault, resolution } = &active.resolved;
    let remaining_ms =
        active.heals_at.map(|at| at.saturating_duration_since(Instant::now()).as_millis() as u64);
    ActiveJson {
        id: format!("f{id}"),
        text: fault.to_string(),
        fault: fault.clone(),
        heals_in_ms: if is_ongoing { remaining_ms } else { None },
        active: is_ongoing,
        machines: resolution.machines.iter().map(|machine| machine.identity.id).collect(),
        span: Some(active.span),
        warning: resolution.warning.clone(),
    }
}
