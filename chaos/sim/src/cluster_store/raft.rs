//! The Raft protocol: elections and log replication.

use std::collections::BTreeSet;

use skein_model::NodeNumber;

use super::ClusterStoreReplicas;
use super::message::{Entry, FutureEvents, Kind};
use super::replica::{Follower, LeaderState, Role, next_term};
use crate::net::Network;
use crate::schedule::Micros;

impl ClusterStoreReplicas {
    pub(super) fn tick(
        &mut self,
        now: Micros,
        number: NodeNumber,
        network: &mut Network,
        later: &mut FutureEvents,
    ) {
        let Some(replica) = self.replicas.get_mut(&number) else { return };
        if let Role::Leader(lead) = &mut replica.role {
            // Messages that were not answered before this tick have timed out.
            for follower in lead.followers.values_mut() {
                (follower.pending_message, follower.sent_commit) = (None, usize::MAX);
            }
            self.replicate(now, number, network, later);
        } else if replica.may_start_election
            && now - replica.heard > replica.election_timeout(self.params.lease)
        {
            replica.term = next_term(replica.term, number);
            (replica.voted, replica.leader, replica.heard) = (Some(number), None, now);
            replica.role = Role::Candidate(BTreeSet::from([number]));
            let (term, last) = (replica.term, replica.last());
            for voter in self.voters.iter().filter(|voter| **voter != number) {
                let sent = now + self.params.disk;
                Self::send(sent, number, *voter, Kind::Vote { term, last }, network, later);
            }
            self.count_votes(now, number, network, later);
        }
    }

    fn count_votes(
        &mut self,
        now: Micros,
        number: NodeNumber,
        network: &mut Network,
        later: &mut FutureEvents,
    ) {
        let Some(replica) = self.replicas.get_mut(&number) else { return };
        match &replica.role {
            Role::Candidate(votes) if votes.len() * 2 > self.voters.len() => {}
            Role::Candidate(_) | Role::Follower | Role::Leader(_) => return,
        }
        (replica.leader, replica.heard) = (Some(number), now);
        self.become_leader(now, number);
        if let Some(replica) = self.replicas.get_mut(&number) {
            replica.append(None);
        }
        self.advance(now, number, network, later);
    }

    fn become_leader(&mut self, now: Micros, number: NodeNumber) {
        let Some(replica) = self.replicas.get_mut(&number) else { return };
        let next = replica.log.len() + 1;
        let others = self.all.iter().filter(|other| **other != number);
        let followers = others.map(|other| (*other, Follower { next, ..Follower::default() })).collect();
        let answered = self.voters.iter().map(|voter| (*voter, now)).collect();
        replica.role = Role::Leader(LeaderState { followers, answered, last_message: 0 });
    }

    /// Resumes the role of a restarted node. A node that was the leader when it was killed acts as the
    /// leader until it hears of another one.
    pub(super) fn resume(
        &mut self,
        now: Micros,
        number: NodeNumber,
        network: &mut Network,
        later: &mut FutureEvents,
    ) {
        if self.replicas.get(&number).is_some_and(|replica| replica.leader == Some(number)) {
            self.become_leader(now, number);
            self.replicate(now, number, network, later);
        }
    }

    /// Sends each node the entries that it lacks, one message at a time.
    pub(super) fn replicate(
        &mut self,
        now: Micros,
        number: NodeNumber,
        network: &mut Network,
        later: &mut FutureEvents,
    ) {
        let Some(replica) = self.replicas.get_mut(&number) else { return };
        let (term, commit, length) = (replica.term, replica.commit, replica.log.len());
        let Role::Leader(lead) = &mut replica.role else { return };
        let mut messages = Vec::new();
        for (other, follower) in &mut lead.followers {
            let news = follower.next <= length || follower.sent_commit != commit;
            if follower.pending_message.is_some() || !news {
                continue;
            }
            lead.last_message += 1;
            (follower.pending_message, follower.sent_commit) = (Some(lead.last_message), commit);
            messages.push((*other, follower.next, lead.last_message));
        }
        for (other, next, message_number) in messages {
            let entries: Vec<Entry> = replica.log.iter().skip(next - 1).take(64).cloned().collect();
            let prev = (replica.term_at(next - 1), next - 1);
            let kind = Kind::Append { term, prev, entries, commit, message_number };
            Self::send(now, number, other, kind, network, later);
        }
    }

