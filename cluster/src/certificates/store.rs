//! The certificates that an edge serves: those in the cluster store, whose keys are decrypted at first
//! use, and those of the cluster's own CAs, which the edge issues itself ([`LocalCertificates`]).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arc_swap::ArcSwap;
use imbl::OrdMap;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use skein_model::facts::{Certificate, Facts, Source};
use skein_model::tls::Coverage;
use skein_model::{AppId, HostName};

use super::import::{covers_other_apps, key_context};
use super::{LocalCertificates, RootError};
use crate::backhaul::tls::provider;
use crate::identity::DataKey;
use skein_clock as clock;

/// Why an existing certificate cannot be served.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CertificateError {
    /// A certificate of the cluster's own CAs, or a self-signed certificate, cannot be made.
    #[error(transparent)]
    RootCa(#[from] RootError),
    /// A certificate in the cluster store is unusable: its key cannot be decrypted or does not match.
    #[error("the certificate of {host}: {reason}")]
    Unusable { host: HostName, reason: String },
}

/// All certificates of one edge. The caller passes the current facts, so the whole TLS handshake
/// uses the same state. A certificate replaced in the cluster store is used from the next handshake on.
pub struct ClusterCertificates {
    local: LocalCertificates,
    data_key: DataKey,
    provider: Arc<CryptoProvider>,
    /// The certificates in the cluster store whose keys have been decrypted.
    opened: ArcSwap<OrdMap<(HostName, Source), Opened>>,
    /// The host names whose certificates are presented as expired, because `skein chaos` injects that fault.
    expired: ArcSwap<BTreeSet<String>>,
    /// Whether `expired` contains any name.
    has_expired: AtomicBool,
}

#[derive(Clone)]
struct Opened {
    certificate: Arc<Certificate>,
    key: Arc<CertifiedKey>,
}

impl std::fmt::Debug for ClusterCertificates {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ClusterCertificates")
            .field("opened", &self.opened.load().len())
            .finish_non_exhaustive()
    }
}

impl ClusterCertificates {
    /// Creates an empty store. `data_key` decrypts the private keys in the cluster store.
    pub fn new(data_key: DataKey) -> Self {
        Self {
            local: LocalCertificates::new(data_key.clone()),
            data_key,
            provider: provider(),
            opened: ArcSwap::default(),
            expired: ArcSwap::default(),
            has_expired: false.into(),
        }
    }

    /// Replaces the host names, in lower case, for which clients get an expired certificate of the cluster's
    /// own CA instead of the right one.
    pub fn set_expired(&self, names: BTreeSet<String>) {
        let has_expired = !names.is_empty();
        self.expired.store(Arc::new(names));
        self.has_expired.store(has_expired, Ordering::Relaxed);
    }

    /// Returns the certificate for a client that requests `name` (in lower case) of the app.
    /// `is_default_name` says whether it is the name that the cluster gives the app, such as
    /// `<app>.<base domain>`. An expired certificate is returned only if there is no other, or if
    /// [`Self::set_expired`] names the host.
    pub fn of(
        &self,
        facts: &Facts,
        app: AppId,
        name: &str,
        is_default_name: bool,
        coverage: Coverage,
    ) -> Result<Option<Arc<CertifiedKey>>, CertificateError> {
        let key = self.choose(facts, app, name, is_default_name, coverage)?;
        if self.has_expired.load(Ordering::Relaxed) && key.is_some() && self.expired.load().contains(name) {
            return Ok(self.local.issue_expired(facts, name)?.or(key));
        }
        Ok(key)
    }

    /// Chooses between the certificates in the cluster store and those of the cluster's own CAs.
    fn choose(
        &self,
        facts: &Facts,
        app: AppId,
        name: &str,
        is_default_name: bool,
        coverage: Coverage,
    ) -> Result<Option<Arc<CertifiedKey>>, CertificateError> {
        let now_ms = clock::unix_ms();
        let registered = facts.certificate_among(app, name, now_ms, |certificate| {
            coverage == Coverage::Any || !covers_other_apps(facts, app, certificate)
        });
        if let Some(certificate) = registered.filter(|certificate| now_ms < certificate.not_after_ms) {
            return self.open(facts, certificate).map(Some);
        }
        if is_default_name && let Some(key) = self.local.of(facts, name)? {
            return Ok(Some(key));
        }
        registered.map(|certificate| self.open(facts, certificate)).transpose()
    }

    /// Returns a self-signed certificate, which is the same for all callers.
    pub fn self_signed(&self) -> Result<Arc<CertifiedKey>, CertificateError> {
        Ok(self.local.self_signed()?)
    }

    fn open(
        &self,
        facts: &Facts,
        certificate: &Arc<Certificate>,
    ) -> Result<Arc<CertifiedKey>, CertificateError> {
        let cache_key = (certificate.host.clone(), certificate.source);
        if let Some(opened) =
            self.opened.load().get(&cache_key).filter(|opened| opened.certificate == *certificate)
        {
            return Ok(Arc::clone(&opened.key));
        }
        let unusable = |reason: String| CertificateError::Unusable { host: certificate.host.clone(), reason };
        let key = self.data_key.open(key_context(&certificate.host), &certificate.key);
        let key = key.map_err(|error| unusable(error.to_string()))?;
        let key = PrivateKeyDer::try_from(key).map_err(|error| unusable(error.to_owned()))?;
        let chain = certificate.chain.iter().map(|der| CertificateDer::from(der.clone())).collect();
        let key = CertifiedKey::from_der(chain, key, &self.provider);
        let key = Arc::new(key.map_err(|error| unusable(error.to_string()))?);
        let opened = Opened { certificate: Arc::clone(certificate), key: Arc::clone(&key) };
        self.opened.rcu(|cached| {
            let mut cached = OrdMap::clone(cached).update(cache_key.clone(), opened.clone());
            // Drop the private keys of certificates that were removed from the cluster store.
            if cached.len() > facts.certificate_count() {
                cached = cached
                    .into_iter()
                    .filter(|((host, source), _)| facts.certificate(host.as_str(), *source).is_some())
                    .collect();
            }
            cached
        });
        Ok(key)
    }
}

#[cfg(test)]
mod tests;
