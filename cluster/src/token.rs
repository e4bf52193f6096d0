//! The text form of a join token, which an operator copies from one host to another.
//!
//! The text is `skein1.` followed by the encoded token in hexadecimal. The token lists members to
//! contact, pins the CA's certificate by its SHA-256, and contains a secret whose hash is in
//! the cluster store.

use std::net::SocketAddr;

use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};
use skein_model::codec::CodecError;
use skein_model::wire::JoinRequest;
use skein_model::{TokenId, codec};

use crate::identity::sha256;

const PREFIX: &str = "skein1.";

/// The content of a join token.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinTokenText {
    /// The members to contact, in this order.
    pub seeds: Vec<SocketAddr>,
    /// The SHA-256 of the CA's certificate. No other CA is trusted.
    pub authority_sha256: [u8; 32],
    pub id: TokenId,
    pub secret: [u8; 32],
}

skein_model::formats! { JoinTokenText: "join token", }

/// Why a string is not a valid join token.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidToken {
    /// The text does not start with the prefix of join tokens.
    #[error("this is not a join token: one begins with {PREFIX:?}; create one with `skein node token`")]
    Prefix,
    /// The text is incomplete or mistyped, or another version of Skein made it.
    #[error("the join token is damaged ({0}); copy it whole, or create a new one with `skein node token`")]
    Damaged(String),
    /// The token lists no members.
    #[error("the join token names no member to ask; create a new one with `skein node token`")]
    NoSeeds,
}

impl std::fmt::Debug for JoinTokenText {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("JoinTokenText")
            .field("seeds", &self.seeds)
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}

impl std::fmt::Display for JoinTokenText {
    /// Writes the complete token, including its secret.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{PREFIX}{}", HEXLOWER.encode(&codec::encode(self)))
    }
}

impl std::str::FromStr for JoinTokenText {
    type Err = InvalidToken;
    fn from_str(text: &str) -> Result<Self, InvalidToken> {
        let hex = text.trim().strip_prefix(PREFIX).ok_or(InvalidToken::Prefix)?;
        let bytes = HEXLOWER.decode(hex.as_bytes()).map_err(|e| InvalidToken::Damaged(e.to_string()))?;
        let token: Self = codec::decode(&bytes).map_err(|error| match error {
            // The message of this error quotes the input, which may contain the secret.
            CodecError::Malformed(_) => InvalidToken::Damaged("malformed".to_owned()),
            other @ (CodecError::Empty | CodecError::Version { .. } | CodecError::TrailingBytes(_)) => {
                InvalidToken::Damaged(other.to_string())
            }
        })?;
        if token.seeds.is_empty() {
            return Err(InvalidToken::NoSeeds);
        }
        Ok(token)
    }
}

impl JoinTokenText {
    /// Returns the SHA-256 of the secret, stored as `facts::JoinToken::hash`.
    pub fn hash(&self) -> [u8; 32] {
        sha256(&self.secret)
    }

    /// Returns the id and the secret in the form used by [`JoinRequest`].
    pub(crate) fn credentials(&self) -> (String, String) {
        (self.id.to_string(), HEXLOWER.encode(&self.secret))
    }
}

/// Returns the token's id and the hash of its secret from a join request, for
/// `facts::Command::AddNode`. `None` if they are malformed.
pub fn read_credentials(request: &JoinRequest) -> Option<(TokenId, [u8; 32])> {
    let id = request.token.parse().ok()?;
    let secret = HEXLOWER.decode(request.secret.as_bytes()).ok().filter(|secret| secret.len() == 32)?;
    Some((id, sha256(&secret)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn token(seeds: Vec<SocketAddr>) -> JoinTokenText {
        JoinTokenText { seeds, authority_sha256: [7; 32], id: TokenId(ulid::Ulid(5)), secret: [9; 32] }
    }

    #[test]
    fn token_text_round_trips_and_debug_hides_the_secret() {
        let token = token(vec!["127.0.0.1:4000".parse().unwrap(), "[::1]:4001".parse().unwrap()]);
        assert_eq!(format!(" {token}\n").parse::<JoinTokenText>().unwrap(), token);
        assert!(!format!("{token:?}").contains("09, 9") && !format!("{token:?}").contains("secret"));
    }

    #[test]
    fn invalid_texts_are_refused_with_the_next_step() {
        assert_eq!("hello".parse::<JoinTokenText>(), Err(InvalidToken::Prefix));
        let text = token(vec!["127.0.0.1:1".parse().unwrap()]).to_string();
        let error = text[..text.len() - 6].parse::<JoinTokenText>().unwrap_err();
        assert!(error.to_string().contains("skein node token"), "{error}");
        assert_eq!(token(vec![]).to_string().parse::<JoinTokenText>(), Err(InvalidToken::NoSeeds));
    }

    /// A wrong length field makes the parser read the secret as part of the id.
    #[test]
    fn error_does_not_contain_the_input() {
        let text = token(vec!["127.0.0.1:1".parse().unwrap()]).to_string();
        let id = HEXLOWER.encode(TokenId(ulid::Ulid(5)).to_string().as_bytes());
        let (before, after) = text.split_once(&format!("1a{id}")).expect("the id has 26 characters");
        let error = format!("{before}24{id}{after}").parse::<JoinTokenText>().unwrap_err();
        assert_eq!(error, InvalidToken::Damaged("malformed".to_owned()));
    }

    #[test]
    fn presented_secret_has_the_hash_in_the_cluster_store() {
        let token = token(vec![]);
        let (id, secret) = token.credentials();
        let request = |secret: &str| JoinRequest {
            token: id.clone(),
            secret: secret.into(),
            name: None,
            region: "iad".parse().unwrap(),
            csr: vec![],
            backhaul: "127.0.0.1:1".parse().unwrap(),
        };
        assert_eq!(read_credentials(&request(&secret)), Some((token.id, token.hash())));
        assert_eq!(read_credentials(&request("zz")), None);
        assert_eq!(read_credentials(&request(&secret[2..])), None);
    }

    proptest! {
        #[test]
        fn any_text_is_a_token_or_an_error(
            text in "(skein1\\.)?.{0,80}",
            bytes in proptest::collection::vec(any::<u8>(), 0..200),
        ) {
            for text in [text, format!("{PREFIX}{}", HEXLOWER.encode(&bytes)), format!("{PREFIX}01{}", HEXLOWER.encode(&bytes))] {
                match text.parse::<JoinTokenText>() {
                    Ok(token) => prop_assert_eq!(token.to_string().parse(), Ok(token)),
                    Err(error) => prop_assert!(error.to_string().len() < 300, "{}", error),
                }
            }
        }
    }
}
