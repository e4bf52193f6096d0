//! The gossip record of one Machine.

use serde::{Deserialize, Serialize};

use crate::codec::{self, CodecError};
use crate::id::{AppId, ConfigHash, MachineId, ProcessGroup, VersionId};
use crate::load::LoadClass;
use crate::machine::MachineState;

/// The longest encoded record, in bytes.
pub const MAX_RECORD: usize = 256;

/// The data about a Machine that every node knows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineRecord {
    pub id: MachineId,
    pub app: AppId,
    pub group: ProcessGroup,
    pub state: MachineState,
    /// Whether the checks that affect routing pass: service checks and readiness checks. True if there are
    /// none, or if the Machine does not run. The node delays changes, so that a Machine whose health keeps
    /// changing counts as unhealthy.
    pub healthy: bool,
    /// Whether the Machine is excluded from new requests.
    pub cordoned: bool,
    pub load: LoadClass,
    /// The hash of the configuration. The configuration itself is fetched from the Machine's node.
    pub config: ConfigHash,
    pub version: VersionId,
    /// The number of the Machine in its 6PN address, assigned by its node.
    pub number: u32,
    /// When `state` or `cordoned` last changed, in milliseconds since the Unix epoch on the clock of the
    /// Machine's node.
    pub changed_ms: u64,
    /// Duration of the last start until the Machine was started and healthy, in milliseconds. While the
    /// Machine is suspended, the duration of its last resume. 0 if there was none.
    pub start_ms: u32,
    /// Only [`Self::encode`] writes this, because the first version of the format lacks it.
    #[serde(skip)]
    pub standing: Standing,
}

/// Why a Machine that runs and passes its checks should get requests only if no other can take them. Gossip carries the
/// position of a variant, so a new one is the last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum Standing {
    #[default]
    Normal,
    /// A check has failed lately, and has not passed often enough since.
    OnProbation,
    /// Autostop waits for its requests to end. Its record says `stopping`, but its process runs.
    Withdrawn,
}

/// The second version, which nodes read from format level 6 on.
const WITH_STANDING: codec::Format<(MachineRecord, Standing)> =
    codec::Format::with_older_versions("Machine record", 2, |version, bytes| {
        (version == 1).then(|| Ok((codec::decode_body(bytes)?, Standing::Normal)))
    });

crate::formats! { MachineRecord: "Machine record", }

impl MachineRecord {
    /// Uses the first version of the format where it suffices.
    pub fn encode(&self) -> Vec<u8> {
        if self.standing == Standing::Normal {
            codec::encode(self)
        } else {
            WITH_STANDING.encode(&(self.clone(), self.standing))
        }
    }

    /// Decodes a record.
    ///
    /// # Errors
    /// [`CodecError`] if the bytes are not a record or are longer than [`MAX_RECORD`]. The peer caused the
    /// error.
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        if bytes.len() > MAX_RECORD {
            return Err(CodecError::Malformed(format!("{} bytes are more than {MAX_RECORD}", bytes.len())));
        }
        let (record, standing) = WITH_STANDING.decode(bytes)?;
        Ok(Self { standing, ..record })
    }

    /// Whether the proxy may send new requests to the Machine.
    pub fn routable(&self) -> bool {
        self.state == MachineState::Started && self.healthy && !self.cordoned
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn record(id: u64, app: u128) -> MachineRecord {
        MachineRecord { app: AppId(ulid::Ulid(app)), ..crate::testing::record(id) }
    }

    #[test]
    fn longest_record_fits_into_the_limit() {
        let mut longest = record(u64::MAX, u128::MAX);
        longest.group = "g".repeat(63).parse().unwrap();
        longest.state = MachineState::LaunchFailed;
        longest.changed_ms = u64::MAX;
        longest.start_ms = u32::MAX;
        longest.number = u32::MAX;
        let bytes = longest.encode();
        assert!(bytes.len() <= MAX_RECORD, "{}", bytes.len());
        assert_eq!(MachineRecord::decode(&bytes).unwrap(), longest);
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_bytes_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..400)) {
            if let Ok(record) = MachineRecord::decode(&bytes) {
                prop_assert_eq!(MachineRecord::decode(&record.encode()).unwrap(), record);
            }
        }
    }

    #[test]
    fn only_a_record_with_a_standing_needs_the_second_version() {
        for (standing, version) in
            [(Standing::Normal, 1), (Standing::OnProbation, 2), (Standing::Withdrawn, 2)]
        {
            let record = MachineRecord { standing, ..crate::testing::record(1) };
            assert_eq!(record.encode()[0], version);
            assert_eq!(MachineRecord::decode(&record.encode()), Ok(record));
        }
    }
}
