//! Replaces a lost operator's token. A user who can write to a node's data directory has the node's keys, and may
//! therefore ask for one.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use skein_clock as clock;
use skein_entropy::Entropy;
use skein_model::facts::{Command, Scope, Token};
use skein_model::{NodeNumber, TokenId};
use skein_progress as progress;
use skein_storage::cluster_store::ClusterStore;
use tokio_util::sync::CancellationToken;

use crate::{OPERATOR_TOKEN, TokenText, files};

/// An empty file with which `skein node recover --operator-token` asks for a token.
const REQUEST: &str = "operator.token.wanted";
/// The name of the tokens that nodes write to a file.
pub const OPERATOR_TOKEN_NAME: &str = "operator";
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// A new operator's token, and its entry for the cluster store.
pub(crate) fn generate() -> (TokenText, Token) {
    let created_ms = clock::unix_ms();
    let text = TokenText::generate(TokenId::generate(created_ms, &mut Entropy::default()));
    let id = text.id;
    let hash = text.hash();
    let name = OPERATOR_TOKEN_NAME.into();
    (text, Token { id, hash, scope: Scope::Cluster, read_only: false, name, created_ms })
}

/// Asks the node for a token at its next start. Returns the path of the file that the node will write.
pub(crate) fn request(data_dir: &Path) -> anyhow::Result<PathBuf> {
    files::write_bytes(&data_dir.join(REQUEST), b"")?;
    Ok(data_dir.join(OPERATOR_TOKEN))
}

/// Tells the way to a new token if the node that has founded the cluster has lost its file.
pub(crate) fn report_if_lost(data_dir: &Path, own: NodeNumber) {
    if own == NodeNumber(1) && ![OPERATOR_TOKEN, REQUEST].iter().any(|name| data_dir.join(name).exists()) {
        tracing::info!(
            "{OPERATOR_TOKEN} is missing; if nobody has an operator's token, `skein node recover --operator-token` gets a new one"
        );
    }
}

/// Creates a token if one was requested, as soon as the cluster store has a quorum. Returns when cancelled.
pub(crate) async fn run(cluster_store: ClusterStore, data_dir: PathBuf, cancel: CancellationToken) {
    let creating = async {
        // Every attempt has the same token, because a proposal without an answer can have been accepted.
        let (text, token) = generate();
        while data_dir.join(REQUEST).exists() {
            if let Err(error) =
                progress::attempt("create the token", create(&cluster_store, &data_dir, &text, &token)).await
            {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "the new operator's token is not ready; it is retried"
                );
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
        progress::succeeded();
    };
    cancel.run_until_cancelled(creating).await;
    cancel.cancelled().await;
}

async fn create(
    cluster_store: &ClusterStore,
    data_dir: &Path,
    text: &TokenText,
    token: &Token,
) -> anyhow::Result<()> {
    if cluster_store.state().token(token.id).is_none() {
        cluster_store.propose(Command::CreateToken { token: token.clone() }).await?;
    }
    files::write_bytes(&data_dir.join(OPERATOR_TOKEN), text.to_string().as_bytes())?;
    std::fs::remove_file(data_dir.join(REQUEST)).with_context(|| format!("remove {REQUEST}"))?;
    tracing::warn!(token = %token.id, "a new operator's token is in {OPERATOR_TOKEN}, as requested");
    Ok(())
}
