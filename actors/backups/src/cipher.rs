//! The keys of backups, and the encryption of one object.
//!
//! An object is [`MAGIC`], a fresh X25519 public key, and chunks in AES-256-GCM. Their key comes from the agreement with
//! the backup's key and from the object's name, so no object can stand in for another. The nonce counts the chunks and
//! marks the last one, so none can be moved or left out. The public key of backups is never in the store: who can only
//! write there can't make an object that opens.

use std::str::FromStr;

use data_encoding::{BASE64, HEXLOWER, HEXLOWER_PERMISSIVE};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce};
use ring::{hkdf, hmac};
use serde::{Deserialize, Serialize};
use skein_entropy as entropy;
use x25519_dalek::{SharedSecret, StaticSecret};

use crate::error::BackupError;

const MAGIC: &[u8; 8] = b"skeinbk1";
const HEADER_BYTES: usize = MAGIC.len() + 32;
/// The plain bytes of each chunk but the last, which has fewer.
const CHUNK_BYTES: usize = 256 << 10;
const TAG_BYTES: usize = 16;
const KEY_PREFIX: &str = "skb_";

/// The private key, which opens backups. Its `Debug` output does not contain it.
#[derive(Clone)]
pub struct BackupKey(StaticSecret);

/// The key with which nodes encrypt backups.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublicKey([u8; 32]);

/// The password of a repository, sealed to the key of backups: a public key of X25519 whose private part was thrown
/// away. The password is the SHA-256 of the two keys' agreement, in hexadecimal, which OpenSSL can compute too.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Seal([u8; 32]);

impl Seal {
    pub(crate) fn to_hex(self) -> String {
        HEXLOWER.encode(&self.0)
    }

    pub(crate) fn from_hex(text: &str) -> Option<Self> {
        from_hex(text).map(Self)
    }

    /// RFC 8410, section 4.
    pub(crate) fn to_pem(self) -> String {
        format!(
            "-----BEGIN PUBLIC KEY-----\nMCowBQYDK2VuAyEA{}\n-----END PUBLIC KEY-----\n",
            BASE64.encode(&self.0)
        )
    }
}

fn password(agreed: &SharedSecret) -> String {
    HEXLOWER.encode(&skein_cluster::identity::sha256(agreed.as_bytes()))
}

impl std::fmt::Debug for BackupKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "BackupKey({})", self.public().id())
    }
}

fn from_hex(text: &str) -> Option<[u8; 32]> {
    HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok()?.try_into().ok()
}

impl BackupKey {
    pub fn generate() -> Self {
        Self(entropy::secret().into())
    }

    pub fn public(&self) -> PublicKey {
        PublicKey(x25519_dalek::PublicKey::from(&self.0).to_bytes())
    }

    pub(crate) fn password(&self, seal: Seal) -> Result<String, BackupError> {
        let agreed = self.0.diffie_hellman(&seal.0.into());
        // With a point of low order, anybody would know the password.
        agreed
            .was_contributory()
            .then(|| password(&agreed))
            .ok_or_else(|| BackupError::Damaged(seal.to_hex()))
    }

    /// The text that [`FromStr`] reads.
    pub fn expose(&self) -> String {
        format!("{KEY_PREFIX}{}", HEXLOWER.encode(self.0.as_bytes()))
    }
}

impl FromStr for BackupKey {
    type Err = BackupError;

    /// Finds the key among other words.
    fn from_str(text: &str) -> Result<Self, BackupError> {
        let lower = text.to_ascii_lowercase();
        let mut words = lower.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
        let bytes = words.find_map(|word| from_hex(word.strip_prefix(KEY_PREFIX)?));
        bytes.map(|bytes| Self(bytes.into())).ok_or_else(|| {
            BackupError::Invalid(format!(
                "this is no key of backups, which is {KEY_PREFIX} and 64 digits; `skein server init` wrote it to a file"
            ))
        })
    }
}

impl FromStr for PublicKey {
    type Err = BackupError;

    fn from_str(text: &str) -> Result<Self, BackupError> {
        // With a point of low order, every agreement has the same result.
        let is_strong =
            |bytes: &[u8; 32]| BackupKey::generate().0.diffie_hellman(&(*bytes).into()).was_contributory();
        let invalid =
            || BackupError::Invalid("public_key must be a key of X25519, as 64 hexadecimal digits".into());
        from_hex(text).filter(is_strong).map(Self).ok_or_else(invalid)
    }
}

