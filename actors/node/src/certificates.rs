//! Orders and renews the certificates of apps' host names. One node at a time does this, under a lease in the cluster
//! store.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use data_encoding::BASE64URL_NOPAD;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use skein_certs::{AcmeConfig, ExternalAccount, Orderer, Resolver};
use skein_cluster::BoxFuture;
use skein_cluster::identity::DataKey;
use skein_control::Convergence;
use tokio_util::sync::CancellationToken;

use super::config::Acme;

/// How long edges may take to learn of an ACME challenge. A node that is silent for longer does not count as live.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(10);

/// The ACME settings from `node.toml`.
///
/// # Errors
/// When the CA's root certificate cannot be read, or the settings of the external account are incomplete or
/// invalid.
pub(super) fn config(acme: &Acme) -> anyhow::Result<AcmeConfig> {
    let mut roots = Vec::new();
    if let Some(file) = &acme.root {
        let context = || format!("read the certificate that `acme.root` names, {}", file.display());
        for root in CertificateDer::pem_file_iter(file).with_context(context)? {
            roots.push(root.with_context(context)?);
        }
        anyhow::ensure!(!roots.is_empty(), "{} holds no certificate (`acme.root`)", file.display());
    }
    let directory = acme.directory.clone();
    let contact = acme.contact.clone();
    let external_account = external_account(acme)?;
    Ok(AcmeConfig { directory, contact, external_account, roots, resolvers: acme.resolvers.clone() })
}

/// Reads the key in base64url (RFC 8555 section 7.3.4) or in base64, with or without padding.
fn external_account(acme: &Acme) -> anyhow::Result<Option<ExternalAccount>> {
    let (kid, key) = match (&acme.eab_kid, &acme.eab_hmac_key) {
        (None, None) => return Ok(None),
        (Some(kid), Some(key)) => (kid.trim().to_owned(), key),
        _ => anyhow::bail!("`acme.eab_kid` and `acme.eab_hmac_key` are needed together"),
    };
    let text = key.0.trim().trim_end_matches('=').replace('+', "-").replace('/', "_");
    let key = BASE64URL_NOPAD.decode(text.as_bytes()).ok().filter(|key| !key.is_empty());
    let key = key.context("`acme.eab_hmac_key` is not base64url; copy it exactly as the CA shows it")?;
    Ok(Some(ExternalAccount { kid, key }))
}

/// Orders and renews certificates while this node has the lease, until cancelled.
pub(super) async fn run(
    config: AcmeConfig,
    convergence: Convergence,
    resolver: Resolver,
    data_key: DataKey,
    cancel: CancellationToken,
) {
    let Convergence { number, cluster_store, reader, .. } = convergence.clone();
    let barrier = move || -> BoxFuture<'static, Result<(), String>> {
        let convergence = convergence.clone();
        Box::pin(
            async move { convergence.barrier(BARRIER_TIMEOUT).await.map_err(|error| format!("{error:#}")) },
        )
    };
    let orderer = Orderer::new(config, number, cluster_store, resolver, data_key, Arc::new(barrier));
    Arc::new(orderer).run(reader, cancel).await;
}
