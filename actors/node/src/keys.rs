//! Replaces the cluster's data key and CAs, and keeps this node's certificate current.
//!
//! A replacement has three steps. Every node stores the new data key. Then the cluster store gets the new CAs, at
//! which each node certifies itself and begins to encrypt with that key. Last, all secrets are encrypted again. Keys
//! travel only between nodes whose own keys the cluster store lists, because a thief of a server can certify further
//! nodes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use bytes::Bytes;
use skein_clock as clock;
use skein_cluster::BoxFuture;
use skein_cluster::backhaul::Backhaul;
use skein_cluster::certificates::RootCa;
use skein_cluster::identity::{Authority, DataKey, Identity, is_due_for_renewal};
use skein_cluster::sealed;
use skein_model::facts::{AppAuthority, Command, NewAuthorities};
use skein_model::wire::{ClusterKeys, Query};
use skein_model::{NodeName, NodeNumber, codec};
use skein_progress as progress;
use skein_storage::cluster_store::ClusterStore;
use tokio::task::spawn_blocking;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::config::NodeConfig;

const ASK_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the clock is compared with the certificate, and a failed step is retried.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How often the leader looks for secrets that an interrupted replacement has left with the old key.
const RESEAL_INTERVAL: Duration = Duration::from_secs(60);
const SWITCH_INTERVAL: Duration = Duration::from_millis(50);

/// The parts of a node that hold and exchange keys.
#[derive(Clone)]
pub struct KeyKeeper {
    pub(crate) name: NodeName,
    pub(crate) number: NodeNumber,
    pub(crate) identity: Arc<Identity>,
    pub(crate) config: Arc<NodeConfig>,
    pub(crate) cluster_store: ClusterStore,
    pub(crate) backhaul: Backhaul,
}

/// Answers [`Query::Keys`], or [`Query::OfferKeys`] with `offered`.
pub(crate) async fn answer(
    node: &KeyKeeper,
    peer: NodeNumber,
    offered: Option<ClusterKeys>,
) -> Result<Bytes, String> {
    if node.cluster_store.state().node(peer).is_none() {
        return Err(format!("the cluster store of {} has no node {peer}", node.name));
    }
    match offered {
        Some(offered) => {
            accept(node, offered).await.map(|()| Bytes::new()).map_err(|error| format!("{error:#}"))
        }
        None => Ok(codec::encode(&node.identity.cluster_keys()).into()),
    }
}

async fn accept(node: &KeyKeeper, keys: ClusterKeys) -> anyhow::Result<()> {
    let identity = node.identity.clone();
    let data_dir = node.config.data_dir.clone();
    Ok(spawn_blocking(move || identity.accept_keys(&data_dir, keys)).await??)
}

async fn keys_of(node: &KeyKeeper, other: NodeNumber) -> anyhow::Result<ClusterKeys> {
    match other == node.number {
        true => Ok(node.identity.cluster_keys()),
        false => Ok(codec::decode(&node.backhaul.ask(other, Query::Keys, ASK_TIMEOUT).await?)?),
    }
}

/// Gives every node a new data key, and the cluster store new CAs. Returns the certificate of the one for nodes.
///
/// # Errors
/// When a node does not store the key, or the cluster store refuses. The cluster keeps its keys then.
pub fn replace(node: &KeyKeeper) -> BoxFuture<'_, anyhow::Result<Vec<u8>>> {
    Box::pin(async move {
        let facts = node.cluster_store.state();
        let settings = facts.settings().context("the cluster is not initialized")?;
        let data_key = DataKey::generate();
        let authority = Authority::succeed(&settings.authority)?;
        let keys = ClusterKeys { data_key: data_key.expose(), authority: authority.certificate().to_vec() };
        let authorities = NewAuthorities {
            replaces: settings.authority.clone(),
            prepared: facts.nodes().map(|other| other.number).collect::<BTreeSet<_>>(),
            nodes: AppAuthority { certificate: keys.authority.clone(), key: authority.seal(&data_key) },
            apps: RootCa::generate(&settings.base_domain)?.seal(&data_key),
            private: RootCa::generate("flycast")?.seal(&data_key),
        };
        let command = Command::ReplaceAuthorities { authorities };
        facts.preview(&command, clock::unix_ms())?;
        for other in facts.nodes().filter(|other| other.number != node.number) {
            node.backhaul.ask(other.number, Query::OfferKeys(keys.clone()), ASK_TIMEOUT).await.map_err(|error| {
                    anyhow!("{0} did not take the new key: {error}; start it, or remove it with `skein node remove {0}`", other.name)
                })?;
        }
        accept(node, keys.clone()).await?;
        node.cluster_store.propose(command).await?;
        Ok(keys.authority)
    })
}