impl PublicKey {
    pub fn to_hex(self) -> String {
        HEXLOWER.encode(&self.0)
    }

    pub(crate) fn new_password(self) -> (Seal, String) {
        let fresh = BackupKey::generate();
        (Seal(fresh.public().0), password(&fresh.0.diffie_hellman(&self.0.into())))
    }

    /// A name for the key that does not reveal it.
    pub fn id(self) -> String {
        self.disguise(b"id")[..8].to_owned()
    }

    /// A name that reveals `bytes` only to those who have the key.
    pub(crate) fn disguise(self, bytes: &[u8]) -> String {
        HEXLOWER.encode(&hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.0), bytes).as_ref()[..16])
    }
}

/// The size of the object with this many plain bytes.
pub(crate) fn sealed_size(plain: u64) -> u64 {
    HEADER_BYTES as u64 + plain + (plain / CHUNK_BYTES as u64 + 1) * TAG_BYTES as u64
}

struct Chunks {
    key: LessSafeKey,
    count: u64,
}

impl Chunks {
    fn new(agreed: &[u8; 32], fresh: &[u8; 32], public: PublicKey, name: &str) -> Self {
        let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, &[*fresh, public.0].concat()).extract(agreed);
        let info = [MAGIC, name.as_bytes()];
        let key = secret.expand(&info, &AES_256_GCM).expect("invariant: HKDF yields 32 bytes");
        Self { key: LessSafeKey::new(key.into()), count: 0 }
    }

    fn next_nonce(&mut self, is_last: bool) -> Nonce {
        let mut nonce = [0; 12];
        nonce[..8].copy_from_slice(&self.count.to_be_bytes());
        nonce[11] = is_last.into();
        self.count += 1;
        Nonce::assume_unique_for_key(nonce)
    }
}

/// Encrypts one object.
pub(crate) struct Sealer {
    chunks: Chunks,
    /// The header, until it is returned.
    header: Vec<u8>,
    pending: Vec<u8>,
}

impl Sealer {
    pub(crate) fn new(public: PublicKey, name: &str) -> Self {
        let fresh = BackupKey::generate();
        let agreed = fresh.0.diffie_hellman(&public.0.into());
        let fresh = fresh.public().0;
        let chunks = Chunks::new(agreed.as_bytes(), &fresh, public, name);
        Self { chunks, header: [&MAGIC[..], &fresh].concat(), pending: Vec::new() }
    }

    /// Returns the next bytes of the object. `None` ends it.
    pub(crate) fn push(&mut self, plain: Option<&[u8]>) -> Vec<u8> {
        self.pending.extend_from_slice(plain.unwrap_or_default());
        let mut sealed = std::mem::take(&mut self.header);
        let whole = self.pending.len() / CHUNK_BYTES * CHUNK_BYTES;
        let (full, rest) = self.pending.split_at(whole);
        for chunk in full.chunks(CHUNK_BYTES).chain(plain.is_none().then_some(rest)) {
            let nonce = self.chunks.next_nonce(chunk.len() < CHUNK_BYTES);
            let mut chunk = chunk.to_vec();
            let result = self.chunks.key.seal_in_place_append_tag(nonce, Aad::empty(), &mut chunk);
            result.expect("invariant: a chunk is far below the cipher's limit");
            sealed.append(&mut chunk);
        }
        self.pending.drain(..whole);
        sealed
    }
}

/// Decrypts one object.
pub(crate) struct Opener {
    key: BackupKey,
    name: String,
    chunks: Option<Chunks>,
    pending: Vec<u8>,
}

impl Opener {
    pub(crate) fn new(key: &BackupKey, name: &str) -> Self {
        Self { key: key.clone(), name: name.to_owned(), chunks: None, pending: Vec::new() }
    }

    /// Returns the next plain bytes. `None` is the end of the object; only after it is the object known to be whole.
    pub(crate) fn push(&mut self, sealed: Option<&[u8]>) -> Result<Vec<u8>, BackupError> {
        self.pending.extend_from_slice(sealed.unwrap_or_default());
        self.open(sealed.is_none()).ok_or_else(|| BackupError::Damaged(self.name.clone()))
    }

