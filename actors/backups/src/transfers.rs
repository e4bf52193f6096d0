//! Copies volumes between nodes, in the rounds of a [`Mirror`](folder_tree::Mirror). The receiving node leads.
//!
//! Rounds are repeated while the Machine runs, until they no longer get shorter. It is paused or stopped only for the
//! last one. Below format level 5, volumes travel as [archives](crate::archives).

mod progress;
mod receiving;
mod sending;

use skein_cluster::BoxFuture;
use skein_machine::VolumeCopy;
use skein_model::facts::{PLACEMENT_LEVEL, Volume};
use skein_model::{NodeNumber, VolumeId};
use skein_releases::fleet::OUTAGE_TIME;

use crate::error::BackupError;
use crate::handle::Backups;
use crate::requests::{Original, Request, Transfer};

impl Backups {
    pub(crate) fn has_streams(&self) -> bool {
        self.facts().level() >= PLACEMENT_LEVEL
    }

    /// Fills the directory of a new volume of this node with files of another node.
    pub fn copy_from<'a>(
        &'a self,
        node: NodeNumber,
        original: Original,
        to: &'a Volume,
    ) -> BoxFuture<'a, Result<VolumeCopy, BackupError>> {
        Box::pin(async move {
            // The level may have risen since a move has begun.
            if self.has_streams() && !tokio::fs::try_exists(self.ahead_of(&to.id)).await? {
                self.receive_volume(node, original, to).await
            } else {
                self.copy_by_archive(node, original, to).await
            }
        })
    }

    /// Sends the files of a volume to `node` while they are in use, so that [`Self::copy_from`] needs only the changes.
    pub fn send_ahead<'a>(
        &'a self,
        original: &'a VolumeId,
        copy: &'a VolumeId,
        node: NodeNumber,
    ) -> BoxFuture<'a, Result<(), BackupError>> {
        Box::pin(async move {
            let transfer = Transfer { original: original.clone(), copy: copy.clone() };
            if self.has_streams() {
                self.ask_for_job(node, Request::ReceiveAhead(transfer), OUTAGE_TIME).await.map(drop)
            } else {
                self.ask(node, Request::FetchAhead(transfer)).await.map(drop)
            }
        })
    }

    /// Gives the original of a move the files that its copy has now. No process may use either.
    pub fn copy_back<'a>(
        &'a self,
        original: &'a VolumeId,
        copy: &'a VolumeId,
    ) -> BoxFuture<'a, Result<(), BackupError>> {
        Box::pin(async move {
            self.require_level(PLACEMENT_LEVEL, "that")?;
            let transfer = Transfer { original: original.clone(), copy: copy.clone() };
            self.ask(self.volume(original)?.node, Request::ReceiveBack(transfer)).await.map(drop)
        })
    }

    /// Frees what the transfers hold that were given up.
    pub(crate) async fn end_abandoned_transfers(&self) {
        self.streams.close_abandoned();
        self.forget_idle_mirrors().await;
        self.remove_unwanted_copies().await;
    }
}
