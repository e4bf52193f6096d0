//! The server side of a join: admits new nodes to the cluster.

use std::net::SocketAddr;

use skein_clock as clock;
use skein_cluster::backhaul::JoinPolicy;
use skein_cluster::identity::{Authority, DataKey};
use skein_cluster::join::check_family;
use skein_cluster::{BoxFuture, token};
use skein_model::facts::{Command, Outcome, Refusal};
use skein_model::wire::{JoinRefusal, JoinReply, JoinRequest};
use skein_storage::cluster_store::{ClusterStore, ProposeError};

use super::catch_up::CatchUp;

/// Admits nodes that present a valid join token: the cluster store spends a use of the token and numbers the node, the
/// CA signs the node's certificate.
#[derive(Clone)]
pub(super) struct Admission {
    /// The cluster store, which checks tokens and assigns node numbers.
    pub(super) cluster_store: ClusterStore,
    /// Catches up with the leader before an unknown token is refused.
    pub(super) catch_up: CatchUp,
    /// The key under which the CA's private key is encrypted.
    pub(super) data_key: DataKey,
}

impl JoinPolicy for Admission {
    fn level(&self) -> u32 {
        self.cluster_store.state().level()
    }

    fn join(
        &self,
        request: JoinRequest,
        from: SocketAddr,
    ) -> BoxFuture<'static, Result<JoinReply, JoinRefusal>> {
        let admission = self.clone();
        Box::pin(async move {
            let reply = admission.admit(request).await?;
            tracing::info!(node = %reply.name, number = %reply.number, %from, "node joined");
            Ok(reply)
        })
    }
}

impl Admission {
    async fn admit(&self, request: JoinRequest) -> Result<JoinReply, JoinRefusal> {
        let invalid = || JoinRefusal::Final(Refusal::JoinTokenInvalid.to_string());
        let (token, secret_hash) = token::read_credentials(&request).ok_or_else(invalid)?;
        // Parsed first: a request that cannot be signed must not spend a use of the token.
        let key = Authority::request_key_hash(&request.csr).map_err(final_refusal)?;
        let unknown = || JoinRefusal::NotNow("this node does not know its cluster yet".to_owned());
        let settings = self.cluster_store.state().settings().cloned().ok_or_else(unknown)?;
        let own = request.backhaul.ip();
        let command = Command::AddNode {
            token,
            secret_hash,
            name: request.name,
            region: request.region,
            key,
            backhaul: request.backhaul,
        };
        self.check(&command).await?;
        let members: Vec<SocketAddr> = self.cluster_store.state().nodes().map(|node| node.backhaul).collect();
        check_family(own, &members).map_err(final_refusal)?;
        // The key is read once, so that it fits the CA even while the cluster replaces both.
        let data_key = self.data_key.only_current();
        let authority = Authority::open(&settings.authority, &settings.authority_key, &data_key)
            .map_err(|error| JoinRefusal::NotNow(error.to_string()))?;
        let (number, name) = match self.cluster_store.propose(command).await.map_err(join_refusal)? {
            (Outcome::Node(number, name), _) => (number, name),
            (other, _) => {
                return Err(final_refusal(format!("the cluster store answered {other:?} to a join")));
            }
        };
        let certificate = authority.sign(&request.csr, number).map_err(final_refusal)?;
        let state = self.cluster_store.state();
        let others = state.nodes().filter(|node| node.number != number);
        Ok(JoinReply {
            number,
            name,
            certificate,
            authority: settings.authority.clone(),
            data_key: data_key.expose().to_vec(),
            peers: others.map(|node| (node.number, node.backhaul)).collect(),
        })
    }

    /// Checks the command against this node's copy of the cluster store. Any client that reaches the backhaul port can
    /// send a join request, so a refusal must not write a log entry.
    async fn check(&self, command: &Command) -> Result<(), JoinRefusal> {
        let preview = || self.cluster_store.state().preview(command, clock::unix_ms());
        if preview().is_ok() {
            return Ok(());
        }
        // The token may have been created through another node a moment ago. The wait is the same for every refusal, so
        // its duration does not tell an unknown id from a wrong secret.
        self.catch_up.run().await.map_err(|error| JoinRefusal::NotNow(error.to_string()))?;
        preview().map(|_| ()).map_err(final_refusal)
    }
}

fn final_refusal(reason: impl ToString) -> JoinRefusal {
    JoinRefusal::Final(reason.to_string())
}

/// Only a refusal by the cluster store's rules is final. Other failures are temporary: the new node can retry here or at
/// another member.
fn join_refusal(error: ProposeError) -> JoinRefusal {
    match error {
        ProposeError::Refused(refusal) => JoinRefusal::Final(refusal.to_string()),
        ProposeError::NoQuorum { .. }
        | ProposeError::LevelTooLow { .. }
        | ProposeError::Timeout
        | ProposeError::DiskFull
        | ProposeError::Stopped(_) => JoinRefusal::NotNow(error.to_string()),
    }
}

#[cfg(test)]
mod tests;
