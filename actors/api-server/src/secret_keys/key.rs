//! The algorithms of secret keys. Each of them either signs or encrypts.

use ring::hmac;
use ring::rand::SystemRandom;
use ring::signature::{
    self, ECDSA_P256_SHA256_FIXED, ECDSA_P256_SHA256_FIXED_SIGNING, ED25519, EcdsaKeyPair, Ed25519KeyPair,
    KeyPair, UnparsedPublicKey,
};
use skein_cluster::identity::DataKey;
use skein_entropy as entropy;
use skein_model::facts::KeyKind;

use super::xaes;
use crate::error::ApiError;

/// The maximum length of an HMAC key.
const MAX_HMAC_KEY_BYTES: usize = 1_024;
/// The format level from which new keys of the type `xaes256gcm` encrypt with XAES-256-GCM.
const XAES_LEVEL: u32 = 3;
/// The byte that is stored before such a key. Keys without it encrypt with plain AES-256-GCM.
const XAES_MARK: u8 = b'X';

pub(super) enum Key {
    /// `signature_len` is in bytes.
    Hmac {
        key: hmac::Key,
        signature_len: usize,
    },
    Ed25519(Ed25519KeyPair),
    Ecdsa(EcdsaKeyPair),
    Cipher(Cipher),
}

pub(super) struct Cipher {
    key: DataKey,
    is_xaes: bool,
}

impl Cipher {
    pub(super) fn seal(&self, data: &[u8], plain: &[u8]) -> Result<Vec<u8>, ApiError> {
        if !self.is_xaes {
            return Ok(self.key.seal(data, plain));
        }
        xaes::seal(&self.key.expose(), &entropy::secret(), data, plain)
            .map_err(|_| ApiError::internal("encryption failed"))
    }

    /// Decrypts both formats, because a user can set the value of an older key again.
    pub(super) fn open(&self, data: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
        xaes::open(&self.key.expose(), data, sealed).ok().or_else(|| self.key.open(data, sealed).ok())
    }
}

/// The bytes that a cluster of this format level stores for a key.
pub(super) fn stored_form(kind: KeyKind, value: &[u8], level: u32) -> Vec<u8> {
    let mark = (kind == KeyKind::Xaes256gcm && level >= XAES_LEVEL).then_some(XAES_MARK);
    mark.into_iter().chain(value.iter().copied()).collect()
}

/// Generates the random bytes of a new key of this kind.
pub(super) fn generate(kind: KeyKind) -> Result<Vec<u8>, ApiError> {
    Ok(match kind {
        KeyKind::Hs384 => entropy::secret::<48>().to_vec(),
        KeyKind::Hs512 => entropy::secret::<64>().to_vec(),
        KeyKind::Hs256 | KeyKind::NaclAuth | KeyKind::NaclSign | KeyKind::Xaes256gcm => {
            entropy::secret::<32>().to_vec()
        }
        KeyKind::Es256 => {
            EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &SystemRandom::new())
                .map_err(|_| ApiError::internal("no key could be generated"))?
                .as_ref()
                .to_vec()
        }
    })
}

impl Key {
    /// Parses the result of [`stored_form`].
    pub(super) fn from_stored(kind: KeyKind, stored: &[u8]) -> Result<Self, ApiError> {
        match (kind, stored.strip_prefix(&[XAES_MARK]).map(<[u8; 32]>::try_from)) {
            (KeyKind::Xaes256gcm, Some(Ok(bytes))) => {
                Ok(Self::Cipher(Cipher { key: DataKey::from_bytes(bytes), is_xaes: true }))
            }
            _ => Self::new(kind, stored),
        }
    }

