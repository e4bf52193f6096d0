//! Queries to peers, sent directly or relayed by another node when the direct link fails.
//!
//! Invariants: a query passes at most one relaying node. A query that must not be carried out twice
//! is sent on another path only if it certainly did not arrive on the path before.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use skein_model::suspicion::Proximity as _;
use skein_model::wire::{Frame, Open, Query, RefuseReason, RelayPolicy, RelayedQuery};
use skein_model::{NodeNumber, relay};

use super::counters::count;
use super::parts::BackhaulParts;
use super::share::{Priority, SMALL_BYTES};
use super::stream::{FrameStream, StreamError};
use super::{AskError, Backhaul, OpenError, stream};
use skein_clock as clock;

/// The longest time that a relaying node waits for an answer, whatever deadline the query has.
const MAX_RELAY_TIME: Duration = Duration::from_secs(120);

/// The error when a relaying node cannot reach the target.
const TARGET_UNREACHABLE: &str = "the relaying node can't reach it";
/// Nodes before 0.4.0 give this answer for messages of the cluster store too.
const NOT_RELAYED: &str = "this type of query can't be relayed";
/// The leader keeps sending heartbeats to a dead node, and must not ask the whole cluster to relay each of them.
const MAX_CLUSTER_STORE_RELAYS: usize = 3;
/// The pause before all relaying nodes are tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

impl Backhaul {
    /// Sends a query to a peer and waits for the answer, for `timeout` and the time of two retransmissions. If the peer
    /// is silent, the query is sent through other nodes, in addition to the direct path or instead of it, as
    /// [`Query::relay_policy`] allows.
    pub async fn ask(&self, to: NodeNumber, query: Query, timeout: Duration) -> Result<Bytes, AskError> {
        let deadline = clock::now() + timeout + (self.0.proximity.rtt(to) * 2).min(timeout);
        match query.relay_policy() {
            RelayPolicy::Beside => self.ask_direct_and_relayed(to, query, deadline).await,
            RelayPolicy::Instead if self.0.proximity.suspect(to) => {
                // Other nodes may not reach the peer either, and the peer may only be slow. After half of
                // the time, no further node is tried, so that time remains for the direct path.
                let relay_until = deadline - timeout / 2;
                let most = if matches!(query, Query::ClusterStore(_)) {
                    MAX_CLUSTER_STORE_RELAYS
                } else {
                    usize::MAX
                };
                for via in self.relay_candidates(to).into_iter().take(most) {
                    if clock::now() > relay_until {
                        break;
                    }
                    if let Some(answer) = self.ask_through_relay(via, to, query.clone(), deadline).await {
                        return answer;
                    }
                }
                self.0.proximity.record_detour(to, false);
                self.send_query(to, Open::Query(query), deadline).await
            }
            RelayPolicy::Instead | RelayPolicy::Never => {
                self.send_query(to, Open::Query(query), deadline).await
            }
        }
    }

