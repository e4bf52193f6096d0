//! The tables that hold the facts. The other files of this directory add the methods for their subjects.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use ulid::Ulid;

use super::command::{Outcome, Refusal};
use super::fact::FactKey;
use super::types::addresses::{
    Address, EgressAssignment, EgressPair, FlycastAddress, Peer, Pools, PortClaim,
};
use super::types::apps::{
    AppChoice, Deferred, Image, Lineage, OperatorSecrets, Replacement, ReplaySettings, Secret, Volume,
};
use super::types::cluster::{App, Counters, JoinToken, Network, Node, Org, Settings, Token};
use super::types::hostnames::{
    AcmeAccount, AppAuthority, Certificate, Challenge, Duty, HostnameEntry, Issuance, KeptCertificate, Lease,
    Ownership, Source,
};
use super::types::operations::{BackupPlan, ClusterCollector, Entrance, TokenLimits};
use super::types::releases::{DueRestart, Mounts, Release, Rollout};
use crate::id::{
    AppId, AppName, HostName, MachineId, NetworkId, NodeNumber, OrgId, PeerName, PolicyId, SecretName,
    TokenId, VolumeId,
};
use crate::image::Digest;
use crate::policy::NetworkPolicy;
use crate::service::PublicPort;

/// All facts. Cloning is cheap, because clones share the maps.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Facts {
    /// The settings as they are stored.
    pub(super) settings: Option<Arc<Settings>>,
    /// The settings with the base domain in lower case and without a final dot. Early versions stored it as it
    /// stands in `node.toml`.
    pub(super) normalized_settings: Option<Arc<Settings>>,
    /// The format level; 0 until it is raised for the first time.
    pub(super) level: u32,
    pub(super) app_authority: Option<Arc<AppAuthority>>,
    pub(super) private_authority: Option<Arc<AppAuthority>>,
    /// `None` while the pools of the settings apply.
    pub(super) pools: Option<Arc<Pools>>,
    pub(super) counters: Counters,
    pub(super) orgs: OrdMap<OrgId, Arc<Org>>,
    /// Organizations with the default settings have no entry.
    pub(super) replay_settings: OrdMap<OrgId, Arc<ReplaySettings>>,
    pub(super) networks: OrdMap<NetworkId, Arc<Network>>,
    pub(super) apps: OrdMap<AppId, Arc<App>>,
    pub(super) apps_by_name: OrdMap<AppName, AppId>,
    pub(super) addresses: OrdMap<(IpAddr, AppId), Arc<Address>>,
    pub(super) claims: OrdMap<AppId, Arc<PortClaim>>,
    /// An index of `claims`.
    pub(super) claimed_ports: OrdMap<PublicPort, AppId>,
    pub(super) choices: OrdSet<(AppId, AppChoice)>,
    pub(super) flycast: OrdMap<(NetworkId, u32), Arc<FlycastAddress>>,
    /// The last number given to a Flycast address.
    pub(super) last_flycast: u32,
    pub(super) policies: OrdMap<(AppId, PolicyId), Arc<NetworkPolicy>>,
    /// By IPv4 address.
    pub(super) egress: OrdMap<Ipv4Addr, Arc<EgressPair>>,
    pub(super) egress_assignments: OrdMap<MachineId, EgressAssignment>,
    pub(super) hostnames: OrdMap<HostName, Arc<HostnameEntry>>,
    pub(super) certificates: Certificates,
    pub(super) kept_certificates: OrdMap<HostName, Arc<KeptCertificate>>,
    pub(super) challenges: OrdMap<HostName, Arc<Challenge>>,
    pub(super) ownerships: OrdMap<HostName, Arc<Ownership>>,
    pub(super) issuances: OrdMap<HostName, Arc<Issuance>>,
    pub(super) leases: OrdMap<Duty, Lease>,
    /// By the URL of the CA's directory.
    pub(super) acme_accounts: OrdMap<String, Arc<AcmeAccount>>,
    pub(super) nodes: OrdMap<NodeNumber, Arc<Node>>,
    pub(super) removed_nodes: OrdMap<NodeNumber, Arc<Node>>,
    pub(super) fenced: OrdSet<[u8; 32]>,
    pub(super) peers: OrdMap<(OrgId, PeerName), Arc<Peer>>,
    /// How many WireGuard peers have ever been created. The number of each peer is derived from this.
    pub(super) last_peer: u32,
    pub(super) deferred: OrdMap<MachineId, Arc<Deferred>>,
    pub(super) secrets: OrdMap<(AppId, SecretName), Arc<Secret>>,
    pub(super) operator_secrets: OrdMap<AppId, Arc<OperatorSecrets>>,
    /// The organizations of which a token that could change apps was revoked.
    pub(super) former_tenants: OrdSet<OrgId>,
    pub(super) volumes: OrdMap<VolumeId, Arc<Volume>>,
    pub(super) images: OrdMap<(AppId, Digest), Arc<Image>>,
    pub(super) releases: OrdMap<(AppId, u32), Arc<Release>>,
    pub(super) mounts: OrdMap<(AppId, u32), Arc<Mounts>>,
    pub(super) earlier_ids: OrdMap<VolumeId, Vec<VolumeId>>,
    pub(super) replacements: OrdMap<VolumeId, Arc<Replacement>>,
    pub(super) lineages: OrdMap<MachineId, Arc<Lineage>>,
    pub(super) lost_volumes: OrdMap<VolumeId, Arc<Volume>>,
    pub(super) rollouts: OrdMap<AppId, Arc<Rollout>>,
    pub(super) due_restarts: OrdMap<(AppId, NodeNumber), DueRestart>,
    pub(super) tokens: OrdMap<TokenId, Arc<Token>>,
    pub(super) token_limits: OrdMap<TokenId, TokenLimits>,
    pub(super) entrances: OrdMap<NodeNumber, Arc<Entrance>>,
    /// The addresses of all `entrances`, in ascending order.
    pub(super) server_addresses: Arc<[IpAddr]>,
    pub(super) backup_plan: Option<Arc<BackupPlan>>,
    pub(super) collector: Option<Arc<ClusterCollector>>,
    pub(super) restoring: Option<String>,
    pub(super) join_tokens: OrdMap<TokenId, Arc<JoinToken>>,
    /// The outcomes of the last proposals, each with its key in `outcome_order`.
    pub(super) outcomes: OrdMap<Ulid, (u64, Result<Outcome, Refusal>)>,
    /// The ids of these proposals, the oldest first. This order is stored as facts, because all nodes have to
    /// drop the same outcome, including nodes that were restarted or started from a snapshot.
    pub(super) outcome_order: OrdMap<u64, Ulid>,
}

