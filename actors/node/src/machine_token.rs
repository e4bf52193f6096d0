//! Authentication of Machines: a request over `/.fly/api` acts for the Machine's own app.
//!
//! The Machine's node adds a token to the request, signed with a key of the cluster. Every node can verify the token,
//! and the Machine never sees it.

use axum::http::HeaderValue;
use data_encoding::HEXLOWER;
use ring::hmac;
use skein_cluster::identity::DataKey;
use skein_model::AppId;

/// How long a token is valid, in milliseconds: enough for one call that is forwarded to another node, with clocks that
/// differ.
const VALIDITY_MS: u64 = 120_000;

fn key(data_key: &DataKey) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, &data_key.derive("skein calls of Machines"))
}

/// The `authorization` header for a request that a Machine of the app makes now.
pub fn token(data_key: &DataKey, app: AppId, now_ms: u64) -> HeaderValue {
    let payload = format!("{app}_{}", now_ms + VALIDITY_MS);
    let tag = HEXLOWER.encode(hmac::sign(&key(data_key), payload.as_bytes()).as_ref());
    HeaderValue::try_from(format!("Bearer skm_{payload}_{tag}"))
        .expect("invariant: a space, letters, digits and underscores")
}

/// The app that a token acts for; `None` when the token is malformed, expired or not signed by this cluster.
pub fn app(data_key: &DataKey, text: &str, now_ms: u64) -> Option<AppId> {
    let (payload, tag) = text.strip_prefix("skm_")?.rsplit_once('_')?;
    hmac::verify(&key(data_key), payload.as_bytes(), &HEXLOWER.decode(tag.as_bytes()).ok()?).ok()?;
    let (app, expires_ms) = payload.split_once('_')?;
    let expires_ms: u64 = expires_ms.parse().ok()?;
    // The clock of the signing node may be ahead by up to `VALIDITY_MS`.
    (now_ms < expires_ms && expires_ms <= now_ms + 2 * VALIDITY_MS).then(|| app.parse().ok())?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machine_token_needs_the_clusters_signature_and_expires() {
        let own = DataKey::from_bytes([1; 32]);
        let other = DataKey::from_bytes([2; 32]);
        let shop = AppId(ulid::Ulid(7));
        let token_text =
            |key| token(key, shop, 1_000_000).to_str().unwrap().trim_start_matches("Bearer ").to_owned();
        let valid = token_text(&own);
        assert_eq!(app(&own, &valid, 1_000_000), Some(shop));
        assert_eq!(app(&own, &valid, 1_000_000 + VALIDITY_MS), None, "the token has expired");
        assert_eq!(app(&own, &token_text(&other), 1_000_000), None, "another cluster signed the token");
        let forged = valid.replace(&shop.to_string(), &AppId(ulid::Ulid(8)).to_string());
        assert_eq!(app(&own, &forged, 1_000_000), None);
        for invalid in ["", "skm_", "skm__", "skt_x_y", &valid[..valid.len() - 1]] {
            assert_eq!(app(&own, invalid, 1_000_000), None, "{invalid}");
        }
    }
}
