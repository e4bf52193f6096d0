//! Finds the node that owns a Machine.

use std::sync::Arc;

use futures_util::stream::{FuturesUnordered, Stream, StreamExt as _};
use serde::de::IgnoredAny;
use skein_api_types::machines::UpdateMachine;
use skein_model::facts::App;
use skein_model::machine::MachineJson;
use skein_model::{AppId, MachineId, NodeNumber};
use skein_releases::fleet::Order;

use super::local::LocalMachine;
use super::remote::RemoteMachine;
use crate::caller::Call;
use crate::control::Control;
use crate::error::{ControlError, SilenceError};
use crate::forward::{Location, path_in};
use crate::silence::OtherNodes;

pub enum Owner {
    Local(LocalMachine),
    Remote(RemoteMachine),
}

impl Owner {
    pub(crate) async fn get(&self) -> Result<MachineJson, ControlError> {
        match self {
            Self::Local(machine) => machine.get(),
            Self::Remote(machine) => machine.get().await,
        }
    }

    /// The lines with numbers above `after`.
    pub(crate) async fn logs(&self, after: u64) -> Result<Vec<(u64, String)>, ControlError> {
        match self {
            Self::Local(machine) => Ok(machine.logs(after)),
            Self::Remote(machine) => machine.logs(after).await,
        }
    }

    pub(crate) async fn update(&self, body: UpdateMachine) -> Result<MachineJson, ControlError> {
        match self {
            // Each caller would hold copies of this large future on the stack.
            Self::Local(machine) => Box::pin(machine.update(body)).await,
            Self::Remote(machine) => machine.update(body).await,
        }
    }

    pub(crate) async fn order(&self, order: Order) -> Result<(), ControlError> {
        match self {
            Self::Local(machine) => machine.order(order).await,
            Self::Remote(machine) => machine.order(order).await,
        }
    }
}

impl Control {
    pub async fn find_machine(&self, call: Call, app: &App, id: MachineId) -> Result<Owner, ControlError> {
        if self.facts().is_destroyed(id) {
            return Err(ControlError::NotFound("machine"));
        }
        let node = if self.has_machine(app.id, id) || call.is_forwarded() {
            self.node().number
        } else if let Some(node) = known_owner(self, app.id, id) {
            node
        } else {
            self.ask_for_owner(&call, app, id).await?
        };
        self.machine_on(node, call, Arc::new(app.clone()), id)
    }

    pub(crate) fn machine_on(
        &self,
        node: NodeNumber,
        call: Call,
        app: Arc<App>,
        id: MachineId,
    ) -> Result<Owner, ControlError> {
        match self.locate(node) {
            Location::Here if self.has_machine(app.id, id) => {
                Ok(Owner::Local(LocalMachine { control: self.clone(), call, app, id }))
            }
            Location::Here => Err(ControlError::NotFound("machine")),
            Location::Remote(peer) => Ok(Owner::Remote(RemoteMachine { peer, call, app, id })),
        }
    }

    fn has_machine(&self, app: AppId, id: MachineId) -> bool {
        self.node().machines.app_of(id).is_some_and(|(owner, _)| owner == app)
    }

    /// Asks the other nodes for a Machine that is missing from the cluster view: gossip may not have delivered it.
    async fn ask_for_owner(&self, call: &Call, app: &App, id: MachineId) -> Result<NodeNumber, ControlError> {
        let OtherNodes { alive, dead, unheard } = OtherNodes::of(self);
        let ask = |node| async move {
            self.peer(node)
                .get::<IgnoredAny>(call, path_in(app, &format!("machines/{id}")))
                .await
                .map(|_| node)
        };
        let answers: FuturesUnordered<_> = alive.into_iter().chain(unheard).map(ask).collect();
        first_owner(answers).await?.ok_or_else(|| self.unknown_machine(&dead))
    }
}

fn known_owner(control: &Control, app: AppId, id: MachineId) -> Option<NodeNumber> {
    let cluster_view = control.node().reader.load();
    let facts = control.facts();
    let released = facts.latest_release(app).and_then(|latest| Some(latest.machines.get(&id)?.node));
    let unheard =
        released.filter(|node| facts.node(*node).is_some() && !cluster_view.nodes.contains_key(node));
    let Some(view) = cluster_view.apps.get(&app) else { return unheard };
    let alive = |node: &NodeNumber| cluster_view.nodes.get(node).is_some_and(|node| node.alive);
    let claims = || view.machines.keys().filter(|(machine, _)| *machine == id).map(|(_, node)| *node);
    claims().find(alive).or_else(|| claims().next()).or(unheard)
}

/// The first node that has the Machine. `None` only if all have answered that they do not.
async fn first_owner(
    mut answers: impl Stream<Item = Result<NodeNumber, ControlError>> + Unpin,
) -> Result<Option<NodeNumber>, SilenceError> {
    let mut result = Ok(None);
    while let Some(answer) = answers.next().await {
        match answer {
            Ok(owner) => return Ok(Some(owner)),
            Err(error) if error.is_not_found() => {}
            Err(error) => result = Err(SilenceError::OwnerUnknown(Box::new(error))),
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use futures_util::stream;

    use super::*;

    #[tokio::test]
    async fn machine_is_not_found_only_if_all_nodes_answer() {
        let refusal =
            |status| Err(ControlError::Remote { status, message: format!("status {status}"), code: None });
        assert_eq!(first_owner(stream::iter([404, 404].map(refusal))).await.unwrap(), None);
        let error = first_owner(stream::iter([404, 503, 404].map(refusal))).await.unwrap_err();
        assert_eq!(error.to_string(), "status 503");
        let answers = stream::iter([refusal(503), Ok(NodeNumber(2)), refusal(404)]);
        assert_eq!(first_owner(answers).await.unwrap(), Some(NodeNumber(2)));
    }
}
