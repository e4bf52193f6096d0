//! The registry: the replicated data about organizations, apps and nodes (facts), and the commands that
//! change it.
//!
//! [`Facts`] is the state machine that Raft replicates. [`Facts::apply`] is deterministic and has an outcome
//! for every proposal, so all nodes that apply the same log have the same facts. The current time, ids and
//! random bits are part of the proposal. `apply` returns the keys of the changed facts, and the caller stores
//! those facts.

mod authority;
mod certificates;
mod challenges;
mod command;
mod deferred;
mod domains;
mod egress;
mod fact;
mod flycast;
mod level;
mod peers;
mod policies;
mod pools;
mod replay_settings;
mod secrets;
mod tenancy;
mod volumes;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

pub use authority::AppAuthority;
pub use certificates::{Certificate, EXPIRY_WARNING_MS, HostnameEntry, MAX_HOSTNAMES, Source};
pub use challenges::{Challenge, ChallengeKind};
pub use command::{Command, Outcome, Proposal, Refusal};
pub use deferred::{Deferred, MAX_DEFERRED_CONFIG, Work};
pub use domains::{AcmeAccount, Duty, Issuance, Lease, Ownership};
pub use egress::{AddressPair, EgressAssignment, EgressPair, MAX_EGRESS_MACHINES, MAX_EGRESS_PAIRS};
pub use fact::{
    Address, AddressKind, App, Counters, Fact, FactKey, JoinToken, Network, Node, Org, Scope, Settings, Token,
};
pub use flycast::{FlycastAddress, MAX_FLYCAST};
use imbl::{OrdMap, OrdSet};
pub use level::NEWEST_LEVEL;
pub use peers::{NewPeer, Peer};
pub use pools::{InvalidPools, Pools};
pub use replay_settings::{MAX_REPLAY_SOURCES, ReplayDenied, ReplaySettings};
pub use secrets::{KeyKind, MAX_SECRET, MAX_SECRETS, Secret};
pub use tenancy::{OperatorSecrets, TENANCY_LEVEL};
use ulid::Ulid;
pub use volumes::{MAX_VOLUMES, Volume};

use crate::id::{
    AppId, AppName, HostName, MachineId, NetworkId, NetworkName, NodeName, NodeNumber, OrgId, PeerName,
    PolicyId, SecretName, TokenId, VolumeId,
};
use crate::policy::NetworkPolicy;
use crate::region::RegionCode;

/// The number of proposals whose outcomes are stored.
const MAX_OUTCOMES: usize = 1_024;

/// All facts. Cloning is cheap, because the maps are persistent data structures.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Facts {
    /// The settings as they are stored.
    settings: Option<Arc<Settings>>,
    /// The settings with the base domain in lower case and without a final dot. Early releases stored it as it
    /// stands in `node.toml`.
    normalized_settings: Option<Arc<Settings>>,
    /// The format level; 0 until it is raised for the first time.
    level: u32,
    app_authority: Option<Arc<AppAuthority>>,
    private_authority: Option<Arc<AppAuthority>>,
    /// `None` while the pools of the settings apply.
    pools: Option<Arc<Pools>>,
    counters: Counters,
    orgs: OrdMap<OrgId, Arc<Org>>,
    /// Organizations with the default settings have no entry.
    replay_settings: OrdMap<OrgId, Arc<ReplaySettings>>,
    networks: OrdMap<NetworkId, Arc<Network>>,
    apps: OrdMap<AppId, Arc<App>>,
    apps_by_name: OrdMap<AppName, AppId>,
    addresses: OrdMap<(IpAddr, AppId), Arc<Address>>,
    flycast: OrdMap<(NetworkId, u32), Arc<FlycastAddress>>,
    /// The last number given to a Flycast address.
    last_flycast: u32,
    policies: OrdMap<(AppId, PolicyId), Arc<NetworkPolicy>>,
    /// By IPv4 address.
    egress: OrdMap<Ipv4Addr, Arc<EgressPair>>,
    egress_assignments: OrdMap<MachineId, EgressAssignment>,
    hostnames: OrdMap<HostName, Arc<HostnameEntry>>,
    certificates: certificates::Certificates,
    challenges: OrdMap<HostName, Arc<Challenge>>,
    ownerships: OrdMap<HostName, Arc<Ownership>>,
    issuances: OrdMap<HostName, Arc<Issuance>>,
    leases: OrdMap<Duty, Lease>,
    /// By the URL of the authority's directory.
    acme_accounts: OrdMap<String, Arc<AcmeAccount>>,
    nodes: OrdMap<NodeNumber, Arc<Node>>,
    fenced: OrdSet<[u8; 32]>,
    peers: OrdMap<(OrgId, PeerName), Arc<Peer>>,
    /// How many WireGuard peers have ever been created. The number of each peer is derived from this.
    last_peer: u32,
    deferred: OrdMap<MachineId, Arc<Deferred>>,
    secrets: OrdMap<(AppId, SecretName), Arc<Secret>>,
    operator_secrets: OrdMap<AppId, Arc<OperatorSecrets>>,
    /// The organizations of which a token that could change apps was revoked.
    former_tenants: OrdSet<OrgId>,
    volumes: OrdMap<VolumeId, Arc<Volume>>,
    tokens: OrdMap<TokenId, Arc<Token>>,
    join_tokens: OrdMap<TokenId, Arc<JoinToken>>,
    /// The outcomes of the last [`MAX_OUTCOMES`] proposals, each with its key in `outcome_order`.
    outcomes: OrdMap<Ulid, (u64, Result<Outcome, Refusal>)>,
    /// The ids of these proposals, the oldest first. This order is stored as facts, because all nodes have to
    /// drop the same outcome, including nodes that were restarted or started from a snapshot.
    outcome_order: OrdMap<u64, Ulid>,
}

