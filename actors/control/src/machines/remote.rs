//! The operations on a Machine of another node. While that node is unreachable, the cluster store keeps an update or a
//! destruction, and the node carries it out when it is back.

use std::sync::Arc;
use std::time::Duration;

use serde::de::{DeserializeOwned, IgnoredAny};
use skein_api_types::LogLineJson;
use skein_api_types::machines::{StopMachine, UpdateMachine};
use skein_clock as clock;
use skein_entropy::Entropy;
use skein_model::facts::{App, Command, Deferred, MAX_DEFERRED_CONFIG, Work};
use skein_model::machine::{GoDuration, MachineJson};
use skein_model::wire::{ApiAnswer, ApiCall};
use skein_model::{MachineId, TokenId};
use skein_releases::fleet::Order;
use tokio::time::sleep;

use super::config::take_config;
use super::last_known::last_known_machine;
use crate::caller::Call;
use crate::error::{ControlError, SilenceError};
use crate::forward::{Peer, READ_TIMEOUT, WRITE_TIMEOUT, path_in, write_timeout};
use crate::images::ImageRequest;
use crate::volumes::mounts::check_on_node;

/// How long a release waits for a read while the node is alive. A busy or distant node would answer no repetition of a
/// shorter call either.
const SLOW_READ_TIMEOUT: Duration = Duration::from_secs(20);

/// A Machine of another node, for one caller.
pub struct RemoteMachine {
    pub(super) peer: Peer,
    pub(super) call: Call,
    pub(super) app: Arc<App>,
    pub(super) id: MachineId,
}

/// What happens to a client's call if the Machine's node does not answer.
#[derive(Debug)]
pub enum Fallback {
    Fail,
    LastKnown,
    DeferUpdate(Box<UpdateMachine>),
    DeferDestruction,
}

pub enum Relayed {
    /// By the Machine's node.
    Answered(ApiAnswer),
    LastKnown(Box<MachineJson>),
    /// With the Machine as it was last known.
    UpdateDeferred(Box<MachineJson>),
    DestructionDeferred,
}

impl RemoteMachine {
    fn path(&self, rest: &str) -> String {
        path_in(&self.app, &format!("machines/{}{rest}", self.id))
    }

    /// Passes a client's call on unchanged, so that a node of a later version gets all of it.
    pub async fn relay(
        &self,
        request: ApiCall,
        timeout: Duration,
        fallback: Fallback,
    ) -> Result<Relayed, ControlError> {
        let can_wait = matches!(fallback, Fallback::DeferUpdate(_) | Fallback::DeferDestruction);
        let silence = tokio::select! {
            answer = self.peer.ask(request, timeout) => match answer {
                Ok(answer) => return Ok(Relayed::Answered(answer)),
                Err(error) => error,
            },
            // The node may have carried out the call before it died. Deferring the call is still safe, because the
            // operation is not repeated: see `Work`.
            () = self.peer.until_dead(), if can_wait => SilenceError::Dead(self.peer.label()).into(),
        };
        match (fallback, last_known_machine(&self.peer.control, &self.app, self.id).map(Box::new)) {
            (Fallback::Fail, _) | (Fallback::LastKnown, None) => Err(silence),
            (Fallback::DeferUpdate(_) | Fallback::DeferDestruction, None) => {
                Err(ControlError::NotFound("machine"))
            }
            (Fallback::LastKnown, Some(machine)) => Ok(Relayed::LastKnown(machine)),
            (Fallback::DeferUpdate(body), Some(machine)) => {
                self.defer_update(*body, &machine).await?;
                Ok(Relayed::UpdateDeferred(machine))
            }
            (Fallback::DeferDestruction, Some(_)) => {
                self.defer(Work::Destroy).await.map(|()| Relayed::DestructionDeferred)
            }
        }
    }

