//! Makes the keys of all certificates.

use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256};

/// Makes an ECDSA key for P-256. rcgen's default is P-384, for which ring needs over ten times as long in each handshake.
pub(crate) fn new_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
}

#[cfg(test)]
mod tests {
    use rustls::NamedGroup;

    use super::*;

    #[test]
    fn handshakes_use_the_fast_curves_whatever_the_libraries_prefer() {
        assert_eq!(new_key().unwrap().algorithm(), &PKCS_ECDSA_P256_SHA256);
        assert_eq!(skein_tls::provider().kx_groups[0].name(), NamedGroup::X25519);
    }
}
