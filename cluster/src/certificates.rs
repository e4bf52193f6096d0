//! The certificates that edges present to clients: those that users provide ([`import()`]), those ordered
//! from an ACME CA ([`CertificateRequest`]), and those of the cluster's own CAs, one for names
//! below the base domain and one for names below `.flycast`.
//!
//! The cluster's own CAs issue a certificate for one exact name at first use. These certificates are
//! kept only in memory, so a restarted edge issues them again. The roots are in the cluster store, so all edges
//! use the same roots and can sign without a connection to other nodes.

mod acme;
pub(crate) mod authority;
pub(crate) mod import;
mod store;

use std::sync::Arc;
use std::time::Duration;

pub use acme::{ACME_ALPN, CertificateRequest, challenge_certificate};
use arc_swap::{ArcSwap, ArcSwapOption};
pub use authority::{RootCa, RootError, ServerCertificate, root_pem};
use imbl::OrdMap;
pub use import::{
    CertificateDetails, ImportError, KeyKind, covers_other_apps, describe, import, missing_issuer,
};
use rustls::crypto::CryptoProvider;
use rustls::sign::CertifiedKey;
use skein_model::facts::{AppAuthority, Facts};
use skein_model::tls::is_local;
pub use store::{CertificateError, ClusterCertificates};

use crate::backhaul::tls::provider;
use crate::identity::DataKey;
use skein_clock as clock;

/// A certificate is replaced when its remaining lifetime is below this, a third of its lifetime.
const RENEW_BEFORE: Duration = Duration::from_secs(10 * 24 * 3600);
/// The suffix of private names, which the CA for private names certifies.
const FLYCAST_SUFFIX: &str = ".flycast";
/// The maximum number of cached certificates, about 2 KB each. When it is reached, the cache is
/// cleared.
const MAX_CACHED: usize = 10_000;

/// The certificates that the cluster's own CAs issued at one edge.
pub struct LocalCertificates {
    data_key: DataKey,
    provider: Arc<CryptoProvider>,
    /// The root that was used last.
    root: ArcSwapOption<OpenedRoot>,
    cached: ArcSwap<OrdMap<String, Arc<IssuedCertificate>>>,
    self_signed: ArcSwapOption<IssuedCertificate>,
}

/// A root with its decrypted key.
struct OpenedRoot {
    /// The fact from which it was opened.
    authority: Arc<AppAuthority>,
    ca: RootCa,
}

struct IssuedCertificate {
    /// The CA that has signed it, if it is cached by its name.
    issuer: Option<Arc<AppAuthority>>,
    key: Arc<CertifiedKey>,
    issued_ms: u64,
    not_after_ms: u64,
}

impl std::fmt::Debug for LocalCertificates {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LocalCertificates").field("cached", &self.cached.load().len()).finish_non_exhaustive()
    }
}

impl LocalCertificates {
    /// Creates an empty cache. `data_key` decrypts the CA's key in the cluster store.
    pub fn new(data_key: DataKey) -> Self {
        Self {
            data_key,
            provider: provider(),
            root: ArcSwapOption::empty(),
            cached: ArcSwap::default(),
            self_signed: ArcSwapOption::empty(),
        }
    }

    /// Returns the certificate for an app's own host name, below the base domain or `.flycast`. The
    /// caller must check that `name` belongs to an app. `None` for a base domain that is not local,
    /// because a public CA certifies such names, or if the cluster has no root yet.
    ///
    /// # Errors
    /// [`RootError`] if the cluster's root cannot be used.
    pub fn of(&self, facts: &Facts, name: &str) -> Result<Option<Arc<CertifiedKey>>, RootError> {
        let authority = if name.ends_with(FLYCAST_SUFFIX) {
            facts.private_authority()
        } else if facts.settings().is_some_and(|settings| is_local(&settings.base_domain)) {
            facts.app_authority()
        } else {
            None
        };
        let Some(authority) = authority else { return Ok(None) };
        let is_current =
            |cached: &&Arc<IssuedCertificate>| cached.is_fresh() && cached.issuer.as_ref() == Some(authority);
        if let Some(cached) = self.cached.load().get(name).filter(is_current) {
            return Ok(Some(Arc::clone(&cached.key)));
        }
        let root = self.root(authority)?;
        let issued = self.load_key(root.ca.certify(name)?)?;
        let issued = Arc::new(IssuedCertificate { issuer: Some(Arc::clone(authority)), ..issued });
        self.cached.rcu(|cached| {
            let cached = if cached.len() < MAX_CACHED { OrdMap::clone(cached) } else { OrdMap::new() };
            cached.update(name.to_owned(), Arc::clone(&issued))
        });
        Ok(Some(Arc::clone(&issued.key)))
    }

    /// Issues an expired certificate for any host name. Returns `None` if the cluster has no root yet.
    ///
    /// # Errors
    /// [`RootError`] if the cluster's root cannot be used.
    fn issue_expired(&self, facts: &Facts, name: &str) -> Result<Option<Arc<CertifiedKey>>, RootError> {
        let authority = match name.ends_with(FLYCAST_SUFFIX) {
            true => facts.private_authority(),
            false => facts.app_authority(),
        };
        let Some(authority) = authority else { return Ok(None) };
        let root = self.root(authority)?;
        let issued = self.load_key(root.ca.certify_expired(name)?)?;
        Ok(Some(issued.key))
    }

    /// Returns a self-signed certificate, which is the same for all callers.
    pub fn self_signed(&self) -> Result<Arc<CertifiedKey>, RootError> {
        if let Some(cached) = self.self_signed.load_full().filter(|cached| cached.is_fresh()) {
            return Ok(Arc::clone(&cached.key));
        }
        let issued = Arc::new(self.load_key(ServerCertificate::self_signed()?)?);
        self.self_signed.store(Some(Arc::clone(&issued)));
        Ok(Arc::clone(&issued.key))
    }

    fn root(&self, authority: &Arc<AppAuthority>) -> Result<Arc<OpenedRoot>, RootError> {
        if let Some(root) = self.root.load_full().filter(|root| root.authority == *authority) {
            return Ok(root);
        }
        let ca = RootCa::decrypt(authority, &self.data_key)?;
        let opened = Arc::new(OpenedRoot { authority: Arc::clone(authority), ca });
        self.root.store(Some(Arc::clone(&opened)));
        Ok(opened)
    }

    fn load_key(&self, issued: ServerCertificate) -> Result<IssuedCertificate, RootError> {
        let ServerCertificate { certificate, key, not_after_ms } = issued;
        let key =
            CertifiedKey::from_der(vec![certificate], key, &self.provider).map_err(authority::not_made)?;
        Ok(IssuedCertificate { issuer: None, key: Arc::new(key), issued_ms: clock::unix_ms(), not_after_ms })
    }
}

impl IssuedCertificate {
    /// One that was issued while the clock was ahead is not valid yet.
    fn is_fresh(&self) -> bool {
        let renewal_ms = self.not_after_ms.saturating_sub(RENEW_BEFORE.as_millis() as u64);
        (self.issued_ms..renewal_ms).contains(&clock::unix_ms())
    }
}

#[cfg(test)]
mod tests;
