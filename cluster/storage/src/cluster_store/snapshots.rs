//! Sends and receives snapshots of the facts in parts.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use openraft::Vote;
use skein_model::facts::{Fact, Facts};
use skein_model::{Random, codec};
use tokio::task::spawn_blocking;
use ulid::Ulid;

use super::link::{CallError, Link};
use super::message::{Request, Response, SnapshotPart};
use super::transfer::BATCH_BYTES;
use super::types::{Id, Raft, Snapshot, SnapshotFacts};
use skein_clock as clock;
use skein_entropy::Entropy;

/// The timeout of one part, besides the time for its bytes.
const PART_TIMEOUT: Duration = Duration::from_secs(20);
/// The time that the receiver gets for each part of the snapshot when it installs them all, after the last one.
const INSTALL_TIME: Duration = Duration::from_secs(1);

/// Sends a snapshot as the leader with `vote`, and returns the receiver's vote.
pub(super) async fn send(link: &Link, vote: Vote<Id>, snapshot: Snapshot) -> Result<Vote<Id>, CallError> {
    link.with_heartbeats(vote, send_parts(link, vote, snapshot)).await
}

async fn send_parts(link: &Link, vote: Vote<Id>, snapshot: Snapshot) -> Result<Vote<Id>, CallError> {
    let facts = *snapshot.snapshot;
    let parts = spawn_blocking(move || split(&facts.0)).await.map_err(|error| link.error(error))?;
    let random = u128::from(Entropy::default().next_u64());
    let transfer = Ulid::from_parts(clock::unix_ms(), random);
    let count = parts.len();
    for (number, facts) in (0..).zip(parts) {
        let last = number as usize + 1 == count;
        let end = last.then(|| (vote, snapshot.meta.clone()));
        let timeout = if last { PART_TIMEOUT + INSTALL_TIME * number } else { PART_TIMEOUT };
        let answer =
            link.call(&Request::Snapshot(SnapshotPart { transfer, number, facts, end }), timeout).await?;
        if let Response::Installed(answer) = answer {
            return Ok(link.adoptable(answer, vote));
        }
        if !matches!(answer, Response::More) {
            break;
        }
    }
    Err(link.unexpected())
}

/// Encodes the facts and splits them into parts of about [`BATCH_BYTES`] bytes. Returns at least one part.
fn split(state: &Facts) -> Vec<Vec<Bytes>> {
    let mut parts = vec![Vec::new()];
    let mut size = 0;
    for fact in state.facts() {
        let bytes = codec::encode(&fact);
        if size + bytes.len() > BATCH_BYTES && size > 0 {
            parts.push(Vec::new());
            size = 0;
        }
        size += bytes.len();
        parts.last_mut().expect("invariant: there is a first part").push(Bytes::from(bytes));
    }
    parts
}

/// Receives snapshots, one transfer at a time. A new transfer replaces an unfinished one.
#[derive(Default)]
pub(super) struct SnapshotReceiver(Mutex<Option<Transfer>>);

struct Transfer {
    id: Ulid,
    from: Id,
    next: u32,
    facts: Vec<Fact>,
}

impl SnapshotReceiver {
    /// Stores a part. Returns the complete state after the last part.
    fn store_part(&self, from: Id, part: &SnapshotPart) -> Result<Option<Facts>, String> {
        let facts: Result<Vec<Fact>, _> = part.facts.iter().map(|bytes| codec::decode(bytes)).collect();
        let facts = facts.map_err(|error| format!("a fact of the snapshot: {error}"))?;
        let mut slot = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if part.number == 0 {
            *slot = Some(Transfer { id: part.transfer, from, next: 0, facts: Vec::new() });
        }
        let transfer = slot
            .as_mut()
            .filter(|t| t.id == part.transfer && t.from == from && t.next == part.number)
            .ok_or("a part of a snapshot is out of order")?;
        transfer.next += 1;
        transfer.facts.extend(facts);
        if part.end.is_none() {
            return Ok(None);
        }
        Ok(slot.take().map(|transfer| Facts::from_facts(transfer.facts)))
    }

    pub(super) async fn receive(
        &self,
        raft: &Raft,
        from: Id,
        part: SnapshotPart,
    ) -> Result<Response, String> {
        let state = self.store_part(from, &part)?;
        let (Some(state), Some((vote, meta))) = (state, part.end) else { return Ok(Response::More) };
        tracing::info!(
            from,
            index = meta.last_log_id.map(|id| id.index),
            "installing the cluster store's snapshot"
        );
        let snapshot = Snapshot { meta, snapshot: Box::new(SnapshotFacts(state)) };
        let answer = raft.install_full_snapshot(vote, snapshot).await.map_err(|error| error.to_string())?;
        Ok(Response::Installed(answer.vote))
    }
}

#[cfg(test)]
mod tests {
    use skein_model::facts::{Command, Proposal};

    use super::*;

    fn state(orgs: u128) -> Facts {
        let mut state = Facts::default();
        for n in 0..orgs {
            let command = Command::CreateOrg {
                id: skein_model::OrgId(Ulid(n)),
                slug: format!("org-{n}").parse().unwrap(),
                name: "x".repeat(10_000),
            };
            state.apply(&Proposal { request: Ulid(n), now_ms: 0, command }).0.unwrap();
        }
        state
    }

    fn part(number: u32, facts: Vec<Bytes>, last: bool) -> SnapshotPart {
        let end = last.then(Default::default);
        SnapshotPart { transfer: Ulid(1), number, facts, end }
    }

    #[test]
    fn snapshot_is_reassembled_from_its_parts() {
        let state = state(300);
        let parts = split(&state);
        assert!(parts.len() > 2, "{}", parts.len());
        let receiver = SnapshotReceiver::default();
        let count = parts.len() as u32;
        let mut reassembled = None;
        for (number, facts) in (0..).zip(parts) {
            let part = part(number, facts, number + 1 == count);
            let bytes = codec::encode(&Request::Snapshot(part));
            assert!(bytes.len() < 2 * BATCH_BYTES);
            let Request::Snapshot(part) = codec::decode(&bytes).unwrap() else { panic!() };
            reassembled = receiver.store_part(1, &part).unwrap();
        }
        assert_eq!(reassembled, Some(state));
        assert_eq!(split(&Facts::default()).len(), 1, "an empty state is one part");
    }

    #[test]
    fn missing_foreign_and_unreadable_snapshot_parts_are_rejected() {
        let parts = split(&state(300));
        let receiver = SnapshotReceiver::default();
        assert!(receiver.store_part(1, &part(1, Vec::new(), false)).is_err(), "no transfer has begun");
        assert_eq!(receiver.store_part(1, &part(0, parts[0].clone(), false)), Ok(None));
        assert!(
            receiver.store_part(1, &part(2, parts[2].clone(), true)).is_err(),
            "the second part is missing"
        );
        assert!(
            receiver.store_part(2, &part(1, parts[1].clone(), true)).is_err(),
            "the transfer belongs to another node"
        );
        assert!(
            receiver.store_part(1, &part(0, vec![Bytes::from_static(&[9])], false)).is_err(),
            "the format version is unknown"
        );
    }
}