    /// Commits and applies the entries that a majority has, and notifies the followers.
    pub(super) fn advance(
        &mut self,
        now: Micros,
        number: NodeNumber,
        network: &mut Network,
        later: &mut FutureEvents,
    ) {
        let Some(replica) = self.replicas.get_mut(&number) else { return };
        if let Role::Leader(lead) = &replica.role {
            let own = replica.log.len();
            let matched = |voter: &NodeNumber| match lead.followers.get(voter) {
                Some(follower) => follower.matched,
                None => own,
            };
            let mut matched: Vec<usize> = self.voters.iter().map(matched).collect();
            matched.sort_unstable();
            let quorum = matched.get((matched.len() - 1) / 2).copied().unwrap_or(0);
            // An entry of an earlier term is committed only together with an entry of the current term
            // (Raft paper, section 5.4.2).
            if quorum > replica.commit && replica.term_at(quorum) == replica.term {
                replica.commit = quorum;
            }
        }
        self.apply_committed(now, number, network, later);
        self.replicate(now, number, network, later);
    }

    fn apply_committed(
        &mut self,
        now: Micros,
        number: NodeNumber,
        network: &mut Network,
        later: &mut FutureEvents,
    ) {
        let Some(replica) = self.replicas.get_mut(&number) else { return };
        let done = replica.apply();
        let (leads, applied) = (replica.leads(), replica.applied);
        if leads {
            for (request, outcome, index) in done {
                self.report_applied(now, number, request, outcome, index, network, later);
            }
        }
        self.end_applied_writes(number, applied);
    }

    pub(super) fn handle_message(
        &mut self,
        now: Micros,
        number: NodeNumber,
        from: NodeNumber,
        kind: Kind,
        network: &mut Network,
        later: &mut FutureEvents,
    ) {
        let disk = self.params.disk;
        let Some(replica) = self.replicas.get_mut(&number) else { return };
        match kind {
            Kind::Vote { term, last } => {
                let has_leader = replica.leader.is_some() && now - replica.heard < self.params.lease;
                let may_vote = !has_leader && last >= replica.last();
                if may_vote {
                    replica.observe_term(now, term);
                }
                let has_vote = replica.voted.is_none_or(|voted| voted == from);
                let granted = may_vote && term == replica.term && has_vote;
                if granted {
                    (replica.voted, replica.heard) = (Some(from), now);
                }
                let kind = Kind::VoteReply { term: replica.term, granted, last: replica.last() };
                Self::send(now + disk, number, from, kind, network, later);
            }
            Kind::VoteReply { term, granted, last } => {
                replica.observe_term(now, term);
                replica.has_shorter_log |= last > replica.last();
                if let Role::Candidate(votes) = &mut replica.role
                    && granted
                    && term == replica.term
                {
                    votes.insert(from);
                    self.count_votes(now, number, network, later);
                }
            }
            Kind::Append { term, prev, entries, commit, message_number } => {
                replica.observe_term(now, term);
                if term < replica.term {
                    let kind = Kind::AppendReply { term: replica.term, matched: None, message_number };
                    Self::send(now, number, from, kind, network, later);
                    return;
                }
                (replica.role, replica.leader) = (Role::Follower, Some(from));
                (replica.heard, replica.has_shorter_log) = (now, false);
                replica.leader_messages += 1;
                let matches_log = prev.1 <= replica.log.len() && replica.term_at(prev.1) == prev.0;
                let written = matches_log && !entries.is_empty();
                let matched = matches_log.then(|| {
                    let end = prev.1 + entries.len();
                    for (index, entry) in (prev.1..).zip(entries) {
                        if replica.log.get(index).is_some_and(|known| known.term != entry.term) {
                            replica.log.truncate(index);
                        }
                        if replica.log.len() == index {
                            replica.log.push(entry);
                        }
                    }
                    replica.commit = replica.commit.max(commit.min(end));
                    end
                });
                let kind = Kind::AppendReply { term, matched, message_number };
                let sent = if written { now + disk } else { now };
                Self::send(sent, number, from, kind, network, later);
                self.apply_committed(now, number, network, later);
                self.on_leader_change(now, number, network, later);
            }
            Kind::AppendReply { term, matched, message_number } => {
                replica.observe_term(now, term);
                let current = term == replica.term;
                let Role::Leader(lead) = &mut replica.role else { return };
                if let Some(answered) = lead.answered.get_mut(&from) {
                    *answered = now;
                }
                let Some(follower) = lead.followers.get_mut(&from).filter(|_| current) else { return };
                if follower.pending_message == Some(message_number) {
                    follower.pending_message = None;
                }
                match matched {
                    Some(matched) => {
                        follower.matched = follower.matched.max(matched);
                        follower.next = follower.matched + 1;
                    }
                    None => follower.next = (follower.next - 1).max(1),
                }
                self.advance(now, number, network, later);
            }
            Kind::Propose(proposal) => self.on_forwarded_write(now, number, from, &proposal, network, later),
            Kind::Accepted { request, outcome, index } => {
                self.on_accepted(number, request, outcome, index);
            }
            Kind::Rejected { request, no_quorum } => {
                self.on_rejected(now, number, request, no_quorum);
            }
        }
    }
}
