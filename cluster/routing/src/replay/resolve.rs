//! Determines the target of a replay instruction, and whether the source may send requests to it.

use skein_model::cluster_view::{AppView, ClusterView};
use skein_model::code::ErrorCode;
use skein_model::facts::ReplayDenied;
use skein_model::id::{AppId, MachineId};

use super::Replay;
use crate::balance::Constraint;

/// The target of a replay.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    pub app: AppId,
    pub constraint: Constraint,
}

/// Why a replay is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReplayRefusal {
    /// The named Machine does not exist in the app.
    #[error("Machine {0:?} does not exist in the app")]
    NoMachine(String),
    /// The target app does not exist.
    #[error("app {0:?} does not exist; `skein apps list` names the apps")]
    NoApp(String),
    /// The target app is on another network of the organization.
    #[error("app {0:?} is on another network; see `skein orgs cross-network-replays enable -o ORG`")]
    Network(String),
    /// The target app belongs to another organization, which does not permit replays from this one.
    #[error(
        "app {0:?} belongs to an organization that does not permit replays from this one; see \
         `skein orgs replay-sources add SOURCE -o ORG`"
    )]
    Organization(String),
}

impl ReplayRefusal {
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::NoMachine(_) => ErrorCode::PR02,
            Self::NoApp(_) => ErrorCode::PA04,
            Self::Network(_) | Self::Organization(_) => ErrorCode::PA05,
        }
    }
}

/// Resolves an instruction that `source`, a Machine of `app`, sent. In a chain of replays, `app` is the app
/// that sent this instruction, not the app that the client addressed, so each app needs its own permission.
///
/// # Errors
/// [`ReplayRefusal`] if the target does not exist or is not permitted.
pub fn resolve(
    replay: &Replay,
    app: &AppView,
    source: MachineId,
    cluster_view: &ClusterView,
) -> Result<Target, ReplayRefusal> {
    let target = match &replay.app {
        None => app,
        Some(name) => {
            let target = cluster_view.app_by_name(name).ok_or_else(|| ReplayRefusal::NoApp(name.clone()))?;
            cluster_view.cluster_store.may_replay(&app.app, &target.app).map_err(|denied| match denied {
                ReplayDenied::Network => ReplayRefusal::Network(name.clone()),
                ReplayDenied::Organization => ReplayRefusal::Organization(name.clone()),
            })?;
            target
        }
    };
    let machine = match &replay.instance {
        None => None,
        Some(text) => {
            let missing = || ReplayRefusal::NoMachine(text.chars().take(80).collect());
            let id: MachineId = text.parse().map_err(|_| missing())?;
            let exists = target.machines.keys().any(|(machine, _)| *machine == id);
            Some(exists.then_some(id).ok_or_else(missing)?)
        }
    };
    let exclude = if replay.elsewhere { vec![source] } else { Vec::new() };
    let constraint = Constraint {
        machine,
        regions: replay.regions.clone(),
        prefer: Vec::new(),
        exclude,
        ..Constraint::default()
    };
    Ok(Target { app: target.app.id, constraint })
}

#[cfg(test)]
mod tests;
