//! Session rules of the replay cache (`http_options.replay_cache`): a rule names a cookie or header that
//! identifies a client's session.
//!
//! A rule applies to a request if its path covers the request's path and the request has a non-empty value
//! for the cookie or header. If several rules apply, the rule with the longest path is used ("when multiple
//! rules match, the longest matching path takes precedence"), then a rule with a host, then the first rule.
//! Values are compared byte by byte, without decoding or unquoting.
//!
//! The cache stores only a hash of a session ([`SessionKey`](skein_model::wire::SessionKey)), so it
//! holds no credentials, and edges can
//! refer to a session without sending its value. The hash is SHA-256, which prevents a client from choosing a
//! value that collides with another user's session.

use http::HeaderMap;
use http::header::COOKIE;
use skein_model::machine::ReplayCacheRule;

use super::MIN_TTL_SECS;
use super::pattern::Pattern;

/// The part of a request that identifies the session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A cookie. Its name is case-sensitive.
    Cookie,
    /// A request header. Its name is case-insensitive.
    Header,
}

/// A valid rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rule<'a> {
    /// The requests that the rule applies to.
    pub pattern: Pattern<'a>,
    /// Whether the rule uses a cookie or a header.
    pub kind: Kind,
    /// The name of the cookie or header.
    pub name: &'a str,
    /// The time to live of a cached replay, in seconds.
    pub ttl_secs: u64,
    /// Whether clients may bypass the cache.
    pub allow_bypass: bool,
}

impl<'a> Rule<'a> {
    /// Parses a rule. Returns `None` for a rule without effect: a field is missing, the path is not a valid
    /// pattern, or the time to live is below [`MIN_TTL_SECS`].
    pub fn read(rule: &'a ReplayCacheRule) -> Option<Self> {
        let kind = match rule.kind.as_deref()? {
            "cookie" => Kind::Cookie,
            "header" => Kind::Header,
            _ => return None,
        };
        Some(Self {
            pattern: Pattern::parse(rule.path_prefix.as_deref()?.as_bytes()).ok()?,
            kind,
            name: rule.name.as_deref().filter(|name| !name.is_empty())?,
            ttl_secs: rule.ttl_seconds.filter(|ttl| *ttl >= MIN_TTL_SECS)?,
            allow_bypass: rule.allow_bypass.unwrap_or_default(),
        })
    }

    /// The non-empty values of the rule's cookie or header in the request.
    fn values<'h>(&self, headers: &'h HeaderMap) -> Vec<&'h [u8]> {
        let values = |name: &str| headers.get_all(name).iter().map(|value| value.as_bytes());
        match self.kind {
            Kind::Cookie => values(COOKIE.as_str())
                .find_map(|header| cookie(header, self.name.as_bytes()))
                .into_iter()
                .collect(),
            // All values count, since the app may use any of them.
            Kind::Header => values(self.name).filter(|value| !value.is_empty()).collect(),
        }
    }
}

/// The session of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Session<'a> {
    pub rule: Rule<'a>,
    /// The data that distinguishes the session from all other sessions of the app: the host, the rule's path
    /// and name, and the values, in an unambiguous encoding.
    pub material: Vec<u8>,
}

/// Determines the session of a request. `host` is in lower case, without port and final dot.
pub fn session<'a>(
    rules: &'a [ReplayCacheRule],
    host: &str,
    path: &[u8],
    headers: &HeaderMap,
) -> Option<Session<'a>> {
    let mut best: Option<(Rule<'a>, Vec<&[u8]>)> = None;
    let rank = |rule: &Rule<'_>| (rule.pattern.prefix.len(), rule.pattern.host.is_some());
    for rule in rules.iter().filter_map(Rule::read).filter(|rule| rule.pattern.matches(host, path)) {
        if best.as_ref().is_none_or(|(known, _)| rank(&rule) > rank(known)) {
            let values = rule.values(headers);
            if !values.is_empty() {
                best = Some((rule, values));
            }
        }
    }
    let (rule, values) = best?;
    let kind: &[u8] = match rule.kind {
        Kind::Cookie => b"cookie",
        Kind::Header => b"header",
    };
    let name = match rule.kind {
        Kind::Cookie => rule.name.to_owned(),
        Kind::Header => rule.name.to_ascii_lowercase(),
    };
    let mut material = Vec::new();
    for part in [host.as_bytes(), rule.pattern.prefix, kind, name.as_bytes()].into_iter().chain(values) {
        // Length prefixes keep the values `a`, `b` distinct from `ab`.
        material.extend_from_slice(&(part.len() as u64).to_be_bytes());
        material.extend_from_slice(part);
    }
    Some(Session { rule, material })
}

/// The first non-empty value of a cookie in one `Cookie` header.
pub fn cookie<'h>(header: &'h [u8], name: &[u8]) -> Option<&'h [u8]> {
    header.split(|byte| *byte == b';').find_map(|pair| {
        let equals = pair.iter().position(|byte| *byte == b'=')?;
        let cookie_name = pair[..equals].trim_ascii();
        let value = pair[equals + 1..].trim_ascii();
        (cookie_name == name && !value.is_empty()).then_some(value)
    })
}

#[cfg(test)]
mod tests {
    use http::{HeaderName, HeaderValue};
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn rules(rules: serde_json::Value) -> Vec<ReplayCacheRule> {
        serde_json::from_value(rules).unwrap()
    }