impl Facts {
    /// The cluster's settings; `None` before it is initialized. The base domain is in lower case and has no final
    /// dot.
    pub fn settings(&self) -> Option<&Arc<Settings>> {
        self.normalized_settings.as_ref()
    }

    fn set_settings(&mut self, settings: Settings) {
        let base_domain = settings.base_domain.trim_end_matches('.').to_ascii_lowercase();
        self.normalized_settings = Some(Arc::new(Settings { base_domain, ..settings.clone() }));
        self.settings = Some(Arc::new(settings));
    }

    /// All organizations, by id.
    pub fn orgs(&self) -> impl Iterator<Item = &Arc<Org>> {
        self.orgs.values()
    }
    /// The organization of that id.
    pub fn org(&self, id: OrgId) -> Option<&Arc<Org>> {
        self.orgs.get(&id)
    }
    /// The organization of that slug.
    pub fn org_by_slug(&self, slug: &str) -> Option<&Arc<Org>> {
        self.orgs.values().find(|org| org.slug.as_str() == slug)
    }
    /// All networks, by id.
    pub fn networks(&self) -> impl Iterator<Item = &Arc<Network>> {
        self.networks.values()
    }
    /// The network of that id.
    pub fn network(&self, id: NetworkId) -> Option<&Arc<Network>> {
        self.networks.get(&id)
    }
    /// The network of that name inside an organization.
    pub fn network_by_name(&self, org: OrgId, name: &str) -> Option<&Arc<Network>> {
        self.networks.values().find(|network| network.org == org && network.name.as_str() == name)
    }
    /// All apps, by id.
    pub fn apps(&self) -> impl Iterator<Item = &Arc<App>> {
        self.apps.values()
    }
    /// The app of that id.
    pub fn app(&self, id: AppId) -> Option<&Arc<App>> {
        self.apps.get(&id)
    }
    /// The app of that name.
    pub fn app_by_name(&self, name: &str) -> Option<&Arc<App>> {
        self.apps.get(self.apps_by_name.get(name)?)
    }
    /// All public addresses of apps, by address.
    pub fn addresses(&self) -> impl Iterator<Item = &Arc<Address>> {
        self.addresses.values()
    }
    /// The public addresses of an app, in the order dedicated IPv4, shared IPv4, IPv6.
    pub fn addresses_of(&self, app: AppId) -> Vec<&Arc<Address>> {
        let mut addresses: Vec<_> = self.addresses.values().filter(|address| address.app == app).collect();
        addresses.sort_by_key(|address| match address.kind {
            AddressKind::V4 => 0,
            AddressKind::SharedV4 => 1,
            AddressKind::V6 => 2,
        });
        addresses
    }
    /// The entry of a dedicated address, which names the app. `None` for the shared address.
    pub fn dedicated_address(&self, ip: IpAddr) -> Option<&Arc<Address>> {
        let first = AppId(Ulid(0));
        let (_, address) = self.addresses.range((ip, first)..).next()?;
        (address.ip == ip && address.kind != AddressKind::SharedV4).then_some(address)
    }
    /// All nodes, by number.
    pub fn nodes(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.nodes.values()
    }
    /// The node of that number.
    pub fn node(&self, number: NodeNumber) -> Option<&Arc<Node>> {
        self.nodes.get(&number)
    }
    /// Whether a node had that number and was removed. `false` for a number that was never assigned.
    pub fn was_removed(&self, number: NodeNumber) -> bool {
        (1..=self.counters.node).contains(&number.0) && !self.nodes.contains_key(&number)
    }
    /// The keys (SHA-256 of the public key) of removed nodes that have not been admitted again.
    pub fn fenced(&self) -> &OrdSet<[u8; 32]> {
        &self.fenced
    }
    /// All API tokens, by id.
    pub fn tokens(&self) -> impl Iterator<Item = &Arc<Token>> {
        self.tokens.values()
    }
    /// The API token of that id.
    pub fn token(&self, id: TokenId) -> Option<&Arc<Token>> {
        self.tokens.get(&id)
    }
    /// All join tokens, by id, including those that are used up or expired.
    pub fn join_tokens(&self) -> impl Iterator<Item = &Arc<JoinToken>> {
        self.join_tokens.values()
    }

