//! The part of a transfer on the node that gets the files.

use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use folder_tree::{IdShift, Replica, apply_changes};
use futures_util::{StreamExt as _, stream};
use skein_cluster::backhaul::AskError;
use skein_cluster::bulk::{PART_BYTES, Parts};
use skein_entropy as entropy;
use skein_machine::VolumeCopy;
use skein_model::facts::{Facts, SUCCESSORS_LEVEL, Volume};
use skein_model::wire::Query;
use skein_model::{AppId, NodeNumber, VolumeId, codec};
use skein_releases::fleet::OUTAGE_TIME;
use tokio::task::spawn_blocking;

use crate::error::BackupError;
use crate::handle::Backups;
use crate::meters::Meter;
use crate::requests::{OUTAGE_PAUSE, Original, Outcome, RETRY_PAUSES, Request, Round, Transfer};
use crate::sessions::Receiving;
use crate::store::ObjectChunks;
use crate::streams::{StreamPart, decompress};

/// After a round with fewer bytes, another one would not shorten the pause.
const SHORT_ROUND_BYTES: u64 = 1 << 20;

/// Whether a round of `bytes` is worth a further one. Since each has to be a quarter shorter, all together have at most
/// five times the bytes of the first.
fn converges(bytes: u64, previous: u64) -> bool {
    bytes >= SHORT_ROUND_BYTES && bytes < previous / 4 * 3
}

/// The number of the app's release that is under way, unless that is being undone.
fn running_release(facts: &Facts, app: AppId) -> Option<u32> {
    let release = facts.latest_release(app)?;
    (!release.status.has_ended() && release.error.is_none()).then_some(release.number)
}

fn move_has_ended() -> BackupError {
    BackupError::Invalid("the move has ended meanwhile".into())
}

impl Backups {
    pub(super) async fn receive_volume(
        &self,
        from: NodeNumber,
        original: Original,
        to: &Volume,
    ) -> Result<VolumeCopy, BackupError> {
        let ahead = self.sessions.receiving.lock().await.remove(&to.id);
        let mut session = match ahead {
            Some((_, session)) => session,
            None => self.begin_receiving(from, original, to.app, &to.id).await?,
        };
        let copying = async {
            if session.rounds == 0 && matches!(session.original, Original::Volume(_)) {
                self.receive_changes(&mut session, Duration::ZERO).await?;
            }
            self.config
                .machines
                .fill_new_volume(&to.id, to.app, |directory, shift| {
                    self.receive_tree(&mut session, directory, shift)
                })
                .await
        };
        let copy = copying.await;
        session.contents.remove().await;
        copy
    }

    /// Answers [`Request::ReceiveAhead`]. A repetition brings the copy up to date.
    pub(crate) async fn receive_ahead(
        &self,
        Transfer { original, copy }: Transfer,
    ) -> Result<(), BackupError> {
        let Volume { app, node, .. } = *self.volume(&original)?;
        let release = running_release(&self.facts(), app).ok_or_else(move_has_ended)?;
        self.prepare_image(node, &original).await?;
        // A node that takes the release over asks again.
        let _turn = self.sessions.turns.lock(copy.clone()).await;
        let ahead = self.sessions.receiving.lock().await.remove(&copy);
        let mut session = match ahead {
            Some((_, session)) => session,
            None => self.begin_receiving(node, Original::Volume(original), app, &copy).await?,
        };
        let mut states = self.config.cluster_store.watch();
        let result = tokio::select! {
            result = self.receive_changes(&mut session, OUTAGE_TIME) => result,
            _ = states.wait_for(|(_, facts)| running_release(facts, app) != Some(release)) => Err(move_has_ended()),
        };
        match result {
            Ok(()) => _ = self.sessions.receiving.lock().await.insert(copy, (release, session)),
            Err(_) => session.contents.remove().await,
        }
        result
    }

