//! The table of a node's Machines: the views of the API, the proxy's [`LocalMachine`]s and the records for
//! gossip, which change together.
//!
//! The proxy, the API and gossip read without the mutex of the table. The Machines' actors, the load sampler
//! and autostop take it for a few map operations, and never hold it across an await.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicI32};
use std::sync::{Arc, Mutex, PoisonError};

use arc_swap::{ArcSwap, ArcSwapOption};
use imbl::OrdMap;
use ractor::ActorRef;
use skein_cluster::metrics::MachineCounters;
use skein_cluster::{LocalMachine, LocalPublisher};
use skein_events::Event;
use skein_model::MachineId;
use skein_model::load::LoadClass;
use skein_model::machine::MachineState;
use skein_model::record::{MachineRecord, Standing};
use tokio::sync::watch;

use super::message::Message;
use super::stored::MachineStatus;
use crate::log::MachineLog;

/// How many destroyed Machines are kept, so that their last state and their logs can be read.
const KEPT_DESTROYED: usize = 100;

/// The longest time from the preparation of an update to its start: the stop of the old process lies between them.
const MAX_PREPARATION_AGE_US: u64 = 600_000_000;

/// A Machine in the table. It stays the same while the Machine's actor is restarted.
#[derive(Debug)]
pub(crate) struct Entry {
    pub(crate) view: watch::Sender<Arc<MachineStatus>>,
    /// `None` until the actor has started.
    pub(crate) actor: ArcSwapOption<ActorRef<Message>>,
    pub(crate) log: Arc<MachineLog>,
    pub(crate) counters: Arc<MachineCounters>,
    /// The event of the next start, if an update has begun that start by fetching the image.
    pub(crate) preparation: ArcSwapOption<Event>,
    /// The process id of the machine-init of the present run; 0 without one.
    pub(crate) init_pid: Arc<AtomicI32>,
    /// Whether a start has to wait, because the Machine may have been replaced while its node was down.
    pub(crate) is_held: AtomicBool,
}

impl Entry {
    /// `None` also if the update has left the Machine stopped for a while, so that this start has another reason.
    pub(crate) fn take_preparation(&self) -> Option<Arc<Event>> {
        self.preparation
            .swap(None)
            .filter(|event| skein_events::now_us().saturating_sub(event.end_us) < MAX_PREPARATION_AGE_US)
    }
}

#[derive(Debug)]
pub(crate) struct MachineTable {
    entries: ArcSwap<OrdMap<MachineId, Arc<Entry>>>,
    records: watch::Sender<OrdMap<MachineId, MachineRecord>>,
    inner: Mutex<Inner>,
}

#[derive(Debug)]
struct Inner {
    publisher: LocalPublisher,
    locals: OrdMap<MachineId, Arc<LocalMachine>>,
    loads: BTreeMap<MachineId, LoadClass>,
    /// The started Machines whose records say `stopping`, because autostop waits for their requests.
    withdrawn: BTreeSet<MachineId>,
    /// The destroyed Machines that are kept, the oldest first.
    destroyed: VecDeque<MachineId>,
}

impl MachineTable {
    pub(crate) fn new(publisher: LocalPublisher) -> Self {
        Self {
            entries: ArcSwap::default(),
            records: watch::Sender::new(OrdMap::new()),
            inner: Mutex::new(Inner {
                publisher,
                locals: OrdMap::new(),
                loads: BTreeMap::new(),
                withdrawn: BTreeSet::new(),
                destroyed: VecDeque::new(),
            }),
        }
    }

    pub(crate) fn entries(&self) -> Arc<OrdMap<MachineId, Arc<Entry>>> {
        self.entries.load_full()
    }

    pub(crate) fn entry(&self, id: MachineId) -> Option<Arc<Entry>> {
        self.entries.load_full().get(&id).cloned()
    }

    pub(crate) fn records(&self) -> watch::Receiver<OrdMap<MachineId, MachineRecord>> {
        self.records.subscribe()
    }

    pub(crate) fn local(&self, id: MachineId) -> Option<Arc<LocalMachine>> {
        self.with(|inner| inner.locals.get(&id).cloned())
    }

    pub(crate) fn locals(&self) -> OrdMap<MachineId, Arc<LocalMachine>> {
        self.with(|inner| inner.locals.clone())
    }

    /// Adds a Machine whose actor has not started yet.
    pub(crate) fn add(&self, id: MachineId, entry: Arc<Entry>) {
        self.with(|_| {
            self.change_entries(|entries| {
                entries.insert(id, entry);
            });
        });
    }

