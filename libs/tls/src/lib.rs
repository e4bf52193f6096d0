//! The cryptography of all TLS connections.

use rustls::crypto::CryptoProvider;

/// Returns the algorithms of `ring`. Callers pass them to rustls, so that no process-wide default is needed.
#[expect(deprecated, reason = "ring has no post-quantum key exchange, but it builds with only a C compiler")]
pub fn provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}