    /// Unpacks the image of the volume's Machine, for which its successor would wait otherwise.
    async fn prepare_image(&self, node: NodeNumber, volume: &VolumeId) -> Result<(), BackupError> {
        let cluster_view = self.config.reader.load();
        let machines = cluster_view.nodes.get(&node).into_iter().flat_map(|node| node.machines.values());
        let holder = machines.filter(|machine| !machine.record.state.is_final()).find_map(|machine| {
            let config = machine.config.clone()?;
            config
                .mounts
                .iter()
                .any(|mount| mount.volume == volume.as_str())
                .then_some((machine.record.app, config))
        });
        let Some((app, config)) = holder else { return Ok(()) };
        Ok(self.config.machines.prepare_image(app, config).await?)
    }

    /// Answers [`Request::ReceiveBack`]. The original keeps its files until the others are complete.
    pub(crate) async fn receive_back(
        &self,
        Transfer { original, copy }: Transfer,
    ) -> Result<(), BackupError> {
        let Volume { app, node, .. } = *self.volume(&copy)?;
        let release = running_release(&self.facts(), app).ok_or_else(move_has_ended)?;
        let held = self.config.machines.hold_volume(&original).await?;
        let mut session = self.begin_receiving(node, Original::Volume(copy), app, &original).await?;
        let tree = session.contents.directory.join("tree");
        let copying = async {
            self.receive_tree(&mut session, tree.clone(), self.config.machines.id_shift(app).await?).await?;
            // Once the move has ended, the original may have newer writes.
            self.config.cluster_store.catch_up().await?;
            if running_release(&self.facts(), app) != Some(release) {
                return Err(move_has_ended());
            }
            Ok(held.exchange(tree).await?)
        };
        let result = copying.await;
        session.contents.remove().await;
        result
    }

    pub(super) async fn remove_unwanted_copies(&self) {
        let mut sessions = self.sessions.receiving.lock().await;
        let facts = self.facts();
        let unwanted = sessions
            .extract_if(.., |_, (release, session)| running_release(&facts, session.app) != Some(*release));
        for (_, (_, session)) in unwanted {
            self.tasks.spawn(session.contents.remove());
        }
    }

    async fn begin_receiving(
        &self,
        from: NodeNumber,
        original: Original,
        app: AppId,
        copy: &VolumeId,
    ) -> Result<Receiving, BackupError> {
        let number = u64::from_le_bytes(entropy::secret());
        let contents = self.config.machines.volume_scratch(number).await?;
        let mut replica = None;
        if self.facts().level() >= SUCCESSORS_LEVEL {
            let shift = self.config.machines.id_shift(app).await?;
            let scratch = contents.directory.clone();
            replica = Some(spawn_blocking(move || Replica::new(&scratch, shift)).await??);
        }
        Ok(Receiving { number, from, original, app, copy: copy.clone(), rounds: 0, contents, replica })
    }

    async fn receive_changes(&self, session: &mut Receiving, patience: Duration) -> Result<(), BackupError> {
        let mut previous = u64::MAX;
        loop {
            let bytes =
                self.receive_round(session, false, patience, |from, contents, replica| match replica {
                    Some(replica) => replica.apply(from),
                    None => apply_changes(from, contents),
                });
            let bytes = bytes.await?;
            // Otherwise the last round would wait for the writes of all.
            let directory = session.contents.directory.clone();
            spawn_blocking(move || folder_tree::sync_disk(&directory)).await??;
            if !converges(bytes, std::mem::replace(&mut previous, bytes)) {
                return Ok(());
            }
        }
    }

    async fn receive_tree(
        &self,
        session: &mut Receiving,
        to: PathBuf,
        shift: IdShift,
    ) -> Result<(), BackupError> {
        let target = to.clone();
        let unpacked = self.receive_round(session, true, Duration::ZERO, move |from, contents, replica| {
            if let Some(replica) = replica {
                return replica.apply_last(from).map(|()| None);
            }
            apply_changes(from, contents)?;
            folder_tree::unpack(from, &target, &shift, Some(contents)).map(Some)
        });
        if let Some(copy) = unpacked.await? {
            spawn_blocking(|| copy.finish()).await??;
        }
        if let Some(replica) = session.replica.take() {
            spawn_blocking(move || replica.finish(&to)).await??;
        }
        Ok(())
    }

