//! A client for the [OCI distribution API](https://github.com/opencontainers/distribution-spec) of other registries.
//!
//! It makes its own connections, because each address has to be checked: that of the registry, of its token service, and
//! of every redirect.

mod connection;
mod login;

use std::collections::BTreeMap;
use std::time::Duration;

use http::header::{ACCEPT, AUTHORIZATION, LOCATION, RANGE, RETRY_AFTER, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use serde::{Deserialize, Serialize};
use skein_model::image::{Blob, Digest};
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
/// How often a request is sent that fails in a way that can pass, as by Docker.
const MAX_ATTEMPTS: u32 = 5;
/// The pause after the first failure, which doubles with each further one. A user waits for a name to be resolved, and
/// has more to lose in the middle of a download.
const FIRST_PAUSE_FOR_NAMES: Duration = Duration::from_millis(200);
const FIRST_PAUSE_FOR_BLOBS: Duration = Duration::from_secs(1);
const DIGEST_HEADER: &str = "docker-content-digest";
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
    has_answered: bool,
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
        Ok(Self {
            name: name.clone(),
            base,
            connector,
            credentials,
            authorization: None,
            has_answered: false,
        })
    }

    pub(crate) async fn manifest(&mut self, version: &str) -> Result<Vec<u8>, ImageError> {
        let mut retries = Retries::new(FIRST_PAUSE_FOR_NAMES);
        loop {
            let reply =
                self.request(Method::GET, &format!("manifests/{version}"), accept(), &mut retries).await?;
            match self.accepted(reply)?.read_to_end(MAX_DOCUMENT_BYTES).await {
                Err(ImageError::Unavailable(_)) if retries.wait(None).await => {}
                result => return result,
            }
        }
    }

    /// The digest of a manifest, if the registry tells it without the manifest. Docker Hub counts no pull for this.
    pub(crate) async fn manifest_digest(&mut self, version: &str) -> Result<Option<Digest>, ImageError> {
        let mut retries = Retries::new(FIRST_PAUSE_FOR_NAMES);
        let reply =
            self.request(Method::HEAD, &format!("manifests/{version}"), accept(), &mut retries).await?;
        if [StatusCode::METHOD_NOT_ALLOWED, StatusCode::NOT_IMPLEMENTED].contains(&reply.status) {
            return Ok(None);
        }
        let reply = self.accepted(reply)?;
        Ok(reply.headers.get(DIGEST_HEADER).and_then(|digest| digest.to_str().ok()?.parse().ok()))
    }

    /// Appends the rest of a blob. A transfer that breaks is resumed.
    pub(crate) async fn blob(
        &mut self,
        blob: Blob,
        partial: &mut PartialBlob,
        report: &(dyn Fn(u64) + Sync),
    ) -> Result<(), ImageError> {
        let mut retries = Retries::new(FIRST_PAUSE_FOR_BLOBS);
        while partial.offset() < blob.size {
            let before = partial.offset();
            let range = HeaderValue::from_str(&format!("bytes={before}-")).ok().filter(|_| before > 0);
            let headers = range.map(|range| (RANGE, range)).into_iter().collect();
            let reply =
                self.request(Method::GET, &format!("blobs/{}", blob.digest), headers, &mut retries).await?;
            match append_body(self.accepted(reply)?, blob, partial, report).await {
                Err(ImageError::Unavailable(_)) if partial.offset() > before => {
                    retries = Retries::new(FIRST_PAUSE_FOR_BLOBS);
                    partial.flush().await?;
                }
                Err(ImageError::Unavailable(_)) if retries.wait(None).await => {}
                // The digest shows whether it was all.
                ended => return ended,
            }
        }
        Ok(())
    }

    /// Returns the last response. It retries what can pass: a failed connection, a busy registry and a server's error.
    async fn request(
        &mut self,
        method: Method,
        path: &str,
        headers: HeaderMap,
        retries: &mut Retries,
    ) -> Result<Reply, ImageError> {
        loop {
            let reply = match self.authorized(&method, path, &headers).await {
                Err(ImageError::Unavailable(_)) if retries.wait(None).await => continue,
                reply => reply?,
            };
            let can_pass = reply.status == StatusCode::TOO_MANY_REQUESTS
                || (reply.status.is_server_error() && reply.status != StatusCode::NOT_IMPLEMENTED);
            let seconds =
                reply.headers.get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.trim().parse().ok());
            if !can_pass || !retries.wait(seconds.map(Duration::from_secs)).await {
                return Ok(reply);
            }
        }
    }

    /// Sends a request, and again after a login if the registry asks for one. A token can also expire during a pull.
    async fn authorized(
        &mut self,
        method: &Method,
        path: &str,
        headers: &HeaderMap,
    ) -> Result<Reply, ImageError> {
        let reply = match self.follow(method, path, headers).await {
            // As with Docker, a registry on this host needs no TLS.
            Err(ImageError::Unavailable(_))
                if self.is_local() && self.base.scheme() == "https" && !self.has_answered =>
            {
                self.base
                    .set_scheme("http")
                    .map_err(|()| ImageError::Invalid("the URL has no host".into()))?;
                self.follow(method, path, headers).await?
            }
            reply => reply?,
        };
        self.has_answered = true;
        let challenge = reply.headers.get(WWW_AUTHENTICATE).and_then(|value| value.to_str().ok());
        let (Some(challenge), StatusCode::UNAUTHORIZED, true) =
            (challenge, reply.status, reply.is_from(&self.base))
        else {
            return Ok(reply);
        };
        let scope = format!("repository:{}:pull", self.name.path());
        self.authorization =
            login::authorize(&self.connector, &self.base, challenge, &scope, self.credentials.as_ref())
                .await?;
        self.follow(method, path, headers).await
    }

    fn accepted(&self, reply: Reply) -> Result<Reply, ImageError> {
        if reply.status.is_success() { Ok(reply) } else { Err(self.refusal(reply.status)) }
    }

    fn is_local(&self) -> bool {
        let host = self.base.host_str().unwrap_or_default().trim_matches(['[', ']']);
        host == "localhost" || host.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_loopback())
    }

    /// Sends one request and follows its redirects. Only the registry itself gets the token.
    async fn follow(&self, method: &Method, path: &str, headers: &HeaderMap) -> Result<Reply, ImageError> {
        let invalid = |reason: &str| ImageError::Invalid(format!("{} sends {reason}", self.name.host()));
        let mut url = self.base.join(path).map_err(|_| invalid("an invalid digest"))?;
        for _ in 0..=MAX_REDIRECTS {
            let mut headers = headers.clone();
            let authorization = self.authorization.clone().filter(|_| url.origin() == self.base.origin());
            headers.extend(authorization.map(|value| (AUTHORIZATION, value)));
            let reply = self.connector.send(method.clone(), &url, headers, None).await?;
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
        let name = &self.name;
        let host = self.name.host();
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

/// Counts the failures of one request.
struct Retries {
    failures: u32,
    first_pause: Duration,
}

impl Retries {
    fn new(first_pause: Duration) -> Self {
        Self { failures: 0, first_pause }
    }

    /// Waits for the next attempt, as long as the registry has `asked` if it has. Returns false if there is none.
    async fn wait(&mut self, asked: Option<Duration>) -> bool {
        let pause = asked.unwrap_or(self.first_pause * (1 << self.failures));
        self.failures += 1;
        let has_another = self.failures < MAX_ATTEMPTS && pause <= LONGEST_PAUSE;
        if has_another {
            tokio::time::sleep(pause).await;
        }
        has_another
    }
}

fn accept() -> HeaderMap {
    HeaderValue::from_str(&MEDIA_TYPES.join(", ")).map(|types| (ACCEPT, types)).into_iter().collect()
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