impl Facts {
    /// The cluster's settings; `None` before it is initialized. The base domain is in lower case and has no final
    /// dot.
    pub fn settings(&self) -> Option<&Arc<Settings>> {
        self.normalized_settings.as_ref()
    }

    pub(super) fn set_settings(&mut self, settings: Settings) {
        let base_domain = settings.base_domain.trim_end_matches('.').to_ascii_lowercase();
        self.normalized_settings = Some(Arc::new(Settings { base_domain, ..settings.clone() }));
        self.settings = Some(Arc::new(settings));
    }
}

/// The certificates by host name, separately for each origin.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Certificates {
    pub(super) custom: OrdMap<HostName, Arc<Certificate>>,
    pub(super) acme: OrdMap<HostName, Arc<Certificate>>,
}

impl Certificates {
    pub(super) fn by_source(&self, source: Source) -> &OrdMap<HostName, Arc<Certificate>> {
        match source {
            Source::Custom => &self.custom,
            Source::Acme => &self.acme,
        }
    }

    pub(super) fn by_source_mut(&mut self, source: Source) -> &mut OrdMap<HostName, Arc<Certificate>> {
        match source {
            Source::Custom => &mut self.custom,
            Source::Acme => &mut self.acme,
        }
    }

    pub(super) fn get(&self, host: &str, source: Source) -> Option<&Arc<Certificate>> {
        self.by_source(source).get(host)
    }

    pub(super) fn put(&mut self, certificate: Certificate) {
        self.by_source_mut(certificate.source).insert(certificate.host.clone(), Arc::new(certificate));
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<Certificate>> {
        self.custom.values().chain(self.acme.values())
    }

    pub(super) fn len(&self) -> usize {
        self.custom.len() + self.acme.len()
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = FactKey> {
        self.iter().map(|certificate| FactKey::Certificate(certificate.host.clone(), certificate.source))
    }
}