    /// Returns the outcome that this command would have now, without applying it. A node can thus refuse a
    /// command before it is written to the log.
    ///
    /// # Errors
    /// The [`Refusal`] that [`Self::apply`] would return.
    pub fn preview(&self, command: &Command, now_ms: u64) -> Result<Outcome, Refusal> {
        self.clone().execute(command, now_ms, &mut BTreeSet::new())
    }

    /// Applies a proposal. Returns its outcome and the keys of the facts that changed. If the outcome of a proposal
    /// with the same request id is still stored, that outcome is returned again and no fact changes.
    pub fn apply(&mut self, proposal: &Proposal) -> (Result<Outcome, Refusal>, BTreeSet<FactKey>) {
        if let Some((_, outcome)) = self.outcomes.get(&proposal.request) {
            return (outcome.clone(), BTreeSet::new());
        }
        let mut changed = BTreeSet::new();
        let mut next = self.clone();
        let outcome = next.execute(&proposal.command, proposal.now_ms, &mut changed);
        if outcome.is_err() {
            changed.clear();
            next = self.clone();
        }
        let position = next.outcome_order.get_max().map_or(0, |(last, _)| last + 1);
        next.outcomes.insert(proposal.request, (position, outcome.clone()));
        next.outcome_order.insert(position, proposal.request);
        changed.insert(FactKey::Answered(proposal.request));
        if next.outcome_order.len() > MAX_OUTCOMES
            && let (Some((_, oldest)), rest) = next.outcome_order.without_min_with_key()
        {
            next.outcome_order = rest;
            next.outcomes.remove(&oldest);
            changed.insert(FactKey::Answered(oldest));
        }
        *self = next;
        (outcome, changed)
    }

