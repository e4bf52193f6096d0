//! Converts between the tables and the single facts that are stored and sent in snapshots.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::command::Outcome;
use super::fact::{Fact, FactKey};
use super::tables::Facts;

impl Facts {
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
            FactKey::Release(app, number) => Fact::Release(self.app_release(*app, *number)?.as_ref().clone()),
            FactKey::RemovedNode(number) => Fact::RemovedNode(self.removed_node(*number)?.as_ref().clone()),
            FactKey::Mounts(app, number) => {
                Fact::Mounts(*app, *number, self.mounts(*app, *number)?.as_ref().clone())
            }
            FactKey::EarlierIds(id) => Fact::EarlierIds(id.clone(), self.earlier_ids.get(id)?.clone()),
            FactKey::Lineage(id) => Fact::Lineage(self.lineages.get(id)?.as_ref().clone()),
            FactKey::Replacement(id) => Fact::Replacement(self.replacement(id)?.as_ref().clone()),
            FactKey::LostVolume(id) => Fact::LostVolume(self.lost_volume(id)?.as_ref().clone()),
            FactKey::PortClaim(app) => Fact::PortClaim(self.claims.get(app)?.as_ref().clone()),
            FactKey::AppChoice(app, choice) => {
                self.choices.contains(&(*app, *choice)).then_some(Fact::AppChoice(*app, *choice))?
            }
            FactKey::KeptCertificate(name) => {
                Fact::KeptCertificate(self.kept_certificates.get(name)?.as_ref().clone())
            }
            FactKey::Rollout(app) => Fact::Rollout(self.rollout(*app)?.as_ref().clone()),
            FactKey::DueRestart(app, node) => Fact::DueRestart(*self.due_restarts.get(&(*app, *node))?),
            FactKey::Entrance(node) => Fact::Entrance(self.entrances.get(node)?.as_ref().clone()),
            FactKey::TokenLimits(id) => Fact::TokenLimits(*self.token_limits.get(id)?),
            FactKey::BackupPlan => Fact::BackupPlan(self.backup_plan.as_deref()?.clone()),
            FactKey::Collector => Fact::Collector(self.collector.as_deref()?.clone()),
            FactKey::Restoring => Fact::Restoring(self.restoring.clone()?),
            FactKey::Image(app, digest) => Fact::Image(self.image(*app, *digest)?.as_ref().clone()),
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
        let mut keys = vec![FactKey::Settings, FactKey::AppAuthority, FactKey::Counters, FactKey::Pools];
        keys.extend(self.orgs.keys().map(|id| FactKey::Org(*id)));
        keys.extend(self.replay_settings.keys().map(|org| FactKey::ReplaySettings(*org)));
        keys.extend(self.networks.keys().map(|id| FactKey::Network(*id)));
        keys.extend(self.apps.keys().map(|id| FactKey::App(*id)));
        keys.extend(self.addresses.keys().map(|(ip, app)| FactKey::Address(*ip, *app)));
        keys.extend(self.hostnames.keys().map(|name| FactKey::Hostname(name.clone())));
        keys.extend(self.certificates.keys());
        keys.extend(self.kept_certificates.keys().cloned().map(FactKey::KeptCertificate));
        keys.extend(self.claims.keys().copied().map(FactKey::PortClaim));
        keys.extend(self.choices.iter().map(|(app, choice)| FactKey::AppChoice(*app, *choice)));
        keys.extend(self.challenges.keys().map(|name| FactKey::Challenge(name.clone())));
        keys.extend(self.ownerships.keys().map(|name| FactKey::Ownership(name.clone())));
        keys.extend(self.issuances.keys().map(|name| FactKey::Issuance(name.clone())));
        keys.extend(self.leases.keys().map(|duty| FactKey::Lease(*duty)));
        keys.extend(self.acme_accounts.keys().map(|directory| FactKey::AcmeAccount(directory.clone())));
        keys.extend([FactKey::LastPeer, FactKey::Level]);
        keys.extend(self.deferred.keys().map(|machine| FactKey::Deferred(*machine)));
        keys.extend(self.secrets.keys().map(|(app, name)| FactKey::Secret(*app, name.clone())));
        keys.extend(self.operator_secrets.keys().map(|app| FactKey::OperatorSecrets(*app)));
        keys.extend(self.former_tenants.iter().map(|org| FactKey::FormerTenant(*org)));
        keys.extend(self.volumes.keys().map(|id| FactKey::Volume(id.clone())));
        keys.extend(self.images.keys().map(|(app, digest)| FactKey::Image(*app, *digest)));
        keys.extend(self.releases.keys().map(|(app, number)| FactKey::Release(*app, *number)));
        keys.extend(self.removed_nodes.keys().copied().map(FactKey::RemovedNode));
        keys.extend(self.mounts.keys().map(|(app, number)| FactKey::Mounts(*app, *number)));
        keys.extend(self.earlier_ids.keys().cloned().map(FactKey::EarlierIds));
        keys.extend(self.lineages.keys().copied().map(FactKey::Lineage));
        keys.extend(self.replacements.keys().cloned().map(FactKey::Replacement));
        keys.extend(self.lost_volumes.keys().cloned().map(FactKey::LostVolume));
        keys.extend(self.rollouts.keys().map(|app| FactKey::Rollout(*app)));
        keys.extend(self.due_restarts.keys().map(|(app, node)| FactKey::DueRestart(*app, *node)));
        keys.extend(self.flycast.keys().map(|(network, number)| FactKey::Flycast(*network, *number)));
        keys.extend([FactKey::LastFlycast, FactKey::PrivateAuthority]);
        keys.extend(self.policies.keys().map(|(app, id)| FactKey::Policy(*app, *id)));
        keys.extend(self.egress.keys().map(|v4| FactKey::Egress(*v4)));
        keys.extend(self.egress_assignments.keys().map(|machine| FactKey::EgressAssignment(*machine)));
        keys.extend(self.peers.keys().map(|(org, name)| FactKey::Peer(*org, name.clone())));
        keys.extend(self.nodes.keys().map(|number| FactKey::Node(*number)));
        keys.extend(self.fenced.iter().map(|key| FactKey::Fenced(*key)));
        keys.extend(self.tokens.keys().map(|id| FactKey::Token(*id)));
        keys.extend(self.token_limits.keys().map(|id| FactKey::TokenLimits(*id)));
        keys.extend(self.entrances.keys().map(|node| FactKey::Entrance(*node)));
        keys.extend([FactKey::BackupPlan, FactKey::Restoring, FactKey::Collector]);
        keys.extend(self.join_tokens.keys().map(|id| FactKey::JoinToken(*id)));
        keys.extend(self.outcome_order.values().map(|request| FactKey::Answered(*request)));
        keys.iter().filter_map(|key| self.fact(key)).collect()
    }

    /// Builds the state from `facts`, which can be in any order.
    pub fn from_facts(facts: impl IntoIterator<Item = Fact>) -> Self {
        let mut state = Self::default();
        facts.into_iter().for_each(|fact| state.insert(fact));
        state
    }

    /// Adds or replaces a fact, without any check.
    pub(super) fn put(&mut self, fact: Fact, changed: &mut BTreeSet<FactKey>) -> Outcome {
        changed.insert(fact.key());
        self.insert(fact);
        Outcome::Done
    }

    fn insert(&mut self, fact: Fact) {
        match fact {
            Fact::Settings(settings) => self.set_settings(settings),
            Fact::AppAuthority(authority) => self.app_authority = Some(Arc::new(authority)),
            Fact::Counters(counters) => self.counters = counters,
            Fact::Pools(pools) => self.pools = Some(Arc::new(pools)),
            Fact::Org(org) => drop(self.orgs.insert(org.id, Arc::new(org))),
            Fact::ReplaySettings(settings) => {
                self.replay_settings.insert(settings.org, Arc::new(settings));
            }
            Fact::Network(network) => drop(self.networks.insert(network.id, Arc::new(network))),
            Fact::App(app) => {
                self.apps_by_name.insert(app.name.clone(), app.id);
                self.apps.insert(app.id, Arc::new(app));
            }
            Fact::Address(address) => {
                self.addresses.insert((address.ip, address.app), Arc::new(address));
            }
            Fact::Hostname(hostname) => {
                self.hostnames.insert(hostname.name.clone(), Arc::new(hostname));
            }
            Fact::Certificate(certificate) => self.certificates.put(certificate),
            Fact::Challenge(challenge) => {
                self.challenges.insert(challenge.host.clone(), Arc::new(challenge));
            }
            Fact::Ownership(ownership) => {
                self.ownerships.insert(ownership.host.clone(), Arc::new(ownership));
            }
            Fact::Issuance(issuance) => {
                self.issuances.insert(issuance.host.clone(), Arc::new(issuance));
            }
            Fact::Lease(lease) => drop(self.leases.insert(lease.duty, lease)),
            Fact::AcmeAccount(account) => {
                self.acme_accounts.insert(account.directory.clone(), Arc::new(account));
            }
            Fact::Peer(peer) => {
                self.peers.insert((peer.org, peer.name.clone()), Arc::new(peer));
            }
            Fact::LastPeer(last) => self.last_peer = last,
            Fact::Level(level) => self.level = level,
            Fact::Deferred(deferred) => {
                self.deferred.insert(deferred.machine, Arc::new(deferred));
            }
            Fact::Secret(secret) => {
                self.secrets.insert((secret.app, secret.name.clone()), Arc::new(secret));
            }
            Fact::OperatorSecrets(secrets) => {
                drop(self.operator_secrets.insert(secrets.app, Arc::new(secrets)))
            }
            Fact::FormerTenant(org) => drop(self.former_tenants.insert(org)),
            Fact::Release(release) => {
                drop(self.releases.insert((release.app, release.number), Arc::new(release)))
            }
            Fact::RemovedNode(node) => drop(self.removed_nodes.insert(node.number, Arc::new(node))),
            Fact::Mounts(app, number, mounts) => drop(self.mounts.insert((app, number), Arc::new(mounts))),
            Fact::EarlierIds(id, earlier) => drop(self.earlier_ids.insert(id, earlier)),
            Fact::Lineage(lineage) => drop(self.lineages.insert(lineage.machine, Arc::new(lineage))),
            Fact::Replacement(replacement) => {
                self.replacements.insert(replacement.volume.clone(), Arc::new(replacement));
            }
            Fact::LostVolume(volume) => drop(self.lost_volumes.insert(volume.id.clone(), Arc::new(volume))),
            Fact::Rollout(rollout) => drop(self.rollouts.insert(rollout.app, Arc::new(rollout))),
            Fact::DueRestart(restart) => {
                self.due_restarts.insert((restart.app, restart.node), restart);
            }
            Fact::Image(image) => drop(self.images.insert((image.app, image.digest), Arc::new(image))),
            Fact::Volume(volume) => drop(self.volumes.insert(volume.id.clone(), Arc::new(volume))),
            Fact::Flycast(address) => {
                self.flycast.insert((address.network, address.number), Arc::new(address));
            }
            Fact::PrivateAuthority(authority) => self.private_authority = Some(Arc::new(authority)),
            Fact::Policy(policy) => {
                self.policies.insert((policy.app, policy.id), Arc::new(policy));
            }
            Fact::LastFlycast(last) => self.last_flycast = last,
            Fact::Egress(pair) => drop(self.egress.insert(pair.addresses.v4, Arc::new(pair))),
            Fact::EgressAssignment(assignment) => {
                self.egress_assignments.insert(assignment.machine, assignment);
            }
            Fact::Entrance(entrance) => {
                self.entrances.insert(entrance.node, Arc::new(entrance));
                self.index_server_addresses();
            }
            Fact::PortClaim(claim) => self.insert_claim(claim),
            Fact::AppChoice(app, choice) => drop(self.choices.insert((app, choice))),
            Fact::KeptCertificate(kept) => {
                self.kept_certificates.insert(kept.certificate.host.clone(), Arc::new(kept));
            }
            Fact::TokenLimits(limits) => drop(self.token_limits.insert(limits.token, limits)),
            Fact::BackupPlan(plan) => self.backup_plan = Some(Arc::new(plan)),
            Fact::Collector(collector) => self.collector = Some(Arc::new(collector)),
            Fact::Restoring(backup) => self.restoring = Some(backup),
            Fact::Node(node) => drop(self.nodes.insert(node.number, Arc::new(node))),
            Fact::Fenced(key) => drop(self.fenced.insert(key)),
            Fact::Token(token) => drop(self.tokens.insert(token.id, Arc::new(token))),
            Fact::JoinToken(token) => drop(self.join_tokens.insert(token.id, Arc::new(token))),
            Fact::Answered(request, position, outcome) => {
                self.outcomes.insert(request, (position, outcome));
                self.outcome_order.insert(position, request);
            }
        }
    }
}
