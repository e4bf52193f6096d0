//! A client for the [OCI distribution API](https://github.com/opencontainers/distribution-spec) of other registries.
//!
//! It makes its own connections, because each address has to be checked: that of the registry, of its token service, and
//! of every redirect.

mod connection;
mod login;

use std::collections::BTreeMap;
use std::time::Duration;

use http::header::{ACCEPT, AUTHORIZATION, LOCATION, RANGE, RETRY_AFTER, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderValue, StatusCode};
use serde::{Deserialize, Serialize};
use skein_model::image::Blob;
use url::Url;

pub use self::connection::AddressCheck;
use self::connection::{Connector, Reply};
pub use self::login::Credentials;
use crate::blobs::PartialBlob;
use crate::error::ImageError;
use crate::limits::MAX_DOCUMENT_BYTES;
use crate::manifest::MEDIA_TYPES;
use crate::name::{DOCKER_HUB, ImageName};

const MAX_REDIRECTS: usize = 5;
/// How often a request is sent that fails in a way that can pass.
const MAX_ATTEMPTS: u32 = 4;
const FIRST_PAUSE: Duration = Duration::from_millis(250);
/// A registry that asks for a longer pause has a quota, so the pull fails instead.
const LONGEST_PAUSE: Duration = Duration::from_secs(10);

/// The URLs that are asked instead of registries, by the names of the registries.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(try_from = "BTreeMap<String, String>")]
pub struct Mirrors(BTreeMap<String, String>);

impl Mirrors {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl TryFrom<BTreeMap<String, String>> for Mirrors {
    type Error = String;

    fn try_from(mirrors: BTreeMap<String, String>) -> Result<Self, String> {
        let check = |(registry, url): (String, String)| {
            let name =
                format!("{registry}/x").parse::<ImageName>().ok().filter(|name| name.registry.is_some());
            let name =
                name.ok_or_else(|| format!("{registry:?} is no registry; write for example \"docker.io\""))?;
            match Url::parse(url.trim()) {
                Ok(parsed) if ["http", "https"].contains(&parsed.scheme()) => {
                    Ok((name.host().to_owned(), parsed.into()))
                }
                Ok(_) | Err(_) => {
                    Err(format!("the mirror of {registry} needs a URL that begins with https:// or http://"))
                }
            }
        };
        mirrors.into_iter().map(check).collect::<Result<_, _>>().map(Self)
    }
}

/// One repository of another registry.
pub(crate) struct Remote {
    name: ImageName,
    /// The URL of the repository, with a final slash.
    base: Url,
    connector: Connector,
    credentials: Option<Credentials>,
    authorization: Option<HeaderValue>,
}

impl Remote {
    /// With `check`, only the addresses that it accepts and the operator's mirror are reached.
    pub(crate) fn new(
        name: &ImageName,
        mirrors: &Mirrors,
        credentials: Option<Credentials>,
        check: Option<AddressCheck>,
    ) -> Result<Self, ImageError> {
        let mirror = mirrors.0.get(name.host());
        let host = if name.host() == DOCKER_HUB { "registry-1.docker.io" } else { name.host() };
        let origin = mirror.cloned().unwrap_or_else(|| format!("https://{host}"));
        let base = format!("{}/v2/{}/", origin.trim_end_matches('/').trim_end_matches("/v2"), name.path());
        let base = Url::parse(&base)
            .map_err(|error| ImageError::Invalid(format!("{host} is no registry: {error}")))?;
        let connector = Connector::new(check, mirror.map(|_| base.origin()));
        Ok(Self { name: name.clone(), base, connector, credentials, authorization: None })
    }

    pub(crate) async fn manifest(&mut self, version: &str) -> Result<Vec<u8>, ImageError> {
        let accept = HeaderValue::from_str(&MEDIA_TYPES.join(", ")).ok().map(|types| (ACCEPT, types));
        let reply = self.get(&format!("manifests/{version}"), accept.into_iter().collect()).await?;
        reply.read_to_end(MAX_DOCUMENT_BYTES).await
    }

    /// Appends the rest of a blob. A transfer that breaks is resumed.
    pub(crate) async fn blob(
        &mut self,
        blob: Blob,
        partial: &mut PartialBlob,
        report: &(dyn Fn(u64) + Sync),
    ) -> Result<(), ImageError> {
        let mut idle_attempts = 0;
        while partial.offset() < blob.size {
            let before = partial.offset();
            let range = HeaderValue::from_str(&format!("bytes={before}-")).ok().filter(|_| before > 0);
            let headers = range.map(|range| (RANGE, range)).into_iter().collect();
            let reply = self.get(&format!("blobs/{}", blob.digest), headers).await?;
            let ended = append_body(reply, blob, partial, report).await;
            idle_attempts = if partial.offset() > before { 0 } else { idle_attempts + 1 };
            match ended {
                Err(ImageError::Unavailable(_)) if idle_attempts < 2 => partial.flush().await?,
                // The digest shows whether it was all.
                ended => return ended,
            }
        }
        Ok(())
    }