/// Waits until every node uses the new CA, and then encrypts all secrets with its data key.
///
/// # Errors
/// When a node or the cluster store does not answer. The leader completes the work later.
pub fn complete<'a>(node: &'a KeyKeeper, authority: &'a [u8]) -> BoxFuture<'a, anyhow::Result<()>> {
    Box::pin(async move {
        let deadline = Instant::now() + ASK_TIMEOUT;
        for other in node.cluster_store.state().nodes() {
            while keys_of(node, other.number).await?.authority != authority {
                ensure!(Instant::now() < deadline, "{} does not use the new keys yet", other.name);
                tokio::time::sleep(SWITCH_INTERVAL).await;
            }
        }
        node.cluster_store.catch_up().await?;
        reseal(node).await
    })
}

async fn reseal(node: &KeyKeeper) -> anyhow::Result<()> {
    let data_key = node.identity.data_key();
    let mut stale = Vec::new();
    for before in node.cluster_store.state().facts() {
        let mut after = before.clone();
        match sealed::reseal(&mut after, data_key, data_key) {
            Ok(has_changed) => stale.extend(has_changed.then_some((before, after))),
            Err(error) => tracing::error!(fact = ?before.key(), %error, "a secret keeps its old key"),
        }
    }
    for facts in sealed::batches(stale, |(before, _)| before) {
        node.cluster_store.propose(Command::Reseal { facts }).await?;
    }
    Ok(())
}

/// Follows the cluster store's CA, and renews the node's certificate in time, until cancelled.
pub(crate) async fn run(node: KeyKeeper, cancel: CancellationToken) {
    let following = async {
        let mut states = node.cluster_store.watch();
        let mut last_error = None;
        let mut resealed = Instant::now();
        loop {
            states.mark_unchanged();
            let mut result = progress::step("renew the keys", follow(&node)).await;
            let is_leader = node.cluster_store.status().leader == Some(node.number);
            if result.is_ok()
                && is_leader
                && node.identity.data_key().all().len() > 1
                && resealed.elapsed() > RESEAL_INTERVAL
            {
                result = progress::step("encrypt secrets again", reseal(&node)).await;
                resealed = Instant::now();
            }
            progress::record(&result);
            let error = result.err().map(|error| format!("{error:#}"));
            if error.is_some() && error != last_error {
                tracing::error!(error, "this node's keys are not current; it tries again");
            }
            last_error = error;
            tokio::select! {
                () = clock::next_tick(CHECK_INTERVAL) => {}
                changed = states.changed() => if changed.is_err() { return std::future::pending::<()>().await },
            }
        }
    };
    cancel.run_until_cancelled(following).await;
}

async fn follow(node: &KeyKeeper) -> anyhow::Result<()> {
    let facts = node.cluster_store.state();
    let identity = &node.identity;
    // After a start, the cluster store can be older than the identity.
    let Some(settings) = facts.settings().filter(|settings| !identity.has_replaced(&settings.authority))
    else {
        return Ok(());
    };
    let is_replaced = *identity.authority_certificate() != *settings.authority;
    if !is_replaced && !is_due_for_renewal(&identity.certificate(), clock::unix_ms()) {
        return Ok(());
    }
    let renew = || {
        let identity = identity.clone();
        let data_dir = node.config.data_dir.clone();
        let settings = settings.clone();
        spawn_blocking(move || identity.renew(&data_dir, &settings))
    };
    // Only a node whose files are an older copy lacks the key.
    let mut others = facts.nodes().filter(|other| other.number != node.number);
    while !renew().await?? {
        let other = others.next().context("no other node has sent the cluster's data key")?;
        if let Some(keys) =
            keys_of(node, other.number).await.ok().filter(|keys| keys.authority == settings.authority)
        {
            accept(node, keys).await?;
        }
    }
    if is_replaced {
        node.backhaul.close_unregistered();
    }
    tracing::info!(has_new_keys = is_replaced, "this node has renewed its certificate");
    Ok(())
}