    /// `patience` is the time for which the round waits for a sender that does not answer.
    async fn receive_round<T: Send + 'static>(
        &self,
        session: &mut Receiving,
        is_last: bool,
        patience: Duration,
        apply: impl FnOnce(&mut dyn Read, &Path, Option<&mut Replica>) -> io::Result<T> + Send + 'static,
    ) -> Result<T, BackupError> {
        session.rounds += 1;
        let meter = self.meters.begin(session.app, &session.copy, session.rounds);
        let round = Round { session: session.number, original: session.original.clone(), is_last };
        let request =
            if session.replica.is_some() { Request::SendTree(round) } else { Request::SendRound(round) };
        let Outcome::Stream(name) = self.ask_for_job(session.from, request, patience).await? else {
            return Err(BackupError::NotFound("stream".into()));
        };

        let contents = session.contents.directory.clone();
        let mut replica = session.replica.take();
        let read = move |from: &mut dyn Read| Ok((apply(from, &contents, replica.as_mut())?, replica));
        let result = decompress(self.read_stream(session.from, name, meter, patience), read).await;
        if let Err(error) = self.ask(session.from, Request::CloseStream(name)).await {
            tracing::debug!(%error, "a stream stays open until its node finds it abandoned");
        }

        let (value, replica) = result?;
        session.replica = replica;
        Ok(value)
    }

    /// The bytes of a stream of any node.
    pub(crate) fn read_stream(
        &self,
        node: NodeNumber,
        name: u64,
        meter: Arc<Meter>,
        patience: Duration,
    ) -> ObjectChunks<'static> {
        let reader =
            StreamReader { backups: self.clone(), node, name, meter, patience, next: 0, parts: None };
        stream::try_unfold(reader, |mut reader| async {
            Ok(reader.chunk().await?.map(|chunk| (chunk, reader)))
        })
        .boxed()
    }
}

struct StreamReader {
    backups: Backups,
    node: NodeNumber,
    name: u64,
    meter: Arc<Meter>,
    patience: Duration,
    next: u64,
    parts: Option<Parts>,
}

impl StreamReader {
    async fn chunk(&mut self) -> Result<Option<Bytes>, BackupError> {
        let part = if self.node == self.backups.config.node {
            self.backups.streams.part(self.name, self.next).await
        } else {
            let broken =
                |error| BackupError::Unavailable(format!("the transfer between nodes broke: {error}"));
            self.fetch().await.map_err(broken)?.map(|bytes| codec::decode(&bytes)).transpose()?
        };
        let StreamPart { chunk, progress } = part.ok_or_else(|| BackupError::NotFound("stream".into()))?;
        self.next += 1;
        self.meter.set(progress);
        chunk
    }

    async fn fetch(&mut self) -> Result<Option<Bytes>, AskError> {
        let name = self.name;
        let further = (0..self.patience.as_secs() / OUTAGE_PAUSE.as_secs()).map(|_| OUTAGE_PAUSE);
        let mut pauses = further.chain(RETRY_PAUSES.map(Duration::from_secs));
        loop {
            let parts = self.parts.get_or_insert_with(|| {
                let query = move |offset, length| Query::Archive { name, offset, length };
                Parts::new(
                    self.backups.config.backhaul.clone(),
                    self.node,
                    self.next * PART_BYTES..u64::MAX,
                    query,
                )
            });
            match (parts.next().await, pauses.next()) {
                (Some(Err(error)), Some(pause)) => {
                    tracing::debug!(%error, "a stream is resumed");
                    self.parts = None;
                    tokio::time::sleep(pause).await;
                }
                (answer, _) => return answer.transpose(),
            }
        }
    }
}
