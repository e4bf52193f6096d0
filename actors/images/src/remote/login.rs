//! Answers the challenge of a registry: with a password, or with a
//! [token](https://distribution.github.io/distribution/spec/auth/token/) from the service that the challenge names.

use std::fmt;

use data_encoding::BASE64;
use http::HeaderValue;
use http::Method;
use http::header::AUTHORIZATION;
use serde::{Deserialize, Serialize};
use url::{Url, form_urlencoded};

use super::connection::Connector;
use crate::error::ImageError;

const MAX_TOKEN_BYTES: u64 = 1 << 20;

/// A user's credentials for a registry. No node stores them.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credentials {
    /// `None` if the secret is an identity token.
    pub username: Option<String>,
    pub secret: String,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Credentials")
    }
}

impl Credentials {
    fn basic(&self) -> Option<HeaderValue> {
        let pair = format!("{}:{}", self.username.as_ref()?, self.secret);
        HeaderValue::from_str(&format!("Basic {}", BASE64.encode(pair.as_bytes()))).ok()
    }
}

/// The value of `Authorization` for the next requests; `None` if the credentials get none.
pub(super) async fn authorize(
    connector: &Connector,
    registry: &Url,
    challenge: &str,
    scope: &str,
    credentials: Option<&Credentials>,
) -> Result<Option<HeaderValue>, ImageError> {
    let basic = credentials.and_then(Credentials::basic);
    if !challenge.to_ascii_lowercase().starts_with("bearer ") {
        return Ok(basic);
    }
    let realm = parameter(challenge, "realm").and_then(|realm| Url::parse(realm).ok());
    let mut realm =
        realm.filter(|realm| realm.scheme() == "https" || realm.scheme() == registry.scheme()).ok_or_else(
            || ImageError::Invalid("the registry names no token service, or one without TLS".into()),
        )?;
    let mut fields = vec![("scope", parameter(challenge, "scope").unwrap_or(scope))];
    fields.extend(parameter(challenge, "service").map(|service| ("service", service)));
    let form = match credentials {
        Some(Credentials { username: None, secret }) => {
            fields.extend([
                ("grant_type", "refresh_token"),
                ("client_id", "skein"),
                ("refresh_token", secret),
            ]);
            Some(form_urlencoded::Serializer::new(String::new()).extend_pairs(fields).finish())
        }
        Some(_) | None => {
            realm.query_pairs_mut().extend_pairs(fields);
            None
        }
    };
    let method = if form.is_some() { Method::POST } else { Method::GET };
    let reply = connector
        .send(method, &realm, basic.map(|basic| (AUTHORIZATION, basic)).into_iter().collect(), form)
        .await?;
    if matches!(reply.status.as_u16(), 400..=404) {
        return Ok(None);
    } else if !reply.status.is_success() {
        return Err(ImageError::Unavailable(format!(
            "the token service of the registry answers {}",
            reply.status
        )));
    }
    let answer: serde_json::Value = serde_json::from_slice(&reply.read_to_end(MAX_TOKEN_BYTES).await?)
        .map_err(|_| {
            ImageError::Invalid("the token service of the registry does not answer with JSON".into())
        })?;
    let token = ["token", "access_token"].into_iter().find_map(|member| answer[member].as_str());
    Ok(token.and_then(|token| HeaderValue::from_str(&format!("Bearer {token}")).ok()))
}

/// A parameter of a challenge such as `Bearer realm="https://a",scope="b,c"`.
fn parameter<'a>(challenge: &'a str, name: &str) -> Option<&'a str> {
    let mut rest = challenge.split_once(' ')?.1;
    loop {
        let (key, after) = rest.split_once('=')?;
        let (value, after) = match after.strip_prefix('"') {
            Some(quoted) => quoted.split_once('"')?,
            None => after.split_once(',').unwrap_or((after, "")),
        };
        if key.trim_matches([' ', ',']).eq_ignore_ascii_case(name) {
            return Some(value);
        }
        rest = after;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_may_be_quoted_and_contain_commas() {
        let challenge = r#"Bearer Realm="https://a/t?x=1", service=b,scope="repository:c:pull,push""#;
        let values = ["realm", "service", "scope", "x"].map(|name| parameter(challenge, name));
        assert_eq!(values, [Some("https://a/t?x=1"), Some("b"), Some("repository:c:pull,push"), None]);
    }
}