    /// Parses the value of a key.
    ///
    /// # Errors
    /// If the value has the wrong length or form.
    pub(super) fn new(kind: KeyKind, value: &[u8]) -> Result<Self, ApiError> {
        let hmac = |algorithm, signature_len| match value.len() {
            16..=MAX_HMAC_KEY_BYTES => {
                Ok(Self::Hmac { key: hmac::Key::new(algorithm, value), signature_len })
            }
            _ => Err(invalid_value(value, "16 to 1024 bytes")),
        };
        match kind {
            KeyKind::Hs256 => hmac(hmac::HMAC_SHA256, 32),
            KeyKind::Hs384 => hmac(hmac::HMAC_SHA384, 48),
            KeyKind::Hs512 => hmac(hmac::HMAC_SHA512, 64),
            // NaCl's signature is HMAC-SHA-512, truncated to 32 bytes.
            KeyKind::NaclAuth if value.len() == 32 => hmac(hmac::HMAC_SHA512, 32),
            KeyKind::NaclAuth => Err(invalid_value(value, "32 bytes")),
            // NaCl stores the seed followed by the public key.
            KeyKind::NaclSign => match value.split_at_checked(32) {
                Some((seed, [])) => Ed25519KeyPair::from_seed_unchecked(seed),
                Some((seed, public)) => Ed25519KeyPair::from_seed_and_public_key(seed, public),
                None => return Err(invalid_value(value, "32 or 64 bytes")),
            }
            .map(Self::Ed25519)
            .map_err(|_| invalid_value(value, "a seed of 32 bytes, alone or with its public key")),
            KeyKind::Es256 => {
                EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, value, &SystemRandom::new())
                    .map(Self::Ecdsa)
                    .map_err(|_| invalid_value(value, "a P-256 key in PKCS #8 form"))
            }
            KeyKind::Xaes256gcm => match value.try_into() {
                Ok(bytes) => Ok(Self::Cipher(Cipher { key: DataKey::from_bytes(bytes), is_xaes: false })),
                Err(_) => Err(invalid_value(value, "32 bytes")),
            },
        }
    }

    /// The public key of asymmetric algorithms.
    pub(super) fn public(&self) -> Option<Vec<u8>> {
        match self {
            Self::Ed25519(pair) => Some(pair.public_key().as_ref().to_vec()),
            Self::Ecdsa(pair) => Some(pair.public_key().as_ref().to_vec()),
            Self::Hmac { .. } | Self::Cipher(_) => None,
        }
    }

    pub(super) fn sign(&self, plain: &[u8]) -> Result<Vec<u8>, ApiError> {
        match self {
            Self::Hmac { key, signature_len } => {
                Ok(hmac::sign(key, plain).as_ref()[..*signature_len].to_vec())
            }
            Self::Ed25519(pair) => Ok(pair.sign(plain).as_ref().to_vec()),
            Self::Ecdsa(pair) => {
                let signature = pair.sign(&SystemRandom::new(), plain);
                Ok(signature.map_err(|_| ApiError::internal("signing failed"))?.as_ref().to_vec())
            }
            Self::Cipher(_) => Err(ApiError::unprocessable("this key encrypts and does not sign")),
        }
    }

    /// Whether `signature` is this key's signature of `plain`.
    pub(super) fn verify(&self, plain: &[u8], signature: &[u8]) -> Result<bool, ApiError> {
        let is_signed_by = |algorithm: &'static dyn signature::VerificationAlgorithm, public: &[u8]| {
            UnparsedPublicKey::new(algorithm, public).verify(plain, signature).is_ok()
        };
        match self {
            Self::Hmac { .. } => {
                // Compares HMACs of the given and the expected signature, so that the duration of the comparison does
                // not reveal where the signatures differ.
                let comparison_key = hmac::Key::new(hmac::HMAC_SHA256, &entropy::secret::<32>());
                Ok(hmac::verify(
                    &comparison_key,
                    signature,
                    hmac::sign(&comparison_key, &self.sign(plain)?).as_ref(),
                )
                .is_ok())
            }
            Self::Ed25519(pair) => Ok(is_signed_by(&ED25519, pair.public_key().as_ref())),
            Self::Ecdsa(pair) => Ok(is_signed_by(&ECDSA_P256_SHA256_FIXED, pair.public_key().as_ref())),
            // Returns the error of `sign`: this key has no signatures.
            Self::Cipher(_) => self.sign(plain).map(|_| false),
        }
    }

    pub(super) fn cipher(&self) -> Result<&Cipher, ApiError> {
        match self {
            Self::Cipher(key) => Ok(key),
            Self::Hmac { .. } | Self::Ed25519(_) | Self::Ecdsa(_) => {
                Err(ApiError::unprocessable("this key signs and does not encrypt"))
            }
        }
    }
}

fn invalid_value(value: &[u8], expected: &str) -> ApiError {
    ApiError::unprocessable(format!("the value has {} bytes; a key of this type is {expected}", value.len()))
}

#[cfg(test)]
mod tests {
    use data_encoding::HEXLOWER_PERMISSIVE as HEX;

