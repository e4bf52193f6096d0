//! The cryptography of all TLS connections.

use rustls::NamedGroup;
use rustls::crypto::ring::kx_group;
use rustls::crypto::{CryptoProvider, ring};
use rustls::server::ClientHello;

/// Returns the algorithms of `ring`. Callers pass them to rustls, so that no process-wide default is needed. Servers take
/// those of a [`KeyExchange`].
#[expect(deprecated, reason = "ring has no post-quantum key exchange, but it builds with only a C compiler")]
pub fn provider() -> CryptoProvider {
    // A client makes its key share for the first group. With P-384 that takes over ten times as long.
    let kx_groups = vec![kx_group::X25519, kx_group::SECP256R1, kx_group::SECP384R1];
    CryptoProvider { kx_groups, ..ring::default_provider() }
}

/// The groups that a server offers to one client.
///
/// A rustls server chooses P-384 whenever both sides support it. Nearly all clients have sent a key share for another
/// group, so that would cost them a round trip.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyExchange {
    /// X25519 or P-256, whichever the client lists first.
    Usual,
    P384,
}

impl KeyExchange {
    /// Follows the client's order, which is also that of its key shares (RFC 8446, section 4.2.8).
    pub fn preferred_by(hello: &ClientHello<'_>) -> Self {
        let supported = [NamedGroup::X25519, NamedGroup::secp256r1, NamedGroup::secp384r1];
        let first = hello.named_groups().unwrap_or_default().iter().find(|group| supported.contains(group));
        if first == Some(&NamedGroup::secp384r1) { Self::P384 } else { Self::Usual }
    }

    pub fn provider(self) -> CryptoProvider {
        let kx_groups = match self {
            Self::Usual => vec![kx_group::X25519, kx_group::SECP256R1],
            Self::P384 => vec![kx_group::SECP384R1],
        };
        CryptoProvider { kx_groups, ..provider() }
    }
}
