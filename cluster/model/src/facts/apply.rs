//! Applies a proposal: passes its command to the rules of its subject, and stores the outcome.

use std::collections::BTreeSet;

use super::command::{Command, Outcome, Proposal, Refusal};
use super::fact::{Fact, FactKey};
use super::nodes::NewNode;
use super::tables::Facts;
use super::types::apps::AppChoice;
use super::types::releases::RolloutPhase;

/// The number of proposals whose outcomes are stored.
pub(super) const MAX_OUTCOMES: usize = 1_024;

impl Facts {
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
        if let Some(stored) = self.outcomes.get(&proposal.request) {
            return (stored.1.clone(), BTreeSet::new());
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
            && let Some(&(position, oldest)) = next.outcome_order.get_min()
        {
            next.outcome_order.remove(&position);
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
                self.init(settings, *org, slug, token, now_ms, changed)
            }
            Command::CreateOrg { id, slug, name } => self.create_org(*id, slug, name, now_ms, changed),
            Command::CreateApp { id, name, org, network } => {
                self.create_app(*id, name, *org, network, now_ms, changed)
            }
            Command::DestroyApp { id } => {
                self.keep_own_certificate(*id, now_ms, changed);
                self.destroy_app(*id, changed)
            }
            Command::Allocate { app, kind } => self.allocate(*app, *kind, now_ms, changed),
            Command::Release { app, ip } => self.release(*app, *ip, changed),
            Command::CreateToken { token } => self.create_token(token, changed),
            Command::RevokeToken { id } => self.revoke_token(*id, changed),
            Command::CreateJoinToken { token } => self.create_join_token(token, changed),
            Command::RevokeJoinToken { id } => self.revoke_join_token(*id, changed),
            Command::AddNode { token, secret_hash, name, region, key, backhaul } => {
                let node = NewNode { name: name.clone(), region: *region, key: *key, backhaul: *backhaul };
                self.join_node(node, *token, secret_hash, now_ms, changed)
            }
            Command::AddFirstNode { name, region, key, backhaul } => {
                let node =
                    NewNode { name: Some(name.clone()), region: *region, key: *key, backhaul: *backhaul };
                self.add_first_node(node, now_ms, changed)
            }
            Command::MoveNode { number, backhaul } => self.move_node(*number, *backhaul, changed),
            Command::RemoveNode { number } => self.remove_node(*number, changed),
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
            Command::RemoveHostname { app, name } => {
                if self.is_own_name(*app, name.as_str()) {
                    self.record_choice(*app, AppChoice::DeclinesCertificate, changed);
                }
                self.remove_hostname(*app, name, changed)
            }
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
            Command::UseEgress { app, assignment } => self.use_egress(*app, *assignment, changed),
            Command::AssignEgress { app, node, machines, random } => {
                self.assign_egress(*app, *node, machines, *random, changed)
            }
            Command::EndEgress { machines } => {
                self.unassign_egress(machines, changed);
                Ok(Outcome::Done)
            }
            Command::SetPools { pools } => self.set_pools(pools, changed),
            Command::AddPool { network } => self.add_pool(*network, changed),
            Command::RemovePool { network } => self.remove_pool(*network, changed),
            Command::ClaimPorts { app, ports } => self.claim_ports(*app, ports, now_ms, changed),
            Command::ReleasePorts { app } => self.release_ports(*app, changed),
            Command::AddWildcard { acme } => self.add_wildcard(*acme, now_ms, changed),
            Command::PutImage { image } => self.put_image(image, now_ms, changed),
            Command::SetImageRoles { app, digest, node, holds, uses } => {
                self.set_image_roles((*app, *digest), *node, (*holds, *uses), now_ms, changed)
            }
            Command::RemoveImage { app, digest, if_used_ms } => {
                self.remove_image((*app, *digest), *if_used_ms, changed)
            }
            Command::RemoveImageTag { app, tag } => self.remove_image_tag(*app, tag, changed),
            Command::BeginRelease { release } => self.begin_release(release, &BTreeSet::new(), changed),
            Command::BeginRollout { release, kept, secrets } => {
                self.begin_rollout(release, kept, secrets, changed)
            }
            Command::CommitRollout { app, number, driver } => {
                self.commit_rollout((*app, *number, *driver), changed)
            }
            Command::ReportMounts { app, number, mounts } => {
                self.report_mounts(*app, *number, mounts, changed)
            }
            Command::RecordMove { from, to } => self.record_move(from, to, changed),
            Command::RecordSuccessor { app, original, successor, node } => {
                self.record_successor(*app, *original, (*successor, *node), changed)
            }
            Command::RetireMachine { machine } => Ok(self.retire_machine(*machine, changed)),
            Command::RecordReplacement { replacement } => self.record_replacement(replacement, changed),
            Command::ForgetLostVolume { id } => self.forget_lost_volume(id, changed),
            Command::CancelRollout { app, number } => {
                self.decide_rollout(*app, *number, RolloutPhase::Cancelled, changed)
            }
            Command::AdvanceRelease { app, number, driver, progress } => {
                self.advance_release((*app, *number, *driver), progress, changed)
            }
            Command::HandOverRelease { app, number, from, to } => {
                self.hand_over_release((*app, *number, *from), *to, changed)
            }
            Command::ReportMachines { app, number, node, machines } => {
                self.report_machines((*app, *number, *node), machines, changed)
            }
            Command::SetDueRestart { restart, is_due } => self.set_due_restart(*restart, *is_due, changed),
            Command::SetEntrance { entrance } => self.set_entrance(entrance, changed),
            Command::CreateLimitedToken { token, limits } => {
                self.create_limited_token(token, *limits, changed)
            }
            Command::DeleteOrg { id } => self.delete_org(*id, changed),
            Command::PutBackupPlan { plan } => Ok(self.put(Fact::BackupPlan(plan.clone()), changed)),
            Command::RecordBackup { failure } => self.record_backup(failure.as_deref(), now_ms, changed),
            Command::BeginRestore { backup } => self.begin_restore(backup, changed),
            Command::Restore { facts } => self.restore(facts, changed),
            Command::EndRestore => Ok(self.end_restore(changed)),
            Command::ReplaceAuthorities { authorities } => self.replace_authorities(authorities, changed),
            Command::SetCollector { collector } => Ok(self.set_collector(collector.clone(), changed)),
            Command::Reseal { facts } => Ok(self.reseal(facts, changed)),
        }
    }
}