    /// Sends a query directly, and also through other nodes once the peer is silent, since the peer
    /// may only be slow. The first answer counts. After the direct path has failed, the
    /// relaying nodes are tried for at most one more round.
    async fn ask_direct_and_relayed(
        &self,
        to: NodeNumber,
        query: Query,
        deadline: Instant,
    ) -> Result<Bytes, AskError> {
        let was_relayed = AtomicBool::new(false);
        let direct_error = OnceLock::new();
        let failure = |error: AskError| match was_relayed.load(Ordering::Relaxed) {
            true => AskError::Timeout(self.label(to)),
            false => error,
        };
        let direct = self.send_query(to, Open::Query(query.clone()), deadline);
        let relayed = async {
            self.0.proximity.until_suspect(to).await;
            loop {
                for via in self.relay_candidates(to) {
                    if clock::now() >= deadline {
                        break;
                    }
                    match self.ask_through_relay(via, to, query.clone(), deadline).await {
                        None => {}
                        Some(answer @ (Ok(_) | Err(AskError::Refused { .. }))) => return answer,
                        Some(Err(_)) => was_relayed.store(true, Ordering::Relaxed),
                    }
                }
                if let Some(error) = direct_error.get() {
                    return Err(failure(AskError::clone(error)));
                }
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        };
        tokio::pin!(relayed);
        let error = tokio::select! {
            biased;
            answer = direct => match answer {
                Err(error @ (AskError::Open(_) | AskError::Broken(_))) if self.0.proximity.suspect(to) => error,
                answer => return answer,
            },
            answer = &mut relayed => return answer,
        };
        let error = direct_error.get_or_init(|| error);
        match tokio::time::timeout_at(deadline.into(), relayed).await {
            Ok(answer) => answer,
            Err(_) => Err(failure(error.clone())),
        }
    }

    /// Returns the connected peers that may reach `to`, ordered from best to worst.
    pub(super) fn relay_candidates(&self, to: NodeNumber) -> Vec<NodeNumber> {
        let peers = self.0.peers.load();
        let proximity = &*self.0.proximity;
        let Some(region) = peers.get(&to).and_then(|peer| peer.region()) else { return Vec::new() };
        let others = peers
            .values()
            .filter(|peer| peer.number != to && peer.is_connected() && !proximity.suspect(peer.number));
        let ends = [self.0.config.region, region];
        let mut ranks: Vec<_> = others
            .filter_map(|peer| {
                Some(relay::rank((peer.number, peer.region()?), ends, proximity, proximity.regions()))
            })
            .collect();
        ranks.sort_unstable();
        ranks.into_iter().map(|(_, _, number)| number).collect()
    }

    /// Sends a query through a relaying node. Returns `None` if the query certainly did not reach
    /// the target.
    async fn ask_through_relay(
        &self,
        via: NodeNumber,
        to: NodeNumber,
        query: Query,
        deadline: Instant,
    ) -> Option<Result<Bytes, AskError>> {
        let remaining = deadline.saturating_duration_since(clock::now());
        let deadline_ms = remaining.as_millis().try_into().unwrap_or(u32::MAX);
        tracing::debug!(%to, %via, "a query is sent through another node");
        let relayed = RelayedQuery { from: self.0.identity.number(), to, deadline_ms, query };
        match self.send_query(via, Open::Relayed(Box::new(relayed)), deadline).await {
            Err(AskError::Open(_)) => None,
            Err(AskError::Refused { reason, .. }) if reason == NOT_RELAYED => None,
            Err(AskError::Refused { reason, .. }) => {
                Some(Err(AskError::Refused { node: self.label(to), reason }))
            }
            Err(AskError::Timeout(_)) => Some(Err(AskError::Timeout(self.label(to)))),
            answer => {
                self.0.proximity.record_detour(to, answer.is_ok());
                Some(answer)
            }
        }
    }

    /// Reads the first frame of a stream that this node has opened.
    ///
    /// # Errors
    /// [`StreamError`], also when the link stalls.
    pub async fn next_answer(&self, stream: &mut FrameStream) -> Result<Option<Frame>, StreamError> {
        tokio::select! {
            biased;
            frame = stream.recv.next() => frame,
            () = self.0.proximity.until_stalled(stream.peer) => Err(StreamError::stalled()),
        }
    }

    /// Whether the direct link to a peer answers before `deadline`, and before it stalls.
    pub async fn confirm_link(&self, to: NodeNumber, deadline: Instant) -> bool {
        self.send_query(to, Open::Query(Query::Ping), deadline).await.is_ok()
    }

    /// Opens a stream for a query and reads the answer.
    pub(super) async fn send_query(
        &self,
        to: NodeNumber,
        open: Open,
        deadline: Instant,
    ) -> Result<Bytes, AskError> {
        let priority = match &open {
            Open::Query(query) => priority(query),
            Open::Relayed(relayed) => priority(&relayed.query),
            Open::Request(_)
            | Open::Gossip(_)
            | Open::CompressedGossip(_)
            | Open::Udp(_)
            | Open::Credits(_)
            | Open::Outbound(_)
            | Open::Datagrams(_)
            | Open::Terminal(_)
            | Open::RelayedTerminal(..) => Priority::Small,
        };
        let remaining = deadline.saturating_duration_since(clock::now());
        let mut stream = self.open_stream(to, remaining, priority, None, [Frame::Open(open)]).await?;
        stream.send.revoke_on_drop();
        // The query is complete. Reading the answer reports any error of this call.
        let _ = stream.send.finish();
        let answer = tokio::time::timeout_at(deadline.into(), self.next_answer(&mut stream));
        match answer.await.map_err(|_| AskError::Timeout(self.label(to)))?? {
            Some(Frame::Answer(Ok(bytes))) => Ok(bytes),
            Some(Frame::Answer(Err(reason))) => Err(AskError::Refused { node: self.label(to), reason }),
            Some(Frame::Refused(_)) => {
                Err(OpenError::Unreachable { node: self.label(to), reason: TARGET_UNREACHABLE.into() }.into())
            }
            Some(_) | None => {
                count(&self.0.counters.invalid_frames);
                stream.recv.stop(stream::INVALID_FRAME);
                Err(StreamError::Truncated.into())
            }
        }
    }
}

pub(super) async fn answer(shared: Arc<BackhaulParts>, stream: FrameStream, from: NodeNumber, query: Query) {
    let Some(handlers) = shared.handlers().await else { return };
    let priority = priority(&query);
    let answer =
        if query == Query::Ping { Ok(Bytes::new()) } else { handlers.inbound.answer(from, query).await };
    reply(stream, priority, answer).await;
}

/// Answers a relayed query, or forwards it to its target. Members trust each other to name the
/// sender correctly, but a removed node is not accepted as a sender.
pub(super) async fn relay_query(shared: Arc<BackhaulParts>, mut stream: FrameStream, relayed: RelayedQuery) {
    let RelayedQuery { from, to, deadline_ms, .. } = relayed;
    let priority = priority(&relayed.query);
    let refused = |reason: &str| Err(reason.to_owned());
    let answer = if relayed.query.relay_policy() == RelayPolicy::Never {
        refused(NOT_RELAYED)
    } else if to == shared.identity.number() {
        if is_member(&shared, from) {
            shared.proximity.record_detour(from, true);
            return answer(shared, stream, from, relayed.query).await;
        }
        refused("the sender of the query is not a member of the cluster")
    } else if from != stream.peer {
        refused("the query was relayed already")
    } else if shared.proximity.suspect(to) {
        return stream.refuse(RefuseReason::Unreachable).await;
    } else {
        let deadline = clock::now() + Duration::from_millis(deadline_ms.into()).min(MAX_RELAY_TIME);
        let may_repeat = relayed.query.relay_policy() == RelayPolicy::Beside;
        let backhaul = Backhaul(Arc::clone(&shared));
        let answer = tokio::select! {
            answer = backhaul.send_query(to, Open::Relayed(Box::new(relayed)), deadline) => answer,
            // The sender has stopped waiting.
            _ = stream.send.stopped() => return,
            // This peer has become silent, and another node may reach it. Closing the stream
            // without an answer tells the sender that the query may have been delivered.
            () = shared.proximity.until_suspect(to), if may_repeat => return,
        };
        match answer {
            Err(AskError::Open(_)) => return stream.refuse(RefuseReason::Unreachable).await,
            Err(AskError::Refused { reason, .. }) => Err(reason),
            Err(AskError::Timeout(_) | AskError::Broken(_)) => return,
            Ok(bytes) => Ok(bytes),
        }
    };
    reply(stream, priority, answer).await;
}

/// Whether the node is in the cluster store or is connected with a valid certificate.
fn is_member(shared: &BackhaulParts, node: NodeNumber) -> bool {
    shared.peers.load().get(&node).is_some_and(|peer| peer.is_registered() || peer.is_connected())
}

async fn reply(mut stream: FrameStream, priority: Priority, answer: Result<Bytes, String>) {
    stream.send.prioritize(priority);
    // If the sender is gone, the answer is not needed.
    if stream.send.send(Frame::Answer(answer)).await.is_ok() {
        let _ = stream.send.finish();
    }
}

fn priority(query: &Query) -> Priority {
    match query {
        Query::ClusterStore(message) if message.len() > SMALL_BYTES => Priority::Bulk,
        Query::Blob { .. } | Query::Archive { .. } | Query::BackupDirectory(_) => Priority::Bulk,
        Query::ClusterStore(_)
        | Query::Ping
        | Query::Restarting
        | Query::Leaving(_)
        | Query::Version
        | Query::ListenAddress
        | Query::Level
        | Query::Clock
        | Query::Barrier(_)
        | Query::SlotFree(_)
        | Query::Demand { .. }
        | Query::Start(_)
        | Query::Challenge(_)
        | Query::StopIdle { .. } => Priority::Control,
        Query::Api(_)
        | Query::MachineEvents(_)
        | Query::DependencyFaults(..)
        | Query::Config(_)
        | Query::Explain(_)
        | Query::InvalidateReplays(_)
        | Query::EgressOffer
        | Query::Images(_)
        | Query::Backups(_)
        | Query::VolumeSizes(_)
        | Query::OfferKeys(_)
        | Query::Keys
        | Query::Activity => Priority::Small,
    }
}
