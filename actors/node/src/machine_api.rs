//! The Unix socket `/.fly/api` of each Machine, through which its programs reach the API without a token. The node adds
//! an internal token to each request that identifies the Machine's app, and the API's routes decide which of these
//! requests they admit.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use http::Request;
use http::header::AUTHORIZATION;
use skein_clock as clock;
use skein_cluster::identity::DataKey;
use skein_descriptors::DescriptorUse;
use skein_http::ServerOptions;
use skein_machine::ApiSocketDirectory;
use skein_model::{AppId, MachineId};
use skein_storage::cluster_store::ClusterStore;
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;

use super::outside_network::NodeServers;
use super::trusted_roots::TrustedRoots;
use crate::machine_token;

/// The directory in `data_dir` that has a directory for each Machine.
pub(super) const DIRECTORY: &str = "api";
const MAX_CONNECTIONS: usize = 64;

/// The Machine of this node whose program has sent a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CallingMachine(pub MachineId);

#[derive(Debug, Clone)]
pub(super) struct MachineApiSockets {
    /// The directory of the sockets, which only the node's own user can enter.
    pub(super) directory: PathBuf,
    pub(super) data_key: DataKey,
    pub(super) servers: Arc<OnceLock<NodeServers>>,
    pub(super) cluster_store: ClusterStore,
    /// Puts certificate files beside the sockets.
    pub(super) roots: TrustedRoots,
}

/// The API socket of one Machine. Dropping this removes the socket.
struct SocketGuard {
    path: PathBuf,
    /// Accepts connections. Dropping it also closes the open connections.
    _accepting: JoinSet<()>,
}

impl Drop for SocketGuard {
    fn drop(&mut self) {
        if let Err(error) = skein_cluster::disk::blocking(|| std::fs::remove_file(&self.path)) {
            tracing::debug!(path = %self.path.display(), %error, "a Machine's API socket no longer exists");
        }
    }
}

impl MachineApiSockets {
    /// Creates the socket of a Machine that is about to start.
    pub(super) fn open(&self, machine: MachineId, app: AppId) -> io::Result<ApiSocketDirectory> {
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.directory)?;
        let directory = self.directory.join(machine.to_string());
        std::fs::DirBuilder::new().recursive(true).mode(0o755).create(&directory)?;
        let variables = self.roots.link(&self.cluster_store.state(), &directory).unwrap_or_else(|error| {
            tracing::warn!(%machine, %error, "the Machine does not trust the certificates of <app>.flycast: its certificate files can't be written");
            BTreeMap::new()
        });
        let path = directory.join("api");
        match std::fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            // A leftover from an earlier run of this node or of the Machine is removed.
            Ok(()) | Err(_) => {}
        }
        let listener = UnixListener::bind(&path)?;
        // Every user inside the Machine may connect. Users outside cannot enter the directory.
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o666))?;
        let this = self.clone();
        let mut accepting = JoinSet::new();
        accepting.spawn(async move {
            let mut connections = JoinSet::new();
            loop {
                while connections.try_join_next().is_some() {}
                match listener.accept().await {
                    Ok((stream, _)) if connections.len() < MAX_CONNECTIONS && DescriptorUse::Client.may_keep(&stream) => {
                        connections.spawn(this.clone().serve(stream, machine, app));
                    }
                    Ok(_) => tracing::debug!(%machine, "a connection to the API was closed: there are too many"),
                    Err(error) => {
                        tracing::debug!(%machine, %error, "accepting a connection on a Machine's API socket failed");
                        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
                    }
                }
            }
        });
        Ok(ApiSocketDirectory {
            directory,
            variables,
            keeps_open: Arc::new(SocketGuard { path, _accepting: accepting }),
        })
    }

    async fn serve(self, stream: UnixStream, machine: MachineId, app: AppId) {
        let Some(NodeServers { api, .. }) = self.servers.get() else { return };
        let identify = move |request: &mut Request<_>| {
            let token = machine_token::token(&self.data_key, app, clock::unix_ms());
            request.headers_mut().insert(AUTHORIZATION, token);
            // Unlike the token, this is not forwarded to other nodes.
            request.extensions_mut().insert(CallingMachine(machine));
        };
        let serving = skein_http::serve_connection(stream, api.clone(), identify, ServerOptions::default());
        if let Err(error) = serving.await {
            tracing::debug!(%error, "the connection of a Machine to the API failed");
        }
    }
}