    fn execute(
        &mut self,
        command: &Command,
        now_ms: u64,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        match command {
            Command::Init { settings, org, slug, token } => {
                if self.settings.is_some() {
                    return Err(Refusal::AlreadyInitialized);
                }
                self.set_settings(settings.clone());
                let name = slug.to_string();
                self.orgs
                    .insert(*org, Arc::new(Org { id: *org, slug: slug.clone(), name, created_ms: now_ms }));
                self.tokens.insert(token.id, Arc::new(token.clone()));
                self.find_or_create_network(*org, &NetworkName::default_network(), changed);
                changed.extend([FactKey::Settings, FactKey::Org(*org), FactKey::Token(token.id)]);
                Ok(Outcome::Done)
            }
            Command::CreateOrg { id, slug, name } => {
                if self.org_by_slug(slug.as_str()).is_some() || self.orgs.contains_key(id) {
                    return Err(Refusal::NameTaken(slug.to_string()));
                }
                let org = Org { id: *id, slug: slug.clone(), name: name.clone(), created_ms: now_ms };
                self.orgs.insert(*id, Arc::new(org));
                self.find_or_create_network(*id, &NetworkName::default_network(), changed);
                changed.insert(FactKey::Org(*id));
                Ok(Outcome::Org(*id))
            }
            Command::CreateApp { id, name, org, network } => {
                if self.apps_by_name.contains_key(name) || self.apps.contains_key(id) {
                    return Err(Refusal::NameTaken(name.to_string()));
                }
                if !self.orgs.contains_key(org) {
                    return Err(Refusal::NotFound("organization".into()));
                }
                let network = self.find_or_create_network(*org, network, changed);
                let app = App { id: *id, name: name.clone(), org: *org, network, created_ms: now_ms };
                self.apps.insert(*id, Arc::new(app.clone()));
                self.apps_by_name.insert(name.clone(), *id);
                changed.insert(FactKey::App(*id));
                Ok(Outcome::App(app))
            }
            Command::DestroyApp { id } => {
                let app = self.apps.remove(id).ok_or_else(|| Refusal::NotFound("app".into()))?;
                self.apps_by_name.remove(&app.name);
                self.remove_deferred_if(|deferred| deferred.app == *id, changed);
                self.remove_secrets_of(*id, changed);
                self.destroy_volumes_of(*id, changed);
                self.remove_hostnames_of(*id, changed);
                self.release_flycast_of(*id, changed);
                self.remove_policies_of(*id, changed);
                self.release_egress_of(*id, changed);
                changed.insert(FactKey::App(*id));
                let addresses: Vec<_> = self.addresses.keys().filter(|(_, app)| app == id).copied().collect();
                for key in addresses {
                    self.addresses.remove(&key);
                    changed.insert(FactKey::Address(key.0, key.1));
                }
                Ok(Outcome::Done)
            }
            Command::Allocate { app, kind } => self.allocate(*app, *kind, now_ms, changed),
            Command::Release { app, ip } => {
                self.addresses.remove(&(*ip, *app)).ok_or_else(|| Refusal::NotFound("address".into()))?;
                changed.insert(FactKey::Address(*ip, *app));
                Ok(Outcome::Done)
            }
            Command::CreateToken { token } => {
                if let Scope::Org(org) = token.scope
                    && !self.orgs.contains_key(&org)
                {
                    return Err(Refusal::NotFound("organization".into()));
                }
                self.tokens.insert(token.id, Arc::new(token.clone()));
                changed.insert(FactKey::Token(token.id));
                Ok(Outcome::Done)
            }
            Command::RevokeToken { id } => {
                let token = self.tokens.remove(id).ok_or_else(|| Refusal::NotFound("token".into()))?;
                self.remember_tenant(&token, changed);
                changed.insert(FactKey::Token(*id));
                Ok(Outcome::Done)
            }
            Command::CreateJoinToken { token } => {
                self.join_tokens.insert(token.id, Arc::new(token.clone()));
                changed.insert(FactKey::JoinToken(token.id));
                Ok(Outcome::Done)
            }
            Command::RevokeJoinToken { id } => {
                self.join_tokens.remove(id).ok_or_else(|| Refusal::NotFound("join token".into()))?;
                changed.insert(FactKey::JoinToken(*id));
                Ok(Outcome::Done)
            }
            Command::AddNode { token, secret_hash, name, region, key, backhaul } => {
                let join = self.join_tokens.get(token).ok_or(Refusal::JoinTokenInvalid)?;
                if join.hash != *secret_hash {
                    return Err(Refusal::JoinTokenInvalid);
                }
                if let Some(node) = self.nodes.values().find(|node| node.key == *key) {
                    let node = Node { region: *region, backhaul: *backhaul, ..Node::clone(node) };
                    return Ok(self.put_node(node, changed));
                }
                if join.expires_ms <= now_ms {
                    return Err(Refusal::JoinTokenExpired);
                }
                let uses_left = join.uses_left.checked_sub(1).ok_or(Refusal::JoinTokenUsed)?;
                let join = JoinToken { uses_left, ..JoinToken::clone(join) };
                self.join_tokens.insert(*token, Arc::new(join));
                changed.insert(FactKey::JoinToken(*token));
                self.add_node(name.clone(), *region, *key, *backhaul, now_ms, changed)
            }
            Command::AddFirstNode { name, region, key, backhaul } => {
                if !self.nodes.is_empty() {
                    return Err(Refusal::AlreadyInitialized);
                }
                self.add_node(Some(name.clone()), *region, *key, *backhaul, now_ms, changed)
            }
            Command::MoveNode { number, backhaul } => {
                let node = self.nodes.get(number).ok_or_else(|| Refusal::NotFound("node".into()))?;
                let node = Node { backhaul: *backhaul, ..Node::clone(node) };
                self.nodes.insert(*number, Arc::new(node));
                changed.insert(FactKey::Node(*number));
                Ok(Outcome::Done)
            }
            Command::RemoveNode { number } => {
                let node = self.nodes.remove(number).ok_or_else(|| Refusal::NotFound("node".into()))?;
                self.fenced.insert(node.key);
                self.remove_deferred_if(|deferred| deferred.node == *number, changed);
                self.remove_volumes_on(*number, changed);
                self.unassign_egress_on_node(*number, changed);
                changed.extend([FactKey::Node(*number), FactKey::Fenced(node.key)]);
                Ok(Outcome::Done)
            }
            Command::SetCrossNetworkReplays { org, enabled } => {
                self.set_cross_network_replays(*org, *enabled, changed)
            }
            Command::AddReplaySources { org, sources } => self.add_replay_sources(*org, sources, changed),
            Command::RemoveReplaySources { org, sources } => {
                self.remove_replay_sources(*org, sources, changed)
            }
            Command::PutCertificate { app, certificate } => {
                self.put_certificate(*app, certificate, now_ms, changed)
            }
            Command::RemoveHostname { app, name } => self.remove_hostname(*app, name, changed),
            Command::RemoveCertificate { app, name, source } => {
                self.remove_certificate(*app, name, *source, changed)
            }
            Command::PutChallenge { challenge } => self.put_challenge(challenge, changed),
            Command::ClaimHostname { app, name, acme, proof, from } => {
                self.claim_hostname((*app, name), *acme, *proof, *from, now_ms, changed)
            }
            Command::ProveHostname { app, name, proof } => {
                self.prove_hostname(*app, name, *proof, now_ms, changed)
            }
            Command::EndChallenge { host } => {
                self.end_challenge(host, changed);
                Ok(Outcome::Done)
            }
            Command::PutIssuance { issuance } => self.put_issuance(issuance, changed),
            Command::StopAcme { app, name } => self.stop_acme(*app, name, changed),
            Command::TakeLease { lease } => self.take_lease(*lease, now_ms, changed),
            Command::PutAcmeAccount { account } => Ok(self.put_acme_account(account, changed)),
            Command::CreateAppAuthority { authority } => self.create_app_authority(authority, changed),
            Command::PutPolicy { policy } => self.put_policy(policy, changed),
            Command::RemovePolicy { app, id } => self.remove_policy(*app, *id, changed),
            Command::CreatePrivateAuthority { authority } => {
                self.create_private_authority(authority, changed)
            }
            Command::AddPeer { peer } => self.add_peer(peer, now_ms, changed),
            Command::RemovePeer { org, name } => self.remove_peer(*org, name, changed),
            Command::RaiseLevel { level } => self.raise_level(*level, changed),
            Command::Defer { deferred } => self.defer(deferred, changed),
            Command::EndDeferred { machine, id } => {
                self.end_deferred(*machine, *id, changed);
                Ok(Outcome::Done)
            }
            Command::ChangeSecrets { app, set, unset } => self.change_secrets(*app, set, unset, changed),
            Command::ChangeSecretsAsOperator { app, set, unset } => {
                self.change_secrets_as_operator(*app, set, unset, changed)
            }
            Command::PutVolume { volume } => self.put_volume(volume, changed),
            Command::EndVolume { id } => self.end_volume(id, changed),
            Command::AllocateFlycast { app, network, region } => {
                self.allocate_flycast(*app, *network, *region, now_ms, changed)
            }
            Command::ReleaseFlycast { app, ip } => self.release_flycast(*app, *ip, changed),
            Command::AllocateEgress { app, machine, candidates } => {
                self.allocate_egress(*app, *machine, candidates, now_ms, changed)
            }
            Command::ReleaseEgress { app, v4 } => self.release_egress(*app, *v4, changed),
            Command::PromoteEgress { app, v4 } => self.share_egress_pair(*app, *v4, changed),
            Command::MoveEgress { v4, node } => self.move_egress(*v4, *node, changed),
            Command::AssignEgress { app, node, machines, random } => {
                self.assign_egress(*app, *node, machines, *random, changed)
            }
            Command::EndEgress { machines } => {
                self.unassign_egress(machines, changed);
                Ok(Outcome::Done)
            }
            Command::SetPools { pools } => {
                self.pools = Some(Arc::new(pools.clone()));
                changed.insert(FactKey::Pools);
                Ok(Outcome::Done)
            }
        }
    }

