//! Decides whether this node or another does the work, and calls the other.
//!
//! A call is a complete request of the API, which the other node handles with its routes. It is not forwarded again,
//! unless the sender lets the receiver choose the node.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use http::{HeaderMap, HeaderName, header};
use serde::Serialize;
use serde::de::DeserializeOwned;
use skein_api_types::ErrorJson;
use skein_model::facts::App;
use skein_model::machine::MachineConfig;
use skein_model::wire::{ApiAnswer, ApiCall, Query};
use skein_model::{NodeLabel, NodeNumber, codec};

use crate::caller::Call;
use crate::control::Control;
use crate::error::{ControlError, SilenceError};

/// Marks a call that another node forwarded: the receiver must answer it itself.
pub const FORWARDED: HeaderName = HeaderName::from_static("skein-forwarded");
/// Marks a forwarded call for which the receiver chooses the node that carries it out.
pub const DECIDES: HeaderName = HeaderName::from_static("skein-decides");
/// The last cluster store entry that the sender had applied. The receiver must have applied it before it handles the
/// call.
pub const APPLIED: HeaderName = HeaderName::from_static("skein-applied");
pub(crate) const LEASE_NONCE: HeaderName = HeaderName::from_static("fly-machine-lease-nonce");
/// The timeout for a read on another node.
pub const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for an operation on a Machine of another node.
pub const WRITE_TIMEOUT: Duration = Duration::from_secs(70);

/// The timeout for a call that may have a configuration. The Machine's node pulls an image before it answers.
pub fn write_timeout(config: Option<&MachineConfig>) -> Duration {
    if config.is_some_and(MachineConfig::names_image) { Duration::from_secs(3600) } else { WRITE_TIMEOUT }
}

/// The path of a resource of an app in the Machines API.
pub(crate) fn path_in(app: &App, resource: &str) -> String {
    format!("/v1/apps/{}/{resource}", app.name)
}

pub enum Location {
    Here,
    Remote(Peer),
}

/// Another node.
#[derive(Clone)]
pub struct Peer {
    pub(crate) control: Control,
    pub(crate) node: NodeNumber,
}

impl Call {
    /// Whether another node has sent the call, and this one must answer it itself.
    pub fn is_forwarded(&self) -> bool {
        self.headers.contains_key(FORWARDED)
    }
}

impl Control {
    /// Where an operation on a Machine or a volume of this node takes place.
    pub fn locate(&self, node: NodeNumber) -> Location {
        if node == self.node().number { Location::Here } else { Location::Remote(self.peer(node)) }
    }

    /// For a node that is known to be another one.
    pub fn peer(&self, node: NodeNumber) -> Peer {
        Peer { control: self.clone(), node }
    }

    /// Builds a call to another node with the credentials in a client's headers.
    pub fn api_call(
        &self,
        headers: &HeaderMap,
        method: &str,
        target: impl Into<String>,
        body: Bytes,
    ) -> ApiCall {
        let forwarded = [header::AUTHORIZATION, header::CONTENT_TYPE, header::HOST, LEASE_NONCE];
        let forwarded = forwarded.into_iter().filter_map(|name| {
            let value = headers.get(&name)?;
            Some((name.as_str().to_owned(), Bytes::copy_from_slice(value.as_bytes())))
        });
        let added = [
            (FORWARDED.to_string(), self.node().number.to_string().into()),
            (APPLIED.to_string(), self.node().cluster_store.applied().to_string().into()),
        ];
        ApiCall {
            method: method.to_owned(),
            target: target.into(),
            headers: forwarded.chain(added).collect(),
            body,
        }
    }

    /// As [`Self::api_call`]. A release gets its token only here, when its call leaves the node.
    pub(crate) fn api_call_for(&self, call: &Call, method: &str, target: String, body: Bytes) -> ApiCall {
        let mut request = self.api_call(&call.headers, method, target, body);
        if let Some(release) = call.caller.release
            && !call.headers.contains_key(header::AUTHORIZATION)
        {
            let bearer = format!("Bearer {}", release.sign(self.node().identity.data_key()));
            request.headers.push((header::AUTHORIZATION.to_string(), bearer.into()));
            request.headers.push((header::CONTENT_TYPE.to_string(), "application/json".into()));
        }
        request
    }

