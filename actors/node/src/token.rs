//! API tokens. A token has the form `skt_<id>_<64 hex digits>`. The cluster store stores only the SHA-256 hash of the 32
//! secret bytes.

use std::fmt;

use data_encoding::HEXLOWER;
use ring::digest;
use skein_model::TokenId;
use subtle::ConstantTimeEq as _;

/// An API token in the form that its holder keeps, with the secret.
#[derive(Clone, PartialEq, Eq)]
pub struct TokenText {
    /// The token's public id.
    pub id: TokenId,
    secret: [u8; 32],
}

impl TokenText {
    /// Creates a token with this id and a new secret.
    pub fn generate(id: TokenId) -> Self {
        Self { id, secret: skein_entropy::secret() }
    }

    /// Parses a token; `None` when `text` is not one.
    pub fn parse(text: &str) -> Option<Self> {
        let (id, secret) = text.strip_prefix("skt_")?.split_once('_')?;
        let secret = HEXLOWER.decode(secret.as_bytes()).ok()?;
        Some(Self { id: id.parse().ok()?, secret: secret.try_into().ok()? })
    }

    /// The hash of the secret, which the cluster store stores.
    pub fn hash(&self) -> [u8; 32] {
        let mut hash = [0; 32];
        hash.copy_from_slice(digest::digest(&digest::SHA256, &self.secret).as_ref());
        hash
    }

    /// Whether the secret has this hash. The time that the comparison takes does not reveal where two hashes differ.
    pub fn has_hash(&self, hash: &[u8; 32]) -> bool {
        self.hash().ct_eq(hash).into()
    }
}

impl fmt::Display for TokenText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "skt_{}_{}", self.id, HEXLOWER.encode(&self.secret))
    }
}

impl fmt::Debug for TokenText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "skt_{}_…", self.id)
    }
}
