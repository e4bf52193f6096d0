//! The data key: 32 bytes known to every node of a cluster. It encrypts the secrets in the
//! cluster store.

use std::sync::Arc;

use arc_swap::ArcSwap;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use serde::{Deserialize, Serialize};

use skein_entropy as entropy;

/// The first byte of encrypted data. The nonce, the ciphertext and the tag follow.
const FORMAT: u8 = 1;

/// An AES-256-GCM key, and the keys that it has replaced, which still decrypt. Clones share them, so each clone follows
/// a replacement. Its `Debug` output contains no key.
#[derive(Clone, Serialize, Deserialize)]
#[serde(from = "[u8; 32]", into = "[u8; 32]")]
pub struct DataKey(Arc<ArcSwap<Keys>>);

#[derive(Clone)]
struct Keys {
    current: [u8; 32],
    /// All keys, the current one included, in the order in which they were added.
    all: Vec<[u8; 32]>,
}

impl PartialEq for DataKey {
    fn eq(&self, other: &Self) -> bool {
        self.expose() == other.expose()
    }
}

impl Eq for DataKey {}

impl From<[u8; 32]> for DataKey {
    fn from(bytes: [u8; 32]) -> Self {
        Self::from_bytes(bytes)
    }
}

impl From<DataKey> for [u8; 32] {
    fn from(key: DataKey) -> Self {
        key.expose()
    }
}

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
        Self::from_bytes(entropy::secret())
    }

    pub fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(Arc::new(ArcSwap::from_pointee(Keys { current: bytes, all: vec![bytes] })))
    }

    /// Returns the bytes of the current key. Those of the cluster's key may be given only to nodes and to backups.
    pub fn expose(&self) -> [u8; 32] {
        self.0.load().current
    }

    /// The current key alone. It does not follow replacements.
    pub fn only_current(&self) -> Self {
        Self::from_bytes(self.expose())
    }

    /// The first key that this node had. Secrets that are derived from it outlast replacements.
    pub fn only_first(&self) -> Self {
        Self::from_bytes(self.0.load().all[0])
    }

    /// All keys, in the order in which they were added.
    pub fn all(&self) -> Vec<[u8; 32]> {
        self.0.load().all.clone()
    }

    /// Encrypts with `current` from now on, and decrypts with it and with `all`.
    pub fn replace(&self, current: [u8; 32], mut all: Vec<[u8; 32]>) {
        if !all.contains(&current) {
            all.push(current);
        }
        self.0.store(Arc::new(Keys { current, all }));
    }

    /// Encrypts and authenticates `plain`. Decryption requires the same `context`.
    ///
    /// # Panics
    /// Never: AES-256-GCM accepts any input that fits into memory.
    pub fn seal(&self, context: impl AsRef<[u8]>, plain: &[u8]) -> Vec<u8> {
        // Random nonces are safe here: a cluster encrypts far fewer than 2³² secrets.
        let nonce: [u8; NONCE_LEN] = entropy::secret();
        let mut bytes = plain.to_vec();
        cipher(&self.expose())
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
        let open = |key: &[u8; 32]| {
            let mut bytes = body.to_vec();
            let nonce = Nonce::assume_unique_for_key(*nonce);
            let plain = cipher(key).open_in_place(nonce, Aad::from(context.as_ref()), &mut bytes).ok()?.len();
            bytes.truncate(plain);
            Some(bytes)
        };
        self.0.load().all.iter().rev().find_map(open).ok_or(OpenError)
    }

    /// Derives a secret for one purpose (HMAC-SHA256). The derived secret does not reveal this key.
    pub fn derive(&self, purpose: &str) -> [u8; 32] {
        let key = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, &self.expose());
        let mut bytes = [0; 32];
        bytes.copy_from_slice(ring::hmac::sign(&key, purpose.as_bytes()).as_ref());
        bytes
    }
}

fn cipher(key: &[u8; 32]) -> LessSafeKey {
    let key = UnboundKey::new(&AES_256_GCM, key).expect("invariant: the key has 32 bytes");
    LessSafeKey::new(key)
}
