//! The row that a node's store keeps of each Machine.

use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use skein_model::codec::{CodecError, Encoded, Format};
use skein_model::machine::MachineConfig;
use skein_model::machine::MachineState;
use skein_model::{AppId, AppName, MachineId, NetworkId, VersionId, codec};

use crate::config::privileged::Privileged;
use crate::life::Desired;
use crate::protocol::short_socket_path;

/// How a restarted node finds a process that kept running without it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Adoptable {
    /// The socket of its machine-init.
    pub(crate) path: PathBuf,
    /// Proves to machine-init that the node owns the Machine.
    pub(crate) secret: [u8; 32],
    /// Each internal port with its loopback port. Empty for a Machine with a network of its own.
    pub(crate) ports: Vec<(u16, u16)>,
}

impl Adoptable {
    /// Whether a machine-init waits for its node. It ignores a connection without a message.
    pub(crate) fn is_waiting(&self) -> bool {
        short_socket_path(&self.path).is_ok_and(|(_directory, path)| UnixStream::connect(path).is_ok())
    }
}

/// A row. Its fields are those of the first version, and `privileged`. Fields without a binary form are
/// JSON.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Row {
    pub(crate) first: RowV1,
    pub(crate) privileged: Privileged,
}

/// A row of the first version.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct RowV1 {
    pub(crate) id: MachineId,
    pub(crate) app: AppId,
    pub(crate) app_name: AppName,
    pub(crate) network: NetworkId,
    pub(crate) name: String,
    pub(crate) number: u32,
    pub(crate) config: String,
    pub(crate) version: VersionId,
    pub(crate) desired: Desired,
    pub(crate) state: MachineState,
    pub(crate) cordoned: bool,
    pub(crate) created_ms: u64,
    pub(crate) updated_ms: u64,
    pub(crate) changed_ms: u64,
    pub(crate) start_ms: u32,
    pub(crate) resume_ms: u32,
    pub(crate) events: String,
    pub(crate) adopt: Option<Adoptable>,
}

/// A row of version 2, when the operator chose only the user and the address.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RowV2 {
    pub(crate) first: RowV1,
    pub(crate) user: Option<String>,
    pub(crate) external: Option<String>,
}

impl From<RowV2> for Row {
    fn from(RowV2 { first, user, external }: RowV2) -> Self {
        Self { first, privileged: Privileged { user, external, ..Privileged::default() } }
    }
}

/// A row of version 3, which did not say whether the author of the configuration is known.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RowV3 {
    pub(crate) second: RowV2,
    pub(crate) directory: Option<PathBuf>,
    pub(crate) path: Option<String>,
    pub(crate) is_changed: bool,
}

impl From<RowV3> for Row {
    fn from(RowV3 { second, directory, path, is_changed }: RowV3) -> Self {
        let Self { first, privileged } = second.into();
        Self { first, privileged: Privileged { directory, path, is_changed, ..privileged } }
    }
}

impl Encoded for Row {
    const FORMAT: Format<Self> =
        Format::with_older_versions("stored Machine", 4, |version, bytes| match version {
            1 => Some(codec::decode_body(bytes).and_then(Row::of_first_release)),
            2 => Some(codec::decode_body::<RowV2>(bytes).map(Row::from)),
            3 => Some(codec::decode_body::<RowV3>(bytes).map(Row::from)),
            _ => None,
        });
}

impl Row {
    /// Reads the privileged settings from the configuration, where the first version stored them.
    fn of_first_release(first: RowV1) -> Result<Self, CodecError> {
        let config = MachineConfig::from_json(first.config.as_bytes())
            .map_err(|error| CodecError::Malformed(error.to_string()))?;
        // That version had no directory and no `PATH`: such metadata was the organization's own.
        let Privileged { user, external, .. } = Privileged::named_in(&config);
        let privileged = Privileged { user, external, has_unknown_author: true, ..Privileged::default() };
        Ok(Self { privileged, first })
    }
}