    use super::*;

    #[test]
    fn signatures_are_valid_only_for_their_key_and_text() {
        for kind in [
            KeyKind::Es256,
            KeyKind::Hs256,
            KeyKind::Hs384,
            KeyKind::Hs512,
            KeyKind::NaclAuth,
            KeyKind::NaclSign,
        ] {
            let key = Key::new(kind, &generate(kind).unwrap()).unwrap();
            let other = Key::new(kind, &generate(kind).unwrap()).unwrap();
            let mut signature = key.sign(b"text").unwrap();
            assert!(key.verify(b"text", &signature).unwrap(), "{kind:?}");
            assert!(!other.verify(b"text", &signature).unwrap(), "{kind:?}");
            assert!(!key.verify(b"test", &signature).unwrap(), "{kind:?}");
            assert!(!key.verify(b"text", &signature[1..]).unwrap(), "{kind:?}");
            signature[3] ^= 1;
            assert!(!key.verify(b"text", &signature).unwrap(), "{kind:?}");
            assert!(key.cipher().is_err(), "{kind:?}");
        }
        let cipher = Key::new(KeyKind::Xaes256gcm, &[1; 32]).unwrap();
        assert!(cipher.sign(b"text").is_err() && cipher.verify(b"text", b"").is_err());
    }

    /// The first test of RFC 8032, section 7.1, and test case 3 of RFC 4231.
    #[test]
    fn signatures_match_the_test_vectors() {
        let bytes = |hex: &str| HEX.decode(hex.as_bytes()).unwrap();
        let seed = bytes("9d61b19deffd5a60ba844af492ec2cc44449c5697b326919703bac031cae7f60");
        let public = bytes("d75a980182b10ab7d54bfed3c964073a0ee172f3daa62325af021a68f707511a");
        let key = Key::new(KeyKind::NaclSign, &seed).unwrap();
        assert_eq!(key.public().unwrap(), public);
        assert!(HEX.encode(&key.sign(b"").unwrap()).starts_with("e5564300c360ac729086e2cc806e828a"));
        assert!(Key::new(KeyKind::NaclSign, &[seed.clone(), public].concat()).is_ok());
        assert!(Key::new(KeyKind::NaclSign, &[seed.clone(), seed].concat()).is_err());

        let text = [0xdd; 50];
        let signed = |kind| HEX.encode(&Key::new(kind, &[0xaa; 20]).unwrap().sign(&text).unwrap());
        assert!(signed(KeyKind::Hs256).starts_with("773ea91e36800e46854db8ebd09181a7"));
        assert!(signed(KeyKind::Hs512).starts_with("fa73b0089d56a284efb0f0756c890be9"));
    }

    #[test]
    fn keys_from_level_3_on_use_xaes_and_older_keys_keep_their_format() {
        let kind = KeyKind::Xaes256gcm;
        let value = [XAES_MARK; 32];
        let [old, new] =
            [2, 3].map(|level| Key::from_stored(kind, &stored_form(kind, &value, level)).unwrap());
        let [by_old, by_new] = [&old, &new].map(|key| key.cipher().unwrap().seal(b"data", b"text").unwrap());
        assert_eq!(stored_form(kind, &value, 2), value, "nodes of the earlier version read it");
        assert_eq!(DataKey::from_bytes(value).open(b"data", &by_old).unwrap(), b"text");
        assert_eq!(xaes::open(&value, b"data", &by_new).unwrap(), b"text");
        for sealed in [by_old, by_new] {
            assert_eq!(new.cipher().unwrap().open(b"data", &sealed).unwrap(), b"text");
            assert_eq!(new.cipher().unwrap().open(b"other", &sealed), None);
        }
    }

    #[test]
    fn key_of_the_wrong_length_is_refused() {
        for (kind, length) in [
            (KeyKind::Hs256, 15),
            (KeyKind::Hs256, MAX_HMAC_KEY_BYTES + 1),
            (KeyKind::NaclAuth, 31),
            (KeyKind::NaclSign, 31),
            (KeyKind::NaclSign, 33),
            (KeyKind::Es256, 32),
            (KeyKind::Xaes256gcm, 16),
            (KeyKind::Xaes256gcm, 33),
        ] {
            assert!(Key::new(kind, &vec![1; length]).is_err(), "{kind:?} of {length} bytes");
        }
    }
}
