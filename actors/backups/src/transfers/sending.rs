//! The part of a transfer on the node that has the files.

use std::io::{self, Write};
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use folder_tree::Mirror;
use skein_model::VolumeId;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use crate::error::BackupError;
use crate::handle::Backups;
use crate::meters::Reading;
use crate::requests::{Original, Outcome, Round};
use crate::sessions::{Receiver, Sending};
use crate::streams::{Producer, QUEUED_PARTS};

/// Up to 32 MiB of the last changes wait in memory, so that a slow link does not prolong the Machine's pause.
const QUEUED_LAST_PARTS: usize = 512;
/// How long the next round is awaited, unless a release of the app is under way. A later one has all files again.
const IDLE_TIME: Duration = Duration::from_secs(600);

fn send_last(mut mirror: Mirror, receiver: Receiver, to: &mut dyn Write, done: &AtomicU64) -> io::Result<()> {
    match receiver {
        Receiver::Contents => mirror.finish(to, done),
        Receiver::Replica => mirror.send_tree(to, done, true),
    }
}

impl Backups {
    pub(crate) async fn begin_round(&self, round: Round, receiver: Receiver) -> Result<Outcome, BackupError> {
        // The files that a move copies must be those of a volume that this node knows to be reserved.
        if !round.is_last {
            self.config.cluster_store.catch_up().await?;
        }

        let pauses = round.is_last && matches!(round.original, Original::Volume(_));
        let producer = self.streams.open(if pauses { QUEUED_LAST_PARTS } else { QUEUED_PARTS });
        let name = producer.name;
        let this = self.clone();
        self.tasks.spawn(async move {
            let result = this.send_round(&round, receiver, producer.clone()).await;
            producer.end(result).await;
        });
        Ok(Outcome::Stream(name))
    }

    async fn send_round(
        &self,
        round: &Round,
        receiver: Receiver,
        producer: Producer,
    ) -> Result<(), BackupError> {
        let (id, apps) = match &round.original {
            Original::Volume(id) => return self.send_volume(id, round, receiver, producer).await,
            Original::Snapshot(id, apps) => (id, apps),
        };
        let total = self.accessible_snapshot(id, apps).await?.size.unwrap_or_default();
        producer.meter.set(Reading { done: 0, total });
        let (directory, _lock) = self.config.machines.lock_snapshot(id).await?;
        let send = move || {
            producer
                .compress(|to| send_last(Mirror::new(&directory, total)?, receiver, to, &producer.meter.done))
        };
        Ok(spawn_blocking(send).await??)
    }

    async fn send_volume(
        &self,
        id: &VolumeId,
        round: &Round,
        receiver: Receiver,
        producer: Producer,
    ) -> Result<(), BackupError> {
        let held = self.config.machines.hold_volume(id).await?;
        let known = self.sessions.sending.lock().await.remove(&round.session);
        let mut session = match known {
            Some(session) => session,
            None => {
                let size = self.config.machines.volume_size(id).await?;
                let directory = held.directory.clone();
                let mirror = spawn_blocking(move || Mirror::new(&directory, size)).await??;
                Sending { mirror, app: self.volume(id)?.app, size, idle_since: Instant::now() }
            }
        };
        producer.meter.set(Reading { done: 0, total: session.size });
        if round.is_last {
            let sending = held.while_paused(move |_| {
                producer.compress(|to| send_last(session.mirror, receiver, to, &producer.meter.done))
            });
            return Ok(sending.await?);
        }
        // Backups and snapshots would wait for the link.
        drop(held);
        let send = move || {
            let done = &producer.meter.done;
            let sent = producer.compress(|to| match receiver {
                Receiver::Contents => session.mirror.send_changes(to, done),
                Receiver::Replica => session.mirror.send_tree(to, done, false),
            });
            sent.map(|()| session)
        };
        let session = spawn_blocking(send).await??;
        self.sessions
            .sending
            .lock()
            .await
            .insert(round.session, Sending { idle_since: Instant::now(), ..session });
        Ok(())
    }

    pub(super) async fn forget_idle_mirrors(&self) {
        let facts = self.facts();
        let mut sessions = self.sessions.sending.lock().await;
        sessions.retain(|_, session| {
            session.idle_since.elapsed() < IDLE_TIME || facts.rollout(session.app).is_some()
        });
    }
}
