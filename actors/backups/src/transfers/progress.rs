//! Collects the progress of copies from all nodes.

use std::time::Duration;

use futures_util::future::join_all;
use skein_api_types::volumes::VolumeCopyJson;
use skein_cluster::BoxFuture;
use skein_model::facts::{App, Volume};
use tokio::time::{Instant, sleep, timeout};

use crate::handle::Backups;
use crate::meters::{CopyLabel, Reading};
use crate::requests::{Outcome, Request};

const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
const MEASURE_INTERVAL: Duration = Duration::from_secs(1);

impl Backups {
    /// The copies that are under way for the selected apps, on the nodes that answer.
    pub fn copies<'a>(
        &'a self,
        select: &'a (dyn Fn(&App) -> bool + Sync),
    ) -> BoxFuture<'a, Vec<VolumeCopyJson>> {
        Box::pin(async move {
            let facts = self.facts();
            let nodes = Vec::from_iter(
                facts.nodes().filter(|node| self.has_streams() || node.number == self.config.node),
            );
            let asking = Vec::from_iter(
                nodes.iter().map(|node| timeout(ANSWER_TIMEOUT, self.ask(node.number, Request::Copies))),
            );
            let mut all = Vec::new();
            for (answer, node) in join_all(asking).await.into_iter().zip(nodes) {
                let Ok(Ok(Outcome::Copies(copies))) = answer else {
                    tracing::debug!(node = %node.name, ?answer, "the copies of a node are unknown");
                    continue;
                };
                for (CopyLabel { app, volume, round }, Reading { done, total }) in copies {
                    all.extend(facts.app(app).filter(|app| select(app)).map(|app| VolumeCopyJson {
                        app: app.name.clone(),
                        volume,
                        node: node.name.clone(),
                        round,
                        done_bytes: done,
                        total_bytes: total,
                    }));
                }
            }
            all
        })
    }

    /// Lists a copy of about `total` bytes within this node while `copying` runs.
    pub async fn list_during<T>(&self, to: &Volume, total: u64, copying: impl Future<Output = T>) -> T {
        let meter = self.meters.begin(to.app, &to.id, 1);
        let measuring = async {
            loop {
                let began = Instant::now();
                match self.config.machines.copied_bytes(&to.id).await {
                    Ok(done) => meter.set(Reading { done, total }),
                    Err(error) => tracing::debug!(%error, "the progress of a copy is unknown"),
                }
                // Measuring takes at most a tenth of the time, however many files there are.
                sleep(MEASURE_INTERVAL.max(began.elapsed() * 10)).await;
            }
        };
        tokio::select! {
            result = copying => result,
            never = measuring => never,
        }
    }
}
