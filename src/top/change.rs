//! Changes to Machines and nodes. The view asks for confirmation before it makes one.

use skein_api_client::{Client, MachineVerb};
use skein_model::machine::MachineState;
use skein_model::{AppName, MachineId, NodeName};

/// A kind of change. Each has a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    /// Restarts a Machine, or starts one that does not run.
    Restart,
    Stop,
    /// Sends no new requests to a Machine or a node.
    Cordon,
    Uncordon,
    Destroy,
}

/// What a change asks of the API.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Request {
    Machine(AppName, MachineId, MachineVerb),
    Destroy(AppName, MachineId),
    Drain(NodeName),
    Undrain(NodeName),
}

/// A call of the API that changes a Machine or a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Change {
    /// What the user has to confirm.
    pub(super) question: String,
    /// What happens after the call.
    pub(super) result: String,
    request: Request,
}

impl Change {
    pub(super) fn of_machine(action: Action, app: &AppName, id: MachineId, state: MachineState) -> Self {
        let runs = matches!(state, MachineState::Started | MachineState::Starting | MachineState::Restarting);
        let change =
            |verb: MachineVerb, result| (verb.to_string(), Request::Machine(app.clone(), id, verb), result);
        let (verb, request, result) = match action {
            Action::Restart if runs => change(MachineVerb::Restart, "restarts"),
            Action::Restart => change(MachineVerb::Start, "starts"),
            Action::Stop => change(MachineVerb::Stop, "stops"),
            Action::Cordon => change(MachineVerb::Cordon, "gets no new requests"),
            Action::Uncordon => change(MachineVerb::Uncordon, "gets requests again"),
            Action::Destroy => ("destroy".to_owned(), Request::Destroy(app.clone(), id), "is destroyed"),
        };
        Self {
            question: format!("{verb} the Machine {id} of the app {app}?"),
            result: format!("the Machine {id} {result}"),
            request,
        }
    }

    /// Returns `None` if a node has no such action.
    pub(super) fn of_node(action: Action, name: &NodeName) -> Option<Self> {
        let (verb, request, result) = match action {
            Action::Cordon => ("drain", Request::Drain(name.clone()), "gets no new requests"),
            Action::Uncordon => ("undrain", Request::Undrain(name.clone()), "gets requests again"),
            Action::Restart | Action::Stop | Action::Destroy => return None,
        };
        Some(Self {
            question: format!("{verb} the node {name}?"),
            result: format!("the node {name} {result}"),
            request,
        })
    }

    /// Makes the change. Returns what happens then.
    pub(super) async fn apply(self, client: &Client) -> anyhow::Result<String> {
        let call = match &self.request {
            Request::Machine(app, id, verb) => client.change_machine(app, id, *verb),
            Request::Destroy(app, id) => client.destroy_machine(app, id, true),
            Request::Drain(node) => client.drain(node),
            Request::Undrain(node) => client.undrain(node),
        };
        call.await?;
        Ok(self.result)
    }
}