    /// Returns the organization's network of that name, and creates the network if there is none.
    fn find_or_create_network(
        &mut self,
        org: OrgId,
        name: &NetworkName,
        changed: &mut BTreeSet<FactKey>,
    ) -> NetworkId {
        if let Some(network) = self.networks.values().find(|n| n.org == org && n.name == *name) {
            return network.id;
        }
        self.counters.network += 1;
        let id = NetworkId(self.counters.network);
        self.networks.insert(id, Arc::new(Network { id, org, name: name.clone() }));
        changed.extend([FactKey::Counters, FactKey::Network(id)]);
        id
    }

    fn add_node(
        &mut self,
        name: Option<NodeName>,
        region: RegionCode,
        key: [u8; 32],
        backhaul: SocketAddr,
        joined_ms: u64,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        let taken = |name: &NodeName| self.nodes.values().any(|node| node.name == *name);
        let name = match name {
            Some(name) if taken(&name) => return Err(Refusal::NameTaken(name.to_string())),
            Some(name) => name,
            None => (1u32..)
                .filter_map(|n| format!("{region}-{n}").parse().ok())
                .find(|name| !taken(name))
                .ok_or_else(|| Refusal::PoolEmpty("node name".into()))?,
        };
        self.counters.node += 1;
        let number = NodeNumber(self.counters.node);
        changed.insert(FactKey::Counters);
        if self.fenced.remove(&key).is_some() {
            changed.insert(FactKey::Fenced(key));
        }
        Ok(self.put_node(Node { number, name, region, key, backhaul, joined_ms }, changed))
    }

