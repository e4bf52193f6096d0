//! The data key: 32 bytes known to every node of a cluster. It encrypts the secrets in the
//! registry.

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use serde::{Deserialize, Serialize};

use crate::entropy;

/// The first byte of encrypted data. The nonce, the ciphertext and the tag follow.
const FORMAT: u8 = 1;

/// An AES-256-GCM key. Its `Debug` output does not contain the key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataKey([u8; 32]);

/// The error if encrypted data cannot be decrypted: the key or the context is wrong, or the data is
/// damaged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the secret cannot be decrypted: it was encrypted with another key or for another purpose, or it is damaged"
)]
pub struct OpenError;

impl std::fmt::Debug for DataKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("DataKey(…)")
    }
}

impl DataKey {
    pub fn generate() -> Self {
        Self(entropy::secret())
    }

    pub fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Returns the key's bytes. Those of the cluster's key may be used only in the reply to a join.
    pub fn expose(&self) -> &[u8; 32] {
        &self.0
    }

    /// Encrypts and authenticates `plain`. Decryption requires the same `context`.
    ///
    /// # Panics
    /// Never: AES-256-GCM accepts any input that fits into memory.
    pub fn seal(&self, context: impl AsRef<[u8]>, plain: &[u8]) -> Vec<u8> {
        // Random nonces are safe here: a cluster encrypts far fewer than 2³² secrets.
        let nonce: [u8; NONCE_LEN] = entropy::secret();
        let mut bytes = plain.to_vec();
        self.cipher()
            .seal_in_place_append_tag(
                Nonce::assume_unique_for_key(nonce),
                Aad::from(context.as_ref()),
                &mut bytes,
            )
            .expect("invariant: a secret is far below the cipher's limit");
        let mut sealed = Vec::with_capacity(1 + NONCE_LEN + bytes.len());
        sealed.push(FORMAT);
        sealed.extend_from_slice(&nonce);
        sealed.extend_from_slice(&bytes);
        sealed
    }

    /// Decrypts the output of [`Self::seal`].
    ///
    /// # Errors
    /// [`OpenError`]. It does not tell which of its causes applies.
    pub fn open(&self, context: impl AsRef<[u8]>, sealed: &[u8]) -> Result<Vec<u8>, OpenError> {
        let (&FORMAT, payload) = sealed.split_first().ok_or(OpenError)? else { return Err(OpenError) };
        let (nonce, body) = payload.split_first_chunk::<NONCE_LEN>().ok_or(OpenError)?;
        let mut bytes = body.to_vec();
        let plain = self
            .cipher()
            .open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::from(context.as_ref()), &mut bytes)
            .map_err(|_| OpenError)?
            .len();
        bytes.truncate(plain);
        Ok(bytes)
    }

    /// Derives a secret for one purpose (HMAC-SHA256). The derived secret does not reveal this key.
    pub fn derive(&self, purpose: &str) -> [u8; 32] {
        let key = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, &self.0);
        let mut bytes = [0; 32];
        bytes.copy_from_slice(ring::hmac::sign(&key, purpose.as_bytes()).as_ref());
        bytes
    }

    fn cipher(&self) -> LessSafeKey {
        let key = UnboundKey::new(&AES_256_GCM, &self.0).expect("invariant: the key has 32 bytes");
        LessSafeKey::new(key)
    }
}
