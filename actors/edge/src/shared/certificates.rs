//! The interface through which an edge gets its TLS certificates.

use std::sync::Arc;

use rustls::sign::CertifiedKey;
use skein_cluster::certificates::ClusterCertificates;
use skein_model::AppId;
use skein_model::facts::Facts;
use skein_model::tls::Coverage;

/// Provides the TLS certificates of an edge. The methods are called during a handshake, on the thread that
/// serves the connection, and must not block.
pub trait Certificates: std::fmt::Debug + Send + Sync {
    /// The certificate for the server name `name`, in lower case, of an app. `is_default_name` tells whether
    /// this is the app's default name. `None` if there is no certificate with this coverage.
    ///
    /// # Errors
    /// The reason why the certificate cannot be used, for the log.
    fn of(
        &self,
        facts: &Facts,
        app: AppId,
        name: &str,
        is_default_name: bool,
        coverage: Coverage,
    ) -> Result<Option<Arc<CertifiedKey>>, String>;

    /// The self-signed certificate (`default_self_signed`).
    ///
    /// # Errors
    /// The reason why there is none, for the log.
    fn self_signed(&self) -> Result<Arc<CertifiedKey>, String>;
}

impl Certificates for ClusterCertificates {
    fn of(
        &self,
        facts: &Facts,
        app: AppId,
        name: &str,
        is_default_name: bool,
        coverage: Coverage,
    ) -> Result<Option<Arc<CertifiedKey>>, String> {
        self.of(facts, app, name, is_default_name, coverage).map_err(|error| error.to_string())
    }

    fn self_signed(&self) -> Result<Arc<CertifiedKey>, String> {
        self.self_signed().map_err(|error| error.to_string())
    }
}
