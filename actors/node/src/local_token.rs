//! The local token: a user who can read a node's key, such as root on its server, is the operator at that node.
//!
//! The token has two signatures. The node checks that of its own key. Nodes to which it forwards a call check that of
//! the data key, which alone must not be enough, since a removed server still has it.

use data_encoding::HEXLOWER;
use ring::hmac;
use skein_cluster::identity::{DataKey, Identity};

/// Long enough for a command such as a restore.
const VALIDITY_MS: u64 = 12 * 3_600_000;

fn key(secret: &[u8; 32]) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, secret)
}

fn cluster_secret(data_key: &DataKey) -> [u8; 32] {
    data_key.derive("skein local callers")
}

pub fn create(identity: &Identity, now_ms: u64) -> String {
    sign([identity.local_secret(), cluster_secret(identity.data_key())], now_ms)
}

fn sign(secrets: [[u8; 32]; 2], now_ms: u64) -> String {
    let end_ms = (now_ms + VALIDITY_MS).to_string();
    let [of_node, of_cluster] =
        secrets.map(|secret| HEXLOWER.encode(hmac::sign(&key(&secret), end_ms.as_bytes()).as_ref()));
    format!("skl_{end_ms}_{of_node}_{of_cluster}")
}

/// `local_secret` is `None` for a call that another node has checked and forwarded.
pub fn is_valid(text: &str, local_secret: Option<[u8; 32]>, data_key: &DataKey, now_ms: u64) -> bool {
    let ["skl", end_ms, of_node, of_cluster] = Vec::from_iter(text.splitn(4, '_'))[..] else { return false };
    let is_signed = |secret, tag: &str| {
        HEXLOWER
            .decode(tag.as_bytes())
            .is_ok_and(|tag| hmac::verify(&key(&secret), end_ms.as_bytes(), &tag).is_ok())
    };
    end_ms.parse().is_ok_and(|end_ms: u64| now_ms < end_ms)
        && local_secret.is_none_or(|secret| is_signed(secret, of_node))
        // The command may be the one that replaces the key.
        && data_key.all().into_iter().any(|key| is_signed(cluster_secret(&DataKey::from_bytes(key)), of_cluster))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_valid_at_its_own_node_and_when_that_forwards_it_until_it_expires() {
        let data_key = DataKey::from_bytes([9; 32]);
        let token = sign([[1; 32], cluster_secret(&data_key)], 0);
        assert!(is_valid(&token, Some([1; 32]), &data_key, 1) && is_valid(&token, None, &data_key, 1));
        assert!(!is_valid(&token, Some([2; 32]), &data_key, 1), "another node");
        assert!(!is_valid(&token, None, &DataKey::from_bytes([8; 32]), 1), "another cluster");
        assert!(!is_valid(&token, Some([1; 32]), &data_key, VALIDITY_MS));
        assert!(!is_valid(&token.replace("skl_", "skl_9"), Some([1; 32]), &data_key, 1));
    }
}