    /// Removes a Machine whose actor could not be started.
    pub(crate) fn remove(&self, id: MachineId) {
        self.with(|inner| {
            self.change_entries(|entries| {
                entries.remove(&id);
            });
            inner.locals.remove(&id);
            inner.publisher.publish(inner.locals.clone());
            self.records.send_if_modified(|records| records.remove(&id).is_some());
        });
    }

    /// Publishes the state of a Machine; `local` is `None` once it is destroyed. The proxy sees the change
    /// before this returns.
    pub(crate) fn publish(&self, entry: &Entry, view: MachineStatus, local: Option<LocalMachine>) {
        let id = view.stored.id;
        self.with(|inner| {
            if view.stored.state != MachineState::Started {
                inner.withdrawn.remove(&id);
            }
            match local {
                Some(local) => {
                    inner.locals.insert(id, Arc::new(local));
                    self.publish_record(inner, &view);
                }
                None => {
                    inner.locals.remove(&id);
                    inner.loads.remove(&id);
                    self.records.send_if_modified(|records| records.remove(&id).is_some());
                    inner.destroyed.push_back(id);
                    if inner.destroyed.len() > KEPT_DESTROYED
                        && let Some(oldest) = inner.destroyed.pop_front()
                    {
                        self.change_entries(|entries| {
                            entries.remove(&oldest);
                        });
                    }
                }
            }
            inner.publisher.publish(inner.locals.clone());
            entry.view.send_replace(Arc::new(view));
        });
    }

    fn publish_record(&self, inner: &Inner, view: &MachineStatus) {
        let id = view.stored.id;
        let mut record = record(view, inner.loads.get(&id).copied().unwrap_or(LoadClass::BelowSoft));
        if inner.withdrawn.contains(&id) {
            record.state = MachineState::Stopping;
            record.standing = Standing::Withdrawn;
        }
        self.records.send_if_modified(|records| {
            let changed = records.get(&id) != Some(&record);
            if changed {
                records.insert(id, record);
            }
            changed
        });
    }

    /// Withdraws a started Machine from service, or returns it. Any change of its state also ends the withdrawal. Returns
    /// whether this is a change.
    pub(crate) fn set_withdrawn(&self, id: MachineId, is_withdrawn: bool) -> bool {
        self.with(|inner| {
            let view = self.entry(id).map(|entry| Arc::clone(&entry.view.borrow()));
            let Some(view) = view.filter(|view| view.stored.state == MachineState::Started) else {
                return false;
            };
            let has_changed =
                if is_withdrawn { inner.withdrawn.insert(id) } else { inner.withdrawn.remove(&id) };
            self.publish_record(inner, &view);
            has_changed
        })
    }

    pub(crate) fn is_withdrawn(&self, id: MachineId) -> bool {
        self.with(|inner| inner.withdrawn.contains(&id))
    }

    pub(crate) fn set_load(&self, id: MachineId, load: LoadClass) {
        self.with(|inner| {
            if !inner.locals.contains_key(&id) {
                return;
            }
            inner.loads.insert(id, load);
            self.records.send_if_modified(|records| match records.get_mut(&id) {
                Some(record) if record.load != load => {
                    record.load = load;
                    true
                }
                Some(_) | None => false,
            });
        });
    }

    /// Replaces the entries. The caller holds the lock.
    fn change_entries(&self, change: impl FnOnce(&mut OrdMap<MachineId, Arc<Entry>>)) {
        let mut entries = OrdMap::clone(&self.entries.load_full());
        change(&mut entries);
        self.entries.store(Arc::new(entries));
    }

    fn with<T>(&self, work: impl FnOnce(&mut Inner) -> T) -> T {
        work(&mut self.inner.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

fn record(view: &MachineStatus, load: LoadClass) -> MachineRecord {
    let stored = &view.stored;
    MachineRecord {
        id: stored.id,
        app: stored.app,
        group: stored.config.process_group(),
        state: stored.state,
        healthy: view.healthy,
        cordoned: stored.cordoned,
        load,
        config: stored.hash,
        version: stored.version,
        number: stored.number,
        changed_ms: stored.changed_ms,
        standing: if view.is_on_probation { Standing::OnProbation } else { Standing::Normal },
        start_ms: match (stored.state, stored.resume_ms) {
            (MachineState::Suspending | MachineState::Suspended, 1..) => stored.resume_ms,
            _ => stored.start_ms,
        },
    }
}
