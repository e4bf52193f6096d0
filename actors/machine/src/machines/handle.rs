//! The handle, and how it reaches the actor of a Machine.

use std::sync::Arc;

use arc_swap::ArcSwapOption;
use ractor::rpc::CallResult;
use ractor::{Actor, ActorRef, RpcReplyPort};
use skein_model::MachineId;
use skein_model::machine::MachineState;
use skein_supervise::{Child, RestartLimit, Start, SupervisorMessage, TaskGroup};
use tokio::sync::watch;

use crate::actor::MachineActor;
use crate::error::MachineError;
use crate::log::MachineLog;
use crate::state::host::MachineHost;
use crate::state::message::{Call, Message};
use crate::state::stored::{MachineStatus, StoredMachine};
use crate::state::table::Entry;

/// The Machines of a node. Clones share them.
#[derive(Clone)]
pub struct Machines {
    pub(super) shared: Arc<MachineHost>,
    pub(super) supervisor: ActorRef<SupervisorMessage>,
    pub(super) tasks: TaskGroup,
}

impl std::fmt::Debug for Machines {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Machines").field("node", &self.shared.config.node).finish_non_exhaustive()
    }
}

fn actor_name(id: MachineId) -> String {
    format!("machine {id}")
}

impl Machines {
    pub fn supervisor(&self) -> &ActorRef<SupervisorMessage> {
        &self.supervisor
    }

    /// Adds a Machine that is in the store, and starts its actor.
    pub(super) async fn add(&self, stored: StoredMachine, is_held: bool) -> Result<(), MachineError> {
        let id = stored.id;
        let log = MachineLog::new(stored.app_name.clone(), id, self.shared.config.region);
        if let Err(error) = self.shared.log_files.restore(&log).await {
            tracing::warn!(machine = %id, %error, "the earlier output of a Machine can't be read");
        }
        let view = MachineStatus {
            stored,
            healthy: true,
            checks: Vec::new(),
            error: None,
            egress_error: None,
            has_more_rights: false,
            is_on_probation: false,
        };
        let entry = Arc::new(Entry {
            view: watch::Sender::new(Arc::new(view)),
            actor: ArcSwapOption::empty(),
            log: Arc::new(log),
            counters: Arc::default(),
            preparation: ArcSwapOption::empty(),
            init_pid: Arc::default(),
            is_held: is_held.into(),
        });
        self.shared.table.add(id, Arc::clone(&entry));
        let shared = Arc::clone(&self.shared);
        let start: Start = Arc::new(move |supervisor| {
            let shared = Arc::clone(&shared);
            let entry = Arc::clone(&entry);
            Box::pin(async move {
                let (actor, _) = Actor::spawn_linked(None, MachineActor(shared), id, supervisor).await?;
                let cell = actor.get_cell();
                entry.actor.store(Some(Arc::new(actor)));
                Ok(cell)
            })
        });
        // The actor stops by itself once its Machine is destroyed.
        let child = Child::new::<MachineActor>(actor_name(id), start);
        let child = Child { restart_limit: RestartLimit::default(), ..child };
        skein_supervise::add(&self.supervisor, child).await.map_err(|error| {
            self.shared.table.remove(id);
            MachineError::Unavailable(error.to_string())
        })
    }

    /// Has the actor of a Machine carry out a call, and returns the state before it.
    pub(super) async fn call(&self, id: MachineId, call: Call) -> Result<MachineState, MachineError> {
        self.ask(id, |reply| Message::Call(call, reply)).await
    }

    /// Sends the actor of a Machine a message, and waits for the answer.
    pub(super) async fn ask<T: Send + 'static>(
        &self,
        id: MachineId,
        message: impl FnOnce(RpcReplyPort<Result<T, MachineError>>) -> Message,
    ) -> Result<T, MachineError> {
        let entry = self.shared.table.entry(id).ok_or(MachineError::NotFound(id))?;
        if entry.view.borrow().stored.state.is_final() {
            return Err(MachineError::NotFound(id));
        }
        let actor = entry.actor.load_full().ok_or_else(|| {
            MachineError::Unavailable("the Machine's actor is being restarted; try again".into())
        })?;
        match actor.call(message, None).await {
            Ok(CallResult::Success(answer)) => answer,
            Ok(CallResult::Timeout | CallResult::SenderError) | Err(_) => {
                Err(self.unanswered(id, &entry).await)
            }
        }
    }

    /// The error for a call that the actor of a Machine did not answer, because it had ended.
    async fn unanswered(&self, id: MachineId, entry: &Entry) -> MachineError {
        let is_removed = skein_supervise::is_removed(&self.supervisor, actor_name(id)).await;
        if entry.view.borrow().stored.state.is_final() {
            return MachineError::NotFound(id);
        }
        MachineError::Unavailable(match is_removed {
            true => format!(
                "the actor of machine {id} has failed too often; restart node {}, whose log has the reason",
                self.shared.config.node_name
            ),
            false => "the Machine's actor is being restarted; try again".to_owned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use skein_cluster::local;
    use skein_model::{AppId, NetworkId, NodeNumber};
    use skein_storage::store::Store;

    use super::*;
    use crate::config::privileged::Author;
    use crate::config::{Create, MachinesConfig};

    #[tokio::test]
    async fn call_to_a_machine_without_an_actor_names_the_node_to_restart() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(&dir.path().join("machines.redb")).unwrap();
        let name = "iad-1".parse().unwrap();
        let region = "iad".parse().unwrap();
        let config = MachinesConfig::new(NodeNumber(1), name, region, dir.path().to_owned(), store);
        let machines = Machines::start(config, local::channel().0).await.unwrap();
        let create = Create {
            id: None,
            app: AppId(ulid::Ulid(7)),
            app_name: "an-app".parse().unwrap(),
            network: NetworkId(1),
            name: None,
            config: serde_json::from_str(r#"{"init":{"exec":["/bin/true"]}}"#).unwrap(),
            author: Author::Operator,
            user: None,
            skip_launch: true,
            cordoned: false,
        };
        let id = machines.create(create).await.unwrap().id;
        let actor = machines.shared.table.entry(id).unwrap().actor.load_full().unwrap();
        // The supervisor removes an actor that was stopped, as it does with one that has failed too often.
        actor.stop_and_wait(None, None).await.unwrap();
        while !skein_supervise::is_removed(&machines.supervisor, actor_name(id)).await {}
        let error = machines.stop(id, None, None).await.unwrap_err().to_string();
        assert!(error.contains("restart node iad-1"), "{error}");
        machines.shutdown(Duration::from_secs(60)).await;
    }
}
