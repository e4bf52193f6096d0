//! The format level: which kinds of facts and commands every node of the cluster can read.
//!
//! All nodes apply the same log, so a node that does not know a command would have to stop. Every kind of
//! command therefore belongs to a level, and the cluster store only accepts it once the cluster has reached that
//! level. The level rises when all nodes run a binary that can read the next one. It never falls.
//!
//! Changed rules follow the same principle. When a rule of [`Facts::apply`] changes, the old rule still
//! applies below the level that introduced the new one. Otherwise nodes of two versions would derive
//! different facts from the same log.

use std::collections::BTreeSet;

use super::Facts;
use super::command::{Command, Outcome, Refusal};
use super::fact::FactKey;
use super::types::apps::{Deferred, Work};
use crate::id::NodeNumber;

/// The newest level that this binary can read.
pub const NEWEST_LEVEL: u32 = 6;
/// The level from which gossip has the standing of Machines, a restart is announced before its drain, and Machines change
/// their egress pair.
pub const FAILOVER_LEVEL: u32 = 6;
/// The level from which the successor of a move or a restore inherits the names of its Machine, and a copy is built while
/// that Machine runs.
pub const SUCCESSORS_LEVEL: u32 = 6;
/// The level from which the cluster has a collector, and nodes ask each other what their Machines have called.
pub const TELEMETRY_LEVEL: u32 = 5;
/// The level from which nodes report their room, and the cluster remembers the Machines of removed nodes.
pub const PLACEMENT_LEVEL: u32 = 5;
/// The level from which a release records each Machine, can be cancelled, and also changes secrets and moves volumes.
pub const ROLLOUTS_LEVEL: u32 = 4;
/// The level from which backups of volumes are restic repositories, images share files, and nodes report their disks.
pub const DISKS_LEVEL: u32 = 4;

/// The level from which apps claim ports and share `pg_tls`, pools change, and the base domain has a wildcard.
pub const ADDRESSES_LEVEL: u32 = 4;
/// From this level on, nodes hold their requests for one that restarts.
pub const RESTARTS_LEVEL: u32 = 4;
/// The level from which nodes ask each other for the events of Machines.
pub const EVENTS_LEVEL: u32 = 4;
/// The level from which the nodes of a large cluster expect fewer heartbeats from each other.
const LARGE_CLUSTER_LEVEL: u32 = 4;
/// The level from which all nodes store and run images.
pub const IMAGES_LEVEL: u32 = 3;
/// The level from which the cluster store has releases, and nodes start standby and scheduled Machines.
pub const RELEASES_LEVEL: u32 = 3;
/// The level from which a cluster has backups, replaces its keys, and limits tokens.
pub const OPERATIONS_LEVEL: u32 = 3;

/// A cluster with more nodes than this is large.
pub const LARGE_CLUSTER: usize = 25;

impl Facts {
    /// Whether the nodes gossip less often, and connect to each other only on demand.
    pub fn is_large_cluster(&self) -> bool {
        self.level() >= LARGE_CLUSTER_LEVEL && self.nodes().nth(LARGE_CLUSTER).is_some()
    }

    /// The same for the node `own`. One that has just joined reads the facts from their beginning, when the cluster was small.
    pub fn is_large_cluster_for(&self, own: NodeNumber) -> bool {
        self.is_large_cluster() || (self.node(own).is_none() && own.0 as usize > LARGE_CLUSTER)
    }
}