    /// The rules of the documentation's example, and a rule with a host.
    fn documented() -> Vec<ReplayCacheRule> {
        rules(json!([
            { "path_prefix": "/", "ttl_seconds": 300, "type": "cookie", "name": "session_id" },
            { "path_prefix": "/api", "ttl_seconds": 600, "type": "header", "name": "Authorization" },
            { "path_prefix": "api.example.com/api/*", "ttl_seconds": 60, "type": "header", "name": "X-User" },
        ]))
    }

    fn headers(pairs: &[(&str, &[u8])]) -> HeaderMap {
        let mut map = HeaderMap::new();
        for (name, value) in pairs {
            let name = HeaderName::from_bytes(name.as_bytes()).unwrap();
            map.append(name, HeaderValue::from_bytes(value).unwrap());
        }
        map
    }

    /// "When multiple rules match, the longest matching path takes precedence."
    #[test]
    fn rule_with_the_longest_path_is_used() {
        let rules = documented();
        let both = headers(&[("cookie", b"a=1; session_id=s"), ("authorization", b"t"), ("x-user", b"u")]);
        let ttl = |host, path: &str, headers: &HeaderMap| {
            session(&rules, host, path.as_bytes(), headers).map(|session| session.rule.ttl_secs)
        };
        assert_eq!(ttl("a", "/", &both), Some(300));
        assert_eq!(ttl("a", "/apis", &both), Some(300));
        assert_eq!(ttl("a", "/api", &both), Some(600));
        assert_eq!(ttl("api.example.com", "/api/x", &both), Some(60), "the rule names the host");
        let cookie = headers(&[("cookie", b"session_id=s")]);
        assert_eq!(ttl("api.example.com", "/api/x", &cookie), Some(300));
        assert_eq!(ttl("a", "/", &headers(&[("authorization", b"t")])), None);
        assert_eq!(ttl("a", "/", &headers(&[("cookie", b"session_id=")])), None, "an empty value is ignored");
        assert_eq!(ttl("a", "/", &headers(&[("cookie", b"Session_Id=s")])), None);
    }

    /// "Minimum value is 10 seconds."
    #[test]
    fn incomplete_rules_and_short_ttls_have_no_effect() {
        let valid_rule = json!({ "path_prefix": "/", "ttl_seconds": 10, "type": "cookie", "name": "a" });
        let read = |change: serde_json::Value| {
            let mut rule = valid_rule.clone();
            for (key, value) in change.as_object().unwrap() {
                rule[key] = value.clone();
            }
            Rule::read(&rules(json!([rule]))[0]).map(|rule| (rule.ttl_secs, rule.allow_bypass))
        };
        assert_eq!(read(json!({})), Some((10, false)));
        assert_eq!(read(json!({ "allow_bypass": true })), Some((10, true)));
        for wrong in [
            json!({ "ttl_seconds": 9 }),
            json!({ "ttl_seconds": null }),
            json!({ "type": "query" }),
            json!({ "type": null }),
            json!({ "name": "" }),
            json!({ "name": null }),
            json!({ "path_prefix": null }),
            json!({ "path_prefix": "a:80/x" }),
        ] {
            assert_eq!(read(wrong.clone()), None, "{wrong}");
        }
    }

    /// "Caches are not shared between hostnames, even when `path_prefix` doesn't specify a hostname."
    #[test]
    fn sessions_differ_by_host_rule_and_value() {
        let rules = documented();
        let material = |host, path: &str, pairs: &[(&str, &[u8])]| {
            session(&rules, host, path.as_bytes(), &headers(pairs)).unwrap().material
        };
        let one = material("a", "/", &[("cookie", b"session_id=s")]);
        assert_eq!(one, material("a", "/x/y", &[("cookie", b"b=c;session_id=s ; session_id=t")]));
        assert_ne!(one, material("b", "/", &[("cookie", b"session_id=s")]));
        assert_ne!(one, material("a", "/", &[("cookie", b"session_id=\"s\"")]));
        let api = ("authorization", &b"s"[..]);
        let two = ("authorization", &b"t"[..]);
        assert_ne!(one, material("a", "/api", &[api]));
        assert_ne!(material("a", "/api", &[api, two]), material("a", "/api", &[api]));
        assert_ne!(material("a", "/api", &[api, two]), material("a", "/api", &[("authorization", b"st")]));
    }

    proptest! {
        #[test]
        fn sessions_are_equal_only_if_their_values_are_equal(
            one in proptest::collection::vec(any::<u8>(), 0..40),
            two in proptest::collection::vec(any::<u8>(), 0..40),
        ) {
            let rules = documented();
            let material = |value: &[u8]| {
                let value = HeaderValue::from_bytes(value).ok()?;
                let mut map = HeaderMap::new();
                map.insert("authorization", value);
                session(&rules, "a", b"/api", &map).map(|session| session.material)
            };
            if let (Some(first), Some(second)) = (material(&one), material(&two)) {
                prop_assert_eq!(first == second, one == two);
            }
        }

        #[test]
        fn cookie_is_found_among_arbitrary_bytes(
            before in proptest::collection::vec(any::<u8>(), 0..60),
            value in proptest::collection::vec(any::<u8>().prop_filter("no end", |b| *b != b';' && !b.is_ascii_whitespace()), 1..40),
            after in proptest::collection::vec(any::<u8>(), 0..60),
        ) {
            let header = [&before[..], b";sid=", &value, b";", &after].concat();
            let found = cookie(&header, b"sid");
            // `before` may contain a cookie with the same name.
            prop_assert!(found == Some(&value[..]) || cookie(&before, b"sid").is_some());
            prop_assert!(!found.unwrap_or_default().is_empty());
        }
    }
}
