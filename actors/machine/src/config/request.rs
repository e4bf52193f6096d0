//! The requests to create and to update a Machine.

use std::time::Duration;

use skein_model::machine::MachineConfig;
use skein_model::{AppId, AppName, MachineId, NetworkId};

use super::privileged::Author;

/// A Machine to create.
#[derive(Debug, Clone)]
pub struct Create {
    /// A random one when `None`.
    pub id: Option<MachineId>,
    pub app: AppId,
    /// The name of the app, which the process gets as `FLY_APP_NAME`.
    pub app_name: AppName,
    pub network: NetworkId,
    /// The name of the Machine; a random one when `None`.
    pub name: Option<String>,
    pub config: MachineConfig,
    /// The owner of the token that authorized the call.
    pub author: Author,
    /// The user that processes run as; only an operator may name one.
    pub user: Option<String>,
    /// Whether the Machine is created without being started.
    pub skip_launch: bool,
    /// Whether the Machine is created cordoned: the proxy sends it no requests until it is
    /// uncordoned.
    pub cordoned: bool,
}

/// A new configuration of a Machine.
#[derive(Debug, Clone)]
pub struct Update {
    pub config: MachineConfig,
    /// The owner of the token that authorized the call.
    pub author: Author,
    /// The user that processes run as; only an operator may change it.
    pub user: Option<String>,
    /// Whether the Machine is stopped and not started again.
    pub skip_launch: bool,
    /// Whether the Machine is cordoned together with the update. `false` does not change it.
    pub cordon: bool,
    /// The time for requests in flight, if that is longer than the Machine's `kill_timeout`.
    pub drain: Option<Duration>,
    /// The version that the caller has read. The update is refused if there is a newer one.
    pub current_version: Option<String>,
}