    /// Returns a successful response. It logs in where the registry asks for that, and retries what can pass.
    async fn get(&mut self, path: &str, headers: HeaderMap) -> Result<Reply, ImageError> {
        let (mut attempts, mut has_logged_in) = (0, false);
        loop {
            let reply = match self.follow(path, &headers).await {
                // As with Docker, a registry on this computer needs no TLS.
                Err(ImageError::Unavailable(_)) if self.is_local() && self.base.scheme() == "https" => {
                    self.base
                        .set_scheme("http")
                        .map_err(|()| ImageError::Invalid("the URL has no host".into()))?;
                    continue;
                }
                reply => reply?,
            };
            let text =
                |name| reply.headers.get(name).and_then(|value| value.to_str().ok()).map(str::to_owned);
            attempts += 1;
            let pause =
                text(RETRY_AFTER).and_then(|seconds| seconds.trim().parse().ok()).map(Duration::from_secs);
            let pause = pause.unwrap_or(FIRST_PAUSE * (1 << attempts));
            let can_pass = reply.status == StatusCode::TOO_MANY_REQUESTS || reply.status.is_server_error();
            match text(WWW_AUTHENTICATE) {
                _ if reply.status.is_success() => return Ok(reply),
                // Also a token that has expired during a long pull.
                Some(challenge)
                    if reply.status == StatusCode::UNAUTHORIZED
                        && !has_logged_in
                        && reply.is_from(&self.base) =>
                {
                    has_logged_in = true;
                    let scope = format!("repository:{}:pull", self.name.path());
                    let login = login::authorize(
                        &self.connector,
                        &self.base,
                        &challenge,
                        &scope,
                        self.credentials.as_ref(),
                    );
                    self.authorization = login.await?;
                }
                _ if can_pass && attempts < MAX_ATTEMPTS && pause <= LONGEST_PAUSE => {
                    tokio::time::sleep(pause).await
                }
                _ => return Err(self.refusal(reply.status)),
            }
        }
    }

    fn is_local(&self) -> bool {
        let host = self.base.host_str().unwrap_or_default().trim_matches(['[', ']']);
        host == "localhost" || host.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_loopback())
    }

    /// Sends one request and follows its redirects. Only the registry itself gets the token.
    async fn follow(&self, path: &str, headers: &HeaderMap) -> Result<Reply, ImageError> {
        let invalid = |reason: &str| ImageError::Invalid(format!("{} sends {reason}", self.name.host()));
        let mut url = self.base.join(path).map_err(|_| invalid("an invalid digest"))?;
        for _ in 0..=MAX_REDIRECTS {
            let mut headers = headers.clone();
            let authorization = self.authorization.clone().filter(|_| url.origin() == self.base.origin());
            headers.extend(authorization.map(|value| (AUTHORIZATION, value)));
            let reply = self.connector.send(&url, headers, None).await?;
            let Some(location) = reply.headers.get(LOCATION).filter(|_| reply.status.is_redirection()) else {
                return Ok(reply);
            };
            let next = location.to_str().ok().and_then(|location| url.join(location).ok());
            let next = next.filter(|next| next.scheme() == "https" || next.scheme() == self.base.scheme());
            url = next.ok_or_else(|| invalid("a redirect to an invalid or unencrypted URL"))?;
        }
        Err(invalid("too many redirects"))
    }

    fn refusal(&self, status: StatusCode) -> ImageError {
        let (name, host) = (&self.name, self.name.host());
        match status.as_u16() {
            401 | 403 if self.credentials.is_some() => ImageError::Denied(format!(
                "{host} refuses your credentials for {name}, or has no such image; renew them with `docker login {host}`"
            )),
            401 | 403 => ImageError::Denied(format!(
                "{host} wants a login for {name}, or has no such image; log in with `docker login {host}`, and pull it \
                 with `skein deploy --image` or `skein machines run --image`"
            )),
            404 => ImageError::NotFound(format!("{host} does not have {name}, or a part of it")),
            429 => ImageError::Unavailable(format!(
                "{host} limits the rate of pulls (429); try later, log in with `docker login {host}`, or set a mirror"
            )),
            _ => ImageError::Unavailable(format!("{host} answers {status} for {name}")),
        }
    }
}

async fn append_body(
    mut reply: Reply,
    blob: Blob,
    partial: &mut PartialBlob,
    report: &(dyn Fn(u64) + Sync),
) -> Result<(), ImageError> {
    // A registry may ignore the range.
    let mut known = if reply.status == StatusCode::PARTIAL_CONTENT { 0 } else { partial.offset() };
    while let Some(bytes) = reply.next().await? {
        let skipped = known.min(bytes.len() as u64);
        known -= skipped;
        partial.append(&bytes[skipped as usize..]).await?;
        if partial.offset() > blob.size {
            partial.discard()?;
            return Err(ImageError::Mismatch(format!(
                "blob {} is longer than its manifest says",
                blob.digest
            )));
        }
        report(partial.offset());
    }
    Ok(())
}
