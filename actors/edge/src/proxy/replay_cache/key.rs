//! Computes the keys of requests in the replay cache.

use http::{HeaderMap, Uri};
use ring::digest::{SHA256, digest};
use skein_model::cluster_view::AppView;
use skein_model::machine::Port;
use skein_model::wire::SessionKey;
use skein_routing::replay::cache::cache_fields::{CacheKey, RequestSession};
use skein_routing::replay::cache::invalidation::MAX_HOST;
use skein_routing::replay::cache::pattern::covered_part;
use skein_routing::replay::cache::session::{Kind, session};

use crate::proxy::hosts;

/// Like [`key`], but finds the settings of the port and the host itself. Used for requests whose key was not computed
/// on arrival, because the cache had no entries for the app. Also returns `None` if the app has no such port.
pub(crate) fn key_for_app(app: &AppView, port: u16, target: &Uri, headers: &HeaderMap) -> Option<CacheKey> {
    let (_, settings) = hosts::service(app, port)?;
    // The host was already validated to find the app. HTTP/1.0 requests may have none.
    let host = hosts::host(target, headers).unwrap_or_default();
    key(settings, (*host).into(), target, headers)
}

/// The key of a client's request; `None` if the host exceeds the maximum length of a name.
pub(crate) fn key(settings: &Port, host: Box<str>, target: &Uri, headers: &HeaderMap) -> Option<CacheKey> {
    if host.len() > MAX_HOST {
        return None;
    }
    let path = target.path().as_bytes();
    let options = settings.http_options.as_ref();
    let rules = options.and_then(|options| options.replay_cache.as_deref()).unwrap_or_default();
    let session = session(rules, &host, path, headers).map(|session| {
        let mut hash = [0; 32];
        hash.copy_from_slice(digest(&SHA256, &session.material).as_ref());
        let kind = match session.rule.kind {
            Kind::Cookie => "cookie",
            Kind::Header => "header",
        };
        RequestSession {
            key: SessionKey(hash),
            prefix: session.rule.pattern.prefix.into(),
            by: format!("{kind} {}", session.rule.name).into(),
            ttl_secs: session.rule.ttl_secs,
            allow_bypass: session.rule.allow_bypass,
        }
    });
    // The rest of a very long path does not matter: no prefix in the cache is that long.
    Some(CacheKey { host, path: covered_part(path).into(), session })
}