    /// Sends a `GET` to several nodes concurrently. Nodes that fail are left out and logged.
    pub async fn ask_all<T: DeserializeOwned>(
        &self,
        nodes: impl IntoIterator<Item = NodeNumber>,
        call: &Call,
        target: &str,
    ) -> BTreeMap<NodeNumber, T> {
        let ask = |node| async move { (node, self.peer(node).get(call, target.to_owned()).await) };
        let mut answers = BTreeMap::new();
        for (node, answer) in join_all(Vec::from_iter(nodes).into_iter().map(ask)).await {
            match answer {
                Ok(answer) => drop(answers.insert(node, answer)),
                Err(error) => {
                    tracing::debug!(%node, %error, target, "the answer of a node is missing from the result")
                }
            }
        }
        answers
    }
}

impl Peer {
    pub(crate) fn label(&self) -> NodeLabel {
        self.control.facts().node_label(self.node)
    }

    pub(crate) fn no_answer(&self, reason: impl ToString) -> ControlError {
        SilenceError::NoAnswer { node: self.label(), reason: reason.to_string() }.into()
    }

    /// Returns the node's response, also if that is a refusal.
    pub async fn ask(&self, call: ApiCall, timeout: Duration) -> Result<ApiAnswer, ControlError> {
        let answer = self.control.node().backhaul.ask(self.node, Query::Api(call), timeout).await;
        codec::decode(&answer.map_err(|error| self.no_answer(error))?).map_err(|error| self.no_answer(error))
    }

    /// For a request without a body.
    pub(crate) async fn send<T: DeserializeOwned>(
        &self,
        call: &Call,
        method: &str,
        target: String,
        timeout: Duration,
    ) -> Result<T, ControlError> {
        parse_json(&self.ask(self.control.api_call_for(call, method, target, Bytes::new()), timeout).await?)
    }

    pub(crate) async fn get<T: DeserializeOwned>(
        &self,
        call: &Call,
        target: String,
    ) -> Result<T, ControlError> {
        self.send(call, "GET", target, READ_TIMEOUT).await
    }

    pub(crate) async fn post<T: DeserializeOwned>(
        &self,
        call: &Call,
        target: String,
        body: &(impl Serialize + Sync),
        timeout: Duration,
    ) -> Result<T, ControlError> {
        let request = self.control.api_call_for(call, "POST", target, serde_json::to_vec(body)?.into());
        parse_json(&self.ask(request, timeout).await?)
    }

    /// As [`Self::post`], but the node may forward the call to a third one.
    pub(crate) async fn post_to_decide<T: DeserializeOwned>(
        &self,
        call: &Call,
        target: String,
        body: &(impl Serialize + Sync),
        timeout: Duration,
    ) -> Result<T, ControlError> {
        let mut request = self.control.api_call_for(call, "POST", target, serde_json::to_vec(body)?.into());
        for (name, _) in request.headers.iter_mut().filter(|(name, _)| FORWARDED == name.as_str()) {
            *name = DECIDES.to_string();
        }
        parse_json(&self.ask(request, timeout).await?)
    }

    /// Whether the node answers `/ready` with any status. It is asked even if gossip says that it is dead.
    pub async fn answers(&self) -> bool {
        self.ask(self.control.api_call(&HeaderMap::new(), "GET", "/ready", Bytes::new()), READ_TIMEOUT)
            .await
            .is_ok()
    }

    /// Returns once the node is considered dead.
    pub async fn until_dead(&self) {
        let reader = &self.control.node().reader;
        let mut versions = reader.watch();
        while reader.load().nodes.get(&self.node).is_some_and(|node| node.alive) {
            if versions.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }
}

/// Parses the JSON of a successful response, or else returns the error in it.
pub fn parse_json<T: DeserializeOwned>(answer: &ApiAnswer) -> Result<T, ControlError> {
    let status = answer.status;
    if !(200..300).contains(&status) {
        let unexplained = ErrorJson { error: format!("the node answered {status}"), code: None };
        let ErrorJson { error: message, code } = serde_json::from_slice(&answer.body).unwrap_or(unexplained);
        return Err(ControlError::Remote { status, message, code });
    }
    serde_json::from_slice(&answer.body).map_err(|error| SilenceError::Unreadable(error).into())
}