    fn open(&mut self, is_end: bool) -> Option<Vec<u8>> {
        if self.chunks.is_none() && self.pending.len() >= HEADER_BYTES {
            let fresh: [u8; 32] = *self.pending.strip_prefix(MAGIC)?.first_chunk()?;
            let agreed = self.key.0.diffie_hellman(&fresh.into());
            self.chunks = Some(Chunks::new(agreed.as_bytes(), &fresh, self.key.public(), &self.name));
            self.pending.drain(..HEADER_BYTES);
        }
        let Some(chunks) = &mut self.chunks else { return (!is_end).then(Vec::new) };
        let mut plain = Vec::new();
        let size = CHUNK_BYTES + TAG_BYTES;
        let whole = self.pending.len() / size * size;
        let (full, rest) = self.pending.split_at_mut(whole);
        for chunk in full.chunks_mut(size).chain(is_end.then_some(rest)) {
            let nonce = chunks.next_nonce(chunk.len() < size);
            plain.extend_from_slice(chunks.key.open_in_place(nonce, Aad::empty(), chunk).ok()?);
        }
        self.pending.drain(..whole);
        Some(plain)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seal(key: &BackupKey, plain: &[u8]) -> Vec<u8> {
        let mut sealer = Sealer::new(key.public(), "name");
        plain.chunks(100_000).map(Some).chain([None]).flat_map(|piece| sealer.push(piece)).collect()
    }

    fn open(key: &BackupKey, name: &str, sealed: &[u8]) -> Option<Vec<u8>> {
        let mut opener = Opener::new(key, name);
        let (start, rest) = sealed.split_at(sealed.len().min(7));
        let pieces = [start].into_iter().chain(rest.chunks(70_000)).map(Some).chain([None]);
        Some(pieces.map(|piece| opener.push(piece).ok()).collect::<Option<Vec<_>>>()?.concat())
    }

    #[test]
    fn object_of_any_length_opens_only_with_its_key_and_name() {
        let key = BackupKey::generate();
        for length in [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, 2 * CHUNK_BYTES + 5] {
            let plain = vec![7; length];
            let sealed = seal(&key, &vec![7; length]);
            assert_eq!(sealed.len() as u64, sealed_size(length as u64));
            assert!(open(&key, "name", &sealed) == Some(plain), "{length}");
            assert!(
                open(&key, "other", &sealed).is_none()
                    && open(&BackupKey::generate(), "name", &sealed).is_none()
            );
        }
    }

    #[test]
    fn object_that_is_cut_off_altered_or_extended_does_not_open() {
        let key = BackupKey::generate();
        let sealed = seal(&key, &vec![7; 2 * CHUNK_BYTES]);
        let after_chunk = |count| HEADER_BYTES + count * (CHUNK_BYTES + TAG_BYTES);
        for place in [0, 10, HEADER_BYTES, after_chunk(1), after_chunk(2), sealed.len() - 1] {
            let mut altered = sealed.clone();
            altered[place] ^= 1;
            assert!(
                open(&key, "name", &sealed[..place]).is_none() && open(&key, "name", &altered).is_none(),
                "{place}"
            );
        }
        assert!(open(&key, "name", &[&sealed[..], &[0]].concat()).is_none());
    }

    #[test]
    fn only_the_key_of_backups_unseals_a_password() {
        let key = BackupKey::generate();
        let (seal, password) = key.public().new_password();
        assert_eq!(key.password(seal).unwrap(), password);
        assert_ne!(BackupKey::generate().password(seal).unwrap(), password);
        assert!(key.password(Seal([0; 32])).is_err());
    }

    #[test]
    fn key_is_found_in_text_as_people_keep_it() {
        let key = BackupKey::generate();
        for text in
            [format!("# notes\r\n{}\r\n", key.expose()), format!("KEY=\"{}\"", key.expose().to_uppercase())]
        {
            assert_eq!(text.parse::<BackupKey>().unwrap().public(), key.public());
        }
        assert!(key.expose()[..60].parse::<BackupKey>().is_err());
        assert!("0".repeat(64).parse::<PublicKey>().is_err());
    }
}
