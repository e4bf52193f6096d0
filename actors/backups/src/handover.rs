//! Moves a directory of backups to the same path on another server.

use skein_cluster::BoxFuture;
use skein_model::NodeNumber;
use skein_model::facts::{BackupPlan, Command};

use crate::catalog::SUMMARIES;
use crate::directory::{Action, PIECE_BYTES};
use crate::error::BackupError;
use crate::handle::Backups;
use crate::repository::Directory;
use crate::requests::Request;
use crate::s3::RetryLimit;
use crate::store::Store;

/// The directories of a store. The summaries are last, so that an interrupted copy lists no backup that lacks a part.
const CONTENTS: [&str; 3] = ["objects", "volumes", SUMMARIES];

impl Backups {
    /// Copies this node's directory of backups to `successor`, which makes the further ones. The files also stay here.
    pub fn hand_over(&self, successor: NodeNumber) -> BoxFuture<'_, Result<(), BackupError>> {
        Box::pin(async move {
            let _busy = self.busy.lock().await;
            let (plan, destination) = self.destination()?;
            let store = Store::open(&destination.store, RetryLimit::Seconds)?;
            self.ask(successor, Request::CreateStore).await?;
            let here = Directory { location: plan.location.clone(), keeper: None };
            let there = Directory { keeper: Some((self.config.backhaul.clone(), successor)), ..here.clone() };
            for directory in CONTENTS {
                for object in store.list(directory).await? {
                    copy_file(&here, &there, object.location.as_ref(), object.size).await?;
                }
            }
            if self.facts().backup_plan() != Some(&plan) {
                return Err(BackupError::Invalid(
                    "the plan of the backups has changed meanwhile; try again".into(),
                ));
            }
            let plan = BackupPlan { node: Some(successor), ..BackupPlan::clone(&plan) };
            self.config.cluster_store.propose(Command::PutBackupPlan { plan }).await?;
            Ok(())
        })
    }

    /// Answers [`Request::CreateStore`].
    pub(crate) fn create_store(&self) -> Result<(), BackupError> {
        let (_, destination) = self.destination()?;
        Store::create(&destination.store, RetryLimit::Seconds).map(drop)
    }
}

async fn copy_file(from: &Directory, to: &Directory, path: &str, size: u64) -> Result<(), BackupError> {
    for offset in (0..size.max(1)).step_by(PIECE_BYTES) {
        let found = from.call(path, Action::Read { offset }).await?;
        let bytes = found.bytes.ok_or_else(|| BackupError::Damaged(path.to_owned()))?;
        to.call(path, Action::Write { offset, bytes, size, may_take_reserve: false }).await?;
    }
    Ok(())
}