    fn put_node(&mut self, node: Node, changed: &mut BTreeSet<FactKey>) -> Outcome {
        let outcome = Outcome::Node(node.number, node.name.clone());
        if self.nodes.get(&node.number).is_none_or(|known| **known != node) {
            changed.insert(FactKey::Node(node.number));
            self.nodes.insert(node.number, Arc::new(node));
        }
        outcome
    }

    fn allocate(
        &mut self,
        app: AppId,
        kind: AddressKind,
        now_ms: u64,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        if !self.apps.contains_key(&app) {
            return Err(Refusal::NotFound("app".into()));
        }
        let settings = self.settings.clone().ok_or(Refusal::NotInitialized)?;
        let ip: IpAddr = match kind {
            AddressKind::SharedV4 => {
                let ip = IpAddr::V4(settings.shared_v4);
                if let Some(address) = self.addresses.get(&(ip, app)) {
                    return Ok(Outcome::Address(Address::clone(address)));
                }
                ip
            }
            AddressKind::V4 => self.free_v4(settings.shared_v4)?.into(),
            AddressKind::V6 => {
                changed.insert(FactKey::Counters);
                self.next_v6()?
            }
        };
        let address = Address { ip, app, kind, created_ms: now_ms };
        self.addresses.insert((ip, app), Arc::new(address.clone()));
        changed.insert(FactKey::Address(ip, app));
        Ok(Outcome::Address(address))
    }

    /// The fact with that key; `None` if it does not exist or was removed.
    pub fn fact(&self, key: &FactKey) -> Option<Fact> {
        Some(match key {
            FactKey::Settings => Fact::Settings(self.settings.as_deref()?.clone()),
            FactKey::Counters => Fact::Counters(self.counters),
            FactKey::Org(id) => Fact::Org(self.orgs.get(id)?.as_ref().clone()),
            FactKey::Network(id) => Fact::Network(self.networks.get(id)?.as_ref().clone()),
            FactKey::App(id) => Fact::App(self.apps.get(id)?.as_ref().clone()),
            FactKey::Address(ip, app) => Fact::Address(self.addresses.get(&(*ip, *app))?.as_ref().clone()),
            FactKey::Node(number) => Fact::Node(self.nodes.get(number)?.as_ref().clone()),
            FactKey::Fenced(key) => Fact::Fenced(*self.fenced.get(key)?),
            FactKey::Token(id) => Fact::Token(self.tokens.get(id)?.as_ref().clone()),
            FactKey::JoinToken(id) => Fact::JoinToken(self.join_tokens.get(id)?.as_ref().clone()),
            FactKey::Answered(request) => {
                let (position, outcome) = self.outcomes.get(request)?;
                Fact::Answered(*request, *position, outcome.clone())
            }
            FactKey::ReplaySettings(org) => {
                Fact::ReplaySettings(self.replay_settings.get(org)?.as_ref().clone())
            }
            FactKey::Hostname(name) => Fact::Hostname(self.hostnames.get(name)?.as_ref().clone()),
            FactKey::Certificate(name, source) => {
                Fact::Certificate(self.certificate(name.as_str(), *source)?.as_ref().clone())
            }
            FactKey::Challenge(name) => Fact::Challenge(self.challenges.get(name)?.as_ref().clone()),
            FactKey::Ownership(name) => Fact::Ownership(self.ownerships.get(name)?.as_ref().clone()),
            FactKey::Issuance(name) => Fact::Issuance(self.issuances.get(name)?.as_ref().clone()),
            FactKey::Lease(duty) => Fact::Lease(self.lease(*duty)?),
            FactKey::AcmeAccount(directory) => {
                Fact::AcmeAccount(self.acme_accounts.get(directory)?.as_ref().clone())
            }
            FactKey::AppAuthority => Fact::AppAuthority(self.app_authority.as_deref()?.clone()),
            FactKey::Pools => Fact::Pools(self.pools.as_deref()?.clone()),
            FactKey::Peer(org, name) => Fact::Peer(self.peers.get(&(*org, name.clone()))?.as_ref().clone()),
            FactKey::LastPeer => Fact::LastPeer(Some(self.last_peer).filter(|last| *last > 0)?),
            FactKey::Level => Fact::Level(Some(self.level).filter(|level| *level > 0)?),
            FactKey::Deferred(machine) => Fact::Deferred(self.deferred.get(machine)?.as_ref().clone()),
            FactKey::OperatorSecrets(app) => {
                Fact::OperatorSecrets(self.operator_secrets.get(app)?.as_ref().clone())
            }
            FactKey::FormerTenant(org) => {
                self.former_tenants.contains(org).then_some(Fact::FormerTenant(*org))?
            }
            FactKey::Secret(app, name) => {
                Fact::Secret(self.secrets.get(&(*app, name.clone()))?.as_ref().clone())
            }
            FactKey::Volume(id) => Fact::Volume(self.volumes.get(id)?.as_ref().clone()),
            FactKey::Flycast(network, number) => {
                Fact::Flycast(self.flycast.get(&(*network, *number))?.as_ref().clone())
            }
            FactKey::Policy(app, id) => Fact::Policy(self.policies.get(&(*app, *id))?.as_ref().clone()),
            FactKey::PrivateAuthority => {
                Fact::PrivateAuthority(self.private_authority.as_ref()?.as_ref().clone())
            }
            FactKey::LastFlycast => Fact::LastFlycast(Some(self.last_flycast).filter(|last| *last > 0)?),
            FactKey::Egress(v4) => Fact::Egress(self.egress.get(v4)?.as_ref().clone()),
            FactKey::EgressAssignment(machine) => {
                Fact::EgressAssignment(*self.egress_assignments.get(machine)?)
            }
        })
    }