    async fn defer_update(&self, mut body: UpdateMachine, known: &MachineJson) -> Result<(), ControlError> {
        let Self { peer: Peer { control, node }, call, app, id } = self;
        control.check_reservation(app.id, |reservation| reservation.check_machine(*id))?;
        // The update would replace that work, and leave the Machine cordoned.
        let resumes = |deferred: &Arc<Deferred>| {
            deferred.machine == *id && matches!(deferred.work, Work::Resume { .. })
        };
        if control.facts().deferred_for(*node).any(resumes) {
            return Err(SilenceError::Dead(self.peer.label()).into());
        }

        let mut config = take_config(&mut body)?;
        ImageRequest { control, call, app }.pin(&mut config, Some(&known.config)).await?;
        control.check_public_ports(app.id, &config)?;
        check_on_node(control, app, &config, *id, *node)?;
        let config = serde_json::to_vec(&config)?;
        if config.len() > MAX_DEFERRED_CONFIG {
            return Err(SilenceError::TooLargeToDefer(MAX_DEFERRED_CONFIG).into());
        }
        self.defer(Work::Update {
            version: known.instance_id,
            config,
            by_operator: call.caller.is_operator(),
        })
        .await
    }

    async fn defer(&self, work: Work) -> Result<(), ControlError> {
        let id = TokenId::generate(clock::unix_ms(), &mut Entropy::default()).0;
        let deferred = Deferred { id, machine: self.id, app: self.app.id, node: self.peer.node, work };
        self.peer.control.propose(Command::Defer { deferred }).await
    }

    /// Waits for a node that is slow, but not for one that is dead.
    async fn read<T: DeserializeOwned>(&self, target: String) -> Result<T, ControlError> {
        let dead = async {
            sleep(READ_TIMEOUT).await;
            self.peer.until_dead().await;
        };
        tokio::select! {
            answer = self.peer.send(&self.call, "GET", target, SLOW_READ_TIMEOUT) => answer,
            () = dead => Err(SilenceError::Dead(self.peer.label()).into()),
        }
    }

    pub(super) async fn get(&self) -> Result<MachineJson, ControlError> {
        self.read(self.path("")).await
    }

    pub(super) async fn logs(&self, after: u64) -> Result<Vec<(u64, String)>, ControlError> {
        let facts = self.peer.control.facts();
        let node = &facts.node(self.peer.node).ok_or(ControlError::NotFound("node"))?.name;
        let target = format!("/skein/v1/logs?app={}&machine={}&after={node}:{after}", self.app.name, self.id);
        let lines: Vec<LogLineJson> = self.read(target).await?;
        Ok(lines.into_iter().map(|line| (line.number, line.message)).collect())
    }

    pub(super) async fn update(&self, body: UpdateMachine) -> Result<MachineJson, ControlError> {
        self.peer.post(&self.call, self.path(""), &body, write_timeout(body.config.as_ref())).await
    }

    pub(super) async fn order(&self, order: Order) -> Result<(), ControlError> {
        let (verb, drain) = match order {
            Order::Destroy => return self.destroy_or_defer().await,
            Order::Start => ("/start", None),
            Order::Stop { drain } => ("/stop", drain),
            Order::Restart { drain } => ("/restart", drain),
            Order::Cordon => ("/cordon", None),
            Order::Uncordon => ("/uncordon", None),
        };
        let body = StopMachine { skein_drain: drain.map(GoDuration), ..StopMachine::default() };
        self.peer.post::<IgnoredAny>(&self.call, self.path(verb), &body, WRITE_TIMEOUT).await.map(drop)
    }

    async fn destroy_or_defer(&self) -> Result<(), ControlError> {
        let destroying =
            self.peer.send::<IgnoredAny>(&self.call, "DELETE", self.path("?force=true"), WRITE_TIMEOUT);
        tokio::select! {
            biased;
            () = self.peer.until_dead() => {}
            result = destroying => match result {
                Err(error) if error.is_transient() => {}
                result => return result.map(drop),
            },
        }
        self.defer(Work::Destroy).await
    }
}