impl Command {
    /// The lowest level at which the cluster store accepts this kind of command.
    pub fn level(&self) -> u32 {
        match self {
            Self::Init { .. }
            | Self::CreateOrg { .. }
            | Self::CreateApp { .. }
            | Self::DestroyApp { .. }
            | Self::Allocate { .. }
            | Self::Release { .. }
            | Self::CreateToken { .. }
            | Self::RevokeToken { .. }
            | Self::CreateJoinToken { .. }
            | Self::AddNode { .. }
            | Self::AddFirstNode { .. }
            | Self::MoveNode { .. }
            | Self::RemoveNode { .. }
            | Self::SetCrossNetworkReplays { .. }
            | Self::AddReplaySources { .. }
            | Self::RemoveReplaySources { .. }
            | Self::CreateAppAuthority { .. }
            | Self::SetPools { .. }
            | Self::PutCertificate { .. }
            | Self::RemoveHostname { .. }
            | Self::RemoveCertificate { .. }
            | Self::PutChallenge { .. }
            | Self::ClaimHostname { .. }
            | Self::ProveHostname { .. }
            | Self::EndChallenge { .. }
            | Self::PutIssuance { .. }
            | Self::StopAcme { .. }
            | Self::TakeLease { .. }
            | Self::PutAcmeAccount { .. }
            | Self::AddPeer { .. }
            | Self::RemovePeer { .. } => 1,
            // Clusters of every level have to accept the command that raises the level. The leader proposes it once
            // every node has reported that it can read the new level.
            Self::RaiseLevel { .. } => 1,
            Self::Defer { deferred: Deferred { work: Work::Resume { .. }, .. } }
            | Self::RecordSuccessor { .. }
            | Self::RetireMachine { .. }
            | Self::RecordReplacement { .. } => SUCCESSORS_LEVEL,
            Self::Defer { .. }
            | Self::EndDeferred { .. }
            | Self::ChangeSecrets { .. }
            | Self::PutVolume { .. }
            | Self::EndVolume { .. }
            | Self::AllocateFlycast { .. }
            | Self::ReleaseFlycast { .. }
            | Self::CreatePrivateAuthority { .. }
            | Self::PutPolicy { .. }
            | Self::RemovePolicy { .. }
            | Self::AllocateEgress { .. }
            | Self::ReleaseEgress { .. }
            | Self::PromoteEgress { .. }
            | Self::MoveEgress { .. }
            | Self::AssignEgress { .. }
            | Self::EndEgress { .. } => 2,
            Self::ChangeSecretsAsOperator { .. } => TENANCY_LEVEL,
            Self::RevokeJoinToken { .. } => 3,
            Self::PutImage { .. }
            | Self::SetImageRoles { .. }
            | Self::RemoveImage { .. }
            | Self::RemoveImageTag { .. } => IMAGES_LEVEL,
            Self::BeginRelease { .. }
            | Self::AdvanceRelease { .. }
            | Self::HandOverRelease { .. }
            | Self::ReportMachines { .. }
            | Self::SetDueRestart { .. } => RELEASES_LEVEL,
            Self::SetEntrance { .. }
            | Self::CreateLimitedToken { .. }
            | Self::DeleteOrg { .. }
            | Self::PutBackupPlan { .. }
            | Self::RecordBackup { .. }
            | Self::BeginRestore { .. }
            | Self::Restore { .. }
            | Self::EndRestore
            | Self::ReplaceAuthorities { .. }
            | Self::Reseal { .. } => OPERATIONS_LEVEL,
            Self::ClaimPorts { .. }
            | Self::ReleasePorts { .. }
            | Self::AddPool { .. }
            | Self::RemovePool { .. }
            | Self::AddWildcard { .. } => ADDRESSES_LEVEL,
            Self::SetCollector { .. } => TELEMETRY_LEVEL,
            Self::UseEgress { .. } => FAILOVER_LEVEL,
            Self::ReportMounts { .. } | Self::RecordMove { .. } => PLACEMENT_LEVEL,
            Self::ForgetLostVolume { .. } => DISKS_LEVEL,
            Self::BeginRollout { .. } | Self::CommitRollout { .. } | Self::CancelRollout { .. } => {
                ROLLOUTS_LEVEL
            }
        }
    }
}

impl Facts {
    /// The format level of the cluster.
    pub fn level(&self) -> u32 {
        self.level.max(1)
    }

    pub(super) fn raise_level(
        &mut self,
        level: u32,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        if level > self.level() {
            if self.level() < TENANCY_LEVEL && level >= TENANCY_LEVEL {
                self.record_operator_secrets(changed);
            }
            self.level = level;
            changed.insert(FactKey::Level);
        }
        Ok(Outcome::Done)
    }
}

/// The format level from which the cluster store has these facts.
pub const TENANCY_LEVEL: u32 = 3;

#[cfg(test)]
mod tests {
    use ulid::Ulid;

    use super::*;
    use crate::codec;
    use crate::facts::Proposal;

    fn raise(state: &mut Facts, request: u128, level: u32) {
        let command = Command::RaiseLevel { level };
        state.apply(&Proposal { request: Ulid(request), now_ms: 1, command }).0.unwrap();
    }

    #[test]
    fn format_level_rises_and_never_falls() {
        let mut state = Facts::default();
        assert_eq!(state.level(), 1);
        raise(&mut state, 1, 3);
        raise(&mut state, 2, 2);
        assert_eq!(state.level(), 3);
        assert_eq!(Facts::from_facts(state.facts()).level(), 3, "the level is a fact");
    }

    /// Nodes of the first version can only read this encoding.
    #[test]
    fn encoding_of_first_level_commands_does_not_change() {
        let command = Command::RemoveNode { number: crate::NodeNumber(1) };
        assert_eq!(codec::encode(&command), b"\x01\x0c\x01");
        let last = Command::RemovePeer { org: crate::OrgId(Ulid(2)), name: "a".parse().unwrap() };
        assert_eq!(codec::encode(&last)[..2], [1, 30]);
    }
}
