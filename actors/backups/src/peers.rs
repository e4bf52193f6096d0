//! Sends requests to nodes, and carries out theirs.

use std::time::Duration;

use bytes::Bytes;
use skein_api_types::backups::BACKUP_TIMEOUT;
use skein_cluster::BoxFuture;
use skein_entropy as entropy;
use skein_machine::VolumeCopy;
use skein_model::facts::{Command, DISKS_LEVEL, Volume};
use skein_model::wire::Query;
use skein_model::{NodeNumber, codec};
use tokio::time::{Instant, sleep};

use crate::error::BackupError;
use crate::handle::Backups;
use crate::requests::{Answer, NodeMachines, OUTAGE_PAUSE, Outcome, Request, ask_patiently};
use crate::sessions::Receiver;
use crate::store::one_piece;

/// The timeout of queries that wait for no files.
const SHORT_TIMEOUT: Duration = Duration::from_secs(60);

impl Backups {
    /// Answers [`Query::Backups`].
    pub async fn answer(&self, request: &[u8]) -> Bytes {
        let result = async { self.carry_out(codec::decode(request)?).await };
        codec::encode(&Answer(result.await)).into()
    }

    /// Has a node carry out a request. That can be this node.
    pub(crate) async fn ask(&self, node: NodeNumber, request: Request) -> Result<Outcome, BackupError> {
        if node == self.config.node {
            return self.carry_out(request).await;
        }
        let is_short = matches!(
            request,
            Request::PackMachines
                | Request::Discard(_)
                | Request::AddMachine(_)
                | Request::CloseStream(_)
                | Request::Copies
        );
        if is_short || self.facts().level() < DISKS_LEVEL {
            return self.query(node, &request).await?.0;
        }
        self.ask_for_job(node, request, Duration::ZERO).await
    }

    /// For work that can outlast a query. It is given up once its node has not answered for `patience`.
    pub(crate) async fn ask_for_job(
        &self,
        node: NodeNumber,
        request: Request,
        patience: Duration,
    ) -> Result<Outcome, BackupError> {
        if node == self.config.node {
            return self.carry_out(request).await;
        }
        let number = u64::from_le_bytes(entropy::secret());
        let mut request = Request::Begin(number, Box::new(request));
        let mut silent_since = None;
        loop {
            match self.query(node, &request).await.map(|Answer(answer)| answer) {
                Ok(Ok(Outcome::UnderWay)) => {
                    request = Request::Await(number);
                    silent_since = None;
                }
                Ok(answer) => return answer,
                Err(_) if silent_since.get_or_insert_with(Instant::now).elapsed() < patience => {
                    sleep(OUTAGE_PAUSE).await;
                }
                Err(silence) => return Err(silence),
            }
        }
    }

    async fn query(&self, node: NodeNumber, request: &Request) -> Result<Answer, BackupError> {
        let name = self.facts().node_label(node).to_string();
        let silent = |reason: String| {
            BackupError::Unavailable(format!("{name} does not answer: {reason}; see `skein status`"))
        };
        if !self.is_alive(node) {
            return Err(silent("it is dead".into()));
        }
        let backhaul = &self.config.backhaul;
        let query = Query::Backups(codec::encode(request));
        let answer = if matches!(request, Request::Begin(..) | Request::Await(_)) {
            ask_patiently(backhaul, node, query, SHORT_TIMEOUT).await
        } else if matches!(request, Request::Pack(_) | Request::AddVolume(..)) {
            backhaul.ask(node, query, BACKUP_TIMEOUT).await
        } else {
            backhaul.ask(node, query, SHORT_TIMEOUT).await
        };
        Ok(codec::decode(&answer.map_err(|error| silent(error.to_string()))?)?)
    }

    /// Boxed, because some requests make others.
    fn carry_out(&self, request: Request) -> BoxFuture<'static, Result<Outcome, BackupError>> {
        let this = self.clone();
        Box::pin(async move { this.dispatch(request).await })
    }

    async fn dispatch(&self, request: Request) -> Result<Outcome, BackupError> {
        let machines = &self.config.machines;
        if matches!(
            request,
            Request::AddVolume(..)
                | Request::Load { .. }
                | Request::AddMachine(_)
                | Request::AddStreamedVolume { .. }
                | Request::ReceiveAhead(_)
                | Request::ReceiveBack(_)
        ) {
            // These need their app or their release, which may be a moment old.
            self.config.cluster_store.catch_up().await?;
        }
        match request {
            Request::Begin(number, request) => {
                self.jobs.begin(number, self.carry_out(*request));
                return self.jobs.wait(number).await;
            }
            Request::Await(number) => return self.jobs.wait(number).await,
            Request::Pack(original) => return self.pack(original).await.map(Outcome::Packed),
            Request::PackAhead(transfer) => return self.pack_ahead(transfer).await.map(Outcome::Packed),
            Request::PackRest(transfer) => return self.pack_rest(transfer).await.map(Outcome::Packed),
            Request::PackMachines => {
                let bytes = codec::encode(&NodeMachines(machines.export()?));
                return self.spool(one_piece(bytes)).await.map(Outcome::Packed);
            }
            Request::Save { repositories, volume, backup, parent } => {
                return self.save(&repositories, volume, backup, parent).await.map(Outcome::Saved);
            }
            Request::Discard(archive) => tokio::fs::remove_file(self.path(archive.name)).await?,
            Request::FetchAhead(transfer) => self.fetch_ahead(transfer).await?,
            Request::AddVolume(volume, archive) => {
                self.register(self.unpack(self.read(archive).await?, &volume).await?, volume).await?
            }
            Request::Load { repositories, copy, password, volume } => {
                self.register(self.load(&repositories, copy, password, &volume).await?, volume).await?;
            }
            Request::AddMachine(machine) => machines.import(&machine).await?,
            Request::Prune { repositories, volume, needed, released } => {
                self.prune_repository(&repositories, volume, &needed, &released).await?;
            }
            Request::Retire(copy) => self.retire(copy).await?,
            Request::SendRound(round) => return self.begin_round(round, Receiver::Contents).await,
            Request::SendTree(round) => return self.begin_round(round, Receiver::Replica).await,
            Request::CloseStream(name) => self.streams.close(name),
            // It goes on while the release changes its driver.
            Request::ReceiveAhead(transfer) => {
                let this = self.clone();
                self.tasks.spawn(async move { this.receive_ahead(transfer).await }).await??;
            }
            Request::ReceiveBack(transfer) => self.receive_back(transfer).await?,
            Request::AddStreamedVolume { volume, node, stream } => {
                let meter = self.meters.begin(volume.app, &volume.id, 1);
                let chunks = self.read_stream(node, stream, meter, Duration::ZERO);
                self.register(self.unpack(chunks, &volume).await?, volume).await?;
            }
            Request::CreateStore => self.create_store()?,
            Request::Copies => return Ok(Outcome::Copies(self.meters.read())),
        }
        Ok(Outcome::Done)
    }

    async fn register(&self, copy: VolumeCopy, volume: Volume) -> Result<(), BackupError> {
        self.config.cluster_store.propose(Command::PutVolume { volume }).await?;
        Ok(copy.keep().await?)
    }
}
