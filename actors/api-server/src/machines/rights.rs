//! Keeps an organization from steering a process that has more rights than its own.
//!
//! The organization can still start and stop such a Machine, and update it, which takes the rights away.

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use nix::sys::signal::Signal;
use skein_machine::life::Settings;
use skein_machine::{MachineError, signal_number};
use skein_model::facts::Scope;
use skein_node::CallingMachine;

use super::target::TargetMachine;
use crate::ApiState;
use crate::error::ApiError;

/// How far the caller may control the process of the Machine that a call is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Control {
    /// The caller has at least the rights of the process.
    Full,
    /// The process has more rights, so the caller may only end it.
    StopOnly {
        /// The first signal of a stop, as the configuration names it.
        kill_signal: i32,
    },
}

impl Control {
    /// Refuses a signal that a stop would not send, such as SIGUSR1, at which Node.js opens its debugger.
    pub(super) fn check_signal(self, name: Option<&str>) -> Result<(), MachineError> {
        let (Self::StopOnly { kill_signal }, Some(name)) = (self, name) else { return Ok(()) };
        let signal = signal_number(name).map_err(MachineError::Argument)?;
        if [kill_signal, Signal::SIGTERM as i32, Signal::SIGKILL as i32].contains(&signal) {
            return Ok(());
        }
        Err(MachineError::MoreRights("send it other signals than those of a stop"))
    }

    /// Refuses a change of metadata, which the process reads from its environment and from the API.
    pub(super) fn check_metadata(self) -> Result<(), MachineError> {
        match self {
            Self::Full => Ok(()),
            Self::StopOnly { .. } => Err(MachineError::MoreRights("change its metadata")),
        }
    }
}

impl FromRequestParts<ApiState> for Control {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &ApiState) -> Result<Self, ApiError> {
        let target = TargetMachine::from_request_parts(parts, state).await?;
        // Without a tenant, the callers are programs in the operator's own Machines.
        let is_tenant = matches!(target.caller.scope, Scope::Org(org) if state.facts().is_tenant(org));
        let is_own_program = parts.extensions.get() == Some(&CallingMachine(target.id));
        if !is_tenant || is_own_program || !state.node().machines.has_more_rights(target.id) {
            return Ok(Self::Full);
        }
        let settings = Settings::of(&target.machine(state)?.config).map_err(ApiError::internal)?;
        Ok(Self::StopOnly { kill_signal: settings.kill_signal })
    }
}
