//! Starts the process that keeps the node's listening sockets over a restart, and tells it what has changed.

use std::io;
use std::os::fd::OwnedFd;
use std::process::Stdio;
use std::time::Duration;

use skein_clock as clock;
use skein_cluster::ClusterViewReader;
use skein_cluster::backhaul::Backhaul;
use skein_edge::Edge;
use skein_machine::OWN_PROGRAM;
use skein_machine::cgroups::Cgroups;
use skein_progress as progress;
use socket_keeper::{HOLD_TIME, KeptSockets, Notice};
use tokio::process::Command;
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

const INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(crate) struct Keeper {
    pub(crate) sockets: KeptSockets,
    pub(crate) cgroups: Option<Cgroups>,
    pub(crate) backhaul: Backhaul,
    pub(crate) reader: ClusterViewReader,
}

impl Keeper {
    pub(crate) async fn run(self, edge: Edge, cancel: CancellationToken) {
        let updating = async {
            loop {
                progress::record(&self.update().await);
                clock::next_tick(INTERVAL).await;
            }
        };
        let tidying = async {
            edge.until_accepting().await;
            // By now the node is connected to its peers.
            progress::record(&self.update().await);
            tokio::time::sleep(HOLD_TIME).await;
            self.sockets.close_unused();
        };
        cancel.run_until_cancelled(async { tokio::join!(updating, tidying) }).await;
    }

    pub(crate) async fn update(&self) -> io::Result<()> {
        let this = self.clone();
        spawn_blocking(move || this.sockets.deposit(this.notices(), |input| this.start(input))).await?
    }

    fn notices(&self) -> Vec<Notice> {
        let cluster_view = self.reader.load();
        let addressed =
            |(node, bytes)| Some(Notice { to: cluster_view.nodes.get(&node)?.record.wireguard?.at, bytes });
        self.backhaul.end_notices().into_iter().filter_map(addressed).collect()
    }

    fn start(&self, input: OwnedFd) -> io::Result<()> {
        let mut command = Command::new(OWN_PROGRAM);
        command.arg0("skein").arg(socket_keeper::SUBCOMMAND).env_clear().current_dir("/");
        let child = command.stdin(input).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        self.cgroups.iter().for_each(|cgroups| cgroups.detach(&child));
        Ok(())
    }
}
