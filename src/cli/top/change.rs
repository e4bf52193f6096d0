//! Changes to Machines and nodes. The view asks for confirmation before it makes one.

use http::Method;
use skein_model::machine::MachineState;
use skein_model::{AppName, MachineId, NodeName};

use crate::cli::client::{Client, segment};
use crate::cli::machines;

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

/// A call of the API that changes a Machine or a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Change {
    /// What the user has to confirm.
    pub(super) question: String,
    /// What happens after the call.
    pub(super) result: String,
    method: Method,
    path: String,
}

impl Change {
    pub(super) fn of_machine(action: Action, app: &AppName, id: MachineId, state: MachineState) -> Self {
        let runs = matches!(state, MachineState::Started | MachineState::Starting | MachineState::Restarting);
        let (verb, call, result) = match action {
            Action::Restart if runs => ("restart", "/restart", "restarts"),
            Action::Restart => ("start", "/start", "starts"),
            Action::Stop => ("stop", "/stop", "stops"),
            Action::Cordon => ("cordon", "/cordon", "gets no new requests"),
            Action::Uncordon => ("uncordon", "/uncordon", "gets requests again"),
            Action::Destroy => ("destroy", "?force=true", "is destroyed"),
        };
        Self {
            question: format!("{verb} the Machine {id} of the app {app}?"),
            result: format!("the Machine {id} {result}"),
            method: if action == Action::Destroy { Method::DELETE } else { Method::POST },
            path: format!("{}{call}", machines::path(app, &id.to_string())),
        }
    }

    /// Returns `None` if a node has no such action.
    pub(super) fn of_node(action: Action, name: &NodeName) -> Option<Self> {
        let (verb, result) = match action {
            Action::Cordon => ("drain", "gets no new requests"),
            Action::Uncordon => ("undrain", "gets requests again"),
            Action::Restart | Action::Stop | Action::Destroy => return None,
        };
        Some(Self {
            question: format!("{verb} the node {name}?"),
            result: format!("the node {name} {result}"),
            method: Method::POST,
            path: format!("/skein/v1/nodes/{}/{verb}", segment(name.as_str())),
        })
    }

    /// Makes the change. Returns what happens then.
    pub(super) async fn apply(self, client: &Client) -> anyhow::Result<String> {
        let body = (self.method == Method::POST).then(|| serde_json::json!({}));
        let _answer: serde_json::Value = client.call(self.method, &self.path, body.as_ref()).await?;
        Ok(self.result)
    }
}