    /// All facts, as a Raft snapshot contains them.
    pub fn facts(&self) -> Vec<Fact> {
        let keys = self
            .settings
            .iter()
            .map(|_| FactKey::Settings)
            .chain(self.app_authority.iter().map(|_| FactKey::AppAuthority))
            .chain([FactKey::Counters])
            .chain(self.pools.iter().map(|_| FactKey::Pools))
            .chain(self.orgs.keys().map(|id| FactKey::Org(*id)))
            .chain(self.replay_settings.keys().map(|org| FactKey::ReplaySettings(*org)))
            .chain(self.networks.keys().map(|id| FactKey::Network(*id)))
            .chain(self.apps.keys().map(|id| FactKey::App(*id)))
            .chain(self.addresses.keys().map(|(ip, app)| FactKey::Address(*ip, *app)))
            .chain(self.hostnames.keys().map(|name| FactKey::Hostname(name.clone())))
            .chain(self.certificates.keys())
            .chain(self.challenges.keys().map(|name| FactKey::Challenge(name.clone())))
            .chain(self.ownerships.keys().map(|name| FactKey::Ownership(name.clone())))
            .chain(self.issuances.keys().map(|name| FactKey::Issuance(name.clone())))
            .chain(self.leases.keys().map(|duty| FactKey::Lease(*duty)))
            .chain(self.acme_accounts.keys().map(|directory| FactKey::AcmeAccount(directory.clone())))
            .chain([FactKey::LastPeer, FactKey::Level])
            .chain(self.deferred.keys().map(|machine| FactKey::Deferred(*machine)))
            .chain(self.secrets.keys().map(|(app, name)| FactKey::Secret(*app, name.clone())))
            .chain(self.operator_secrets.keys().map(|app| FactKey::OperatorSecrets(*app)))
            .chain(self.former_tenants.iter().map(|org| FactKey::FormerTenant(*org)))
            .chain(self.volumes.keys().map(|id| FactKey::Volume(id.clone())))
            .chain(self.flycast.keys().map(|(network, number)| FactKey::Flycast(*network, *number)))
            .chain([FactKey::LastFlycast, FactKey::PrivateAuthority])
            .chain(self.policies.keys().map(|(app, id)| FactKey::Policy(*app, *id)))
            .chain(self.egress.keys().map(|v4| FactKey::Egress(*v4)))
            .chain(self.egress_assignments.keys().map(|machine| FactKey::EgressAssignment(*machine)))
            .chain(self.peers.keys().map(|(org, name)| FactKey::Peer(*org, name.clone())))
            .chain(self.nodes.keys().map(|number| FactKey::Node(*number)))
            .chain(self.fenced.iter().map(|key| FactKey::Fenced(*key)))
            .chain(self.tokens.keys().map(|id| FactKey::Token(*id)))
            .chain(self.join_tokens.keys().map(|id| FactKey::JoinToken(*id)))
            .chain(self.outcome_order.values().map(|request| FactKey::Answered(*request)));
        keys.filter_map(|key| self.fact(&key)).collect()
    }

