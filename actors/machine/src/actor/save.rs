//! Decides when a Machine is written to the store. There is one write at a time, always of the newest state.
//! A call is answered at the end of a write that began after it.

use std::time::Duration;

use skein_cluster::BoxFuture;
use skein_model::machine::MachineState;
use skein_storage::store::Store;

use crate::error::MachineError;
use crate::state::message::CallReply;
use crate::state::stored::{StoredMachine, TABLE};

/// The pause after a write that failed.
const RETRY_DELAY: Duration = Duration::from_secs(1);

type Task = BoxFuture<'static, ()>;

/// The writes of one Machine, with the replies and tasks that wait for them.
#[derive(Default)]
pub(super) struct Saver {
    has_changed: bool,
    /// The next write deletes the row.
    deletes: bool,
    /// A write that deletes the row has begun, and has not failed.
    is_deleted: bool,
    is_writing: bool,
    /// Whether the last write failed.
    has_failed: bool,
    /// The calls that wait for the present write, with their answers, and those that wait for the next one.
    calls: Vec<(CallReply, MachineState)>,
    next_calls: Vec<(CallReply, MachineState)>,
    /// The tasks that start after the present write, and after the next one.
    tasks: Vec<Task>,
    next_tasks: Vec<Task>,
}

impl Saver {
    pub(super) fn mark_changed(&mut self) {
        self.has_changed = true;
    }

    /// Deletes the row with the next write, which is the last one.
    pub(super) fn delete(&mut self) {
        self.deletes = true;
        self.has_changed = true;
    }

    /// Answers a call with `previous` once the present state is stored.
    pub(super) fn answer_after_write(&mut self, reply: CallReply, previous: MachineState) {
        self.next_calls.push((reply, previous));
    }

    /// Keeps tasks back until a write of the present state has ended. They start even if the write failed, so
    /// that a full disk does not keep a Machine from starting.
    pub(super) fn start_after_write(&mut self, tasks: Vec<Task>) {
        self.has_changed = true;
        self.next_tasks.extend(tasks);
    }

    /// The tasks whose write has ended.
    pub(super) fn take_startable(&mut self) -> Vec<Task> {
        if self.is_writing { Vec::new() } else { std::mem::take(&mut self.tasks) }
    }

    pub(super) fn is_idle(&self) -> bool {
        !self.has_changed && !self.is_writing
    }

    /// The write that has to begin now, if there is one.
    pub(super) fn next_write(
        &mut self,
        store: &Store,
        stored: &StoredMachine,
    ) -> Option<impl Future<Output = Result<(), String>> + Send + 'static> {
        if !self.has_changed || self.is_writing || self.is_deleted {
            return None;
        }
        self.has_changed = false;
        self.is_writing = true;
        self.is_deleted = self.deletes;
        self.calls.append(&mut self.next_calls);
        self.tasks.append(&mut self.next_tasks);
        let store = store.clone();
        let deletes = self.deletes;
        let key = stored.id.to_string();
        let row = stored.row();
        let pause = if self.has_failed { RETRY_DELAY } else { Duration::ZERO };
        Some(async move {
            tokio::time::sleep(pause).await;
            if deletes {
                return store.delete(TABLE, &key).await.map(drop).map_err(|error| error.to_string());
            }
            let row = row.map_err(|error| error.to_string())?;
            store.put(TABLE, &key, &row).await.map_err(|error| error.to_string())
        })
    }

    pub(super) fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// Answers the calls that waited for a write. After a failure, for example on a full disk, another write
    /// is due. Returns whether the row was deleted.
    pub(super) fn finish_write(&mut self, result: Result<(), String>) -> bool {
        self.is_writing = false;
        self.has_failed = result.is_err();
        self.has_changed |= self.has_failed;
        for (reply, previous) in self.calls.drain(..) {
            let answer = match &result {
                Ok(()) => Ok(previous),
                Err(error) => Err(MachineError::Unavailable(format!("the node could not store it: {error}"))),
            };
            // Fails if the caller has given up.
            let _ = reply.send(answer);
        }
        self.is_deleted &= !self.has_failed;
        self.is_deleted
    }
}
