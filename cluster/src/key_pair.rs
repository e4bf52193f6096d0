//! Makes the keys of all certificates.

use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256};

/// Makes an ECDSA key for P-256. rcgen's default is P-384, for which ring needs over ten times as long in each handshake.
pub(crate) fn new_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
}