    /// Builds the state from `facts`, which can be in any order.
    pub fn from_facts(facts: impl IntoIterator<Item = Fact>) -> Self {
        let mut state = Self::default();
        for fact in facts {
            match fact {
                Fact::Settings(settings) => state.set_settings(settings),
                Fact::AppAuthority(authority) => state.app_authority = Some(Arc::new(authority)),
                Fact::Counters(counters) => state.counters = counters,
                Fact::Pools(pools) => state.pools = Some(Arc::new(pools)),
                Fact::Org(org) => drop(state.orgs.insert(org.id, Arc::new(org))),
                Fact::ReplaySettings(settings) => {
                    state.replay_settings.insert(settings.org, Arc::new(settings));
                }
                Fact::Network(network) => drop(state.networks.insert(network.id, Arc::new(network))),
                Fact::App(app) => {
                    state.apps_by_name.insert(app.name.clone(), app.id);
                    state.apps.insert(app.id, Arc::new(app));
                }
                Fact::Address(address) => {
                    state.addresses.insert((address.ip, address.app), Arc::new(address));
                }
                Fact::Hostname(hostname) => {
                    state.hostnames.insert(hostname.name.clone(), Arc::new(hostname));
                }
                Fact::Certificate(certificate) => state.certificates.put(certificate),
                Fact::Challenge(challenge) => {
                    state.challenges.insert(challenge.host.clone(), Arc::new(challenge));
                }
                Fact::Ownership(ownership) => {
                    state.ownerships.insert(ownership.host.clone(), Arc::new(ownership));
                }
                Fact::Issuance(issuance) => {
                    state.issuances.insert(issuance.host.clone(), Arc::new(issuance));
                }
                Fact::Lease(lease) => drop(state.leases.insert(lease.duty, lease)),
                Fact::AcmeAccount(account) => {
                    state.acme_accounts.insert(account.directory.clone(), Arc::new(account));
                }
                Fact::Peer(peer) => {
                    state.peers.insert((peer.org, peer.name.clone()), Arc::new(peer));
                }
                Fact::LastPeer(last) => state.last_peer = last,
                Fact::Level(level) => state.level = level,
                Fact::Deferred(deferred) => {
                    state.deferred.insert(deferred.machine, Arc::new(deferred));
                }
                Fact::Secret(secret) => {
                    state.secrets.insert((secret.app, secret.name.clone()), Arc::new(secret));
                }
                Fact::OperatorSecrets(secrets) => {
                    drop(state.operator_secrets.insert(secrets.app, Arc::new(secrets)))
                }
                Fact::FormerTenant(org) => drop(state.former_tenants.insert(org)),
                Fact::Volume(volume) => drop(state.volumes.insert(volume.id.clone(), Arc::new(volume))),
                Fact::Flycast(address) => {
                    state.flycast.insert((address.network, address.number), Arc::new(address));
                }
                Fact::PrivateAuthority(authority) => state.private_authority = Some(Arc::new(authority)),
                Fact::Policy(policy) => {
                    state.policies.insert((policy.app, policy.id), Arc::new(policy));
                }
                Fact::LastFlycast(last) => state.last_flycast = last,
                Fact::Egress(pair) => drop(state.egress.insert(pair.addresses.v4, Arc::new(pair))),
                Fact::EgressAssignment(assignment) => {
                    state.egress_assignments.insert(assignment.machine, assignment);
                }
                Fact::Node(node) => drop(state.nodes.insert(node.number, Arc::new(node))),
                Fact::Fenced(key) => drop(state.fenced.insert(key)),
                Fact::Token(token) => drop(state.tokens.insert(token.id, Arc::new(token))),
                Fact::JoinToken(token) => drop(state.join_tokens.insert(token.id, Arc::new(token))),
                Fact::Answered(request, position, outcome) => {
                    state.outcomes.insert(request, (position, outcome));
                    state.outcome_order.insert(position, request);
                }
            }
        }
        state
    }
}

#[cfg(test)]
mod tests;
