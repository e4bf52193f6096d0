//! The cryptography of all TLS connections.

use rustls::crypto::ring::kx_group;
use rustls::crypto::{CryptoProvider, ring};

/// Returns the algorithms of `ring`. Callers pass them to rustls, so that no process-wide default is needed.
#[expect(deprecated, reason = "ring has no post-quantum key exchange, but it builds with only a C compiler")]
pub fn provider() -> CryptoProvider {
    // A client makes its key share for the first group. With P-384 that takes over ten times as long.
    let kx_groups = vec![kx_group::X25519, kx_group::SECP256R1, kx_group::SECP384R1];
    CryptoProvider { kx_groups, ..ring::default_provider() }
}
