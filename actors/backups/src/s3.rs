//! Connects `object_store` to a bucket, with the HTTP client and the cryptography that the rest of Skein uses.

mod address;
mod signer;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use futures_util::stream;
use http::StatusCode;
use http_body_util::{BodyExt as _, StreamBody};
use object_store::RetryConfig;
use object_store::aws::{AmazonS3, AmazonS3Builder, AwsCredential};
use object_store::client::{HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use skein_api_types::backups::BackupStore;
use skein_http::{Body, Proxies};
use tokio::time::timeout;

use self::address::{Bucket, is_word};
use self::signer::Signer;
use crate::error::BackupError;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for sending a request, which can have a part of 16 MiB, and for the head of its response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a download may stall.
const READ_TIMEOUT: Duration = Duration::from_secs(120);
/// A store that has accepted none of this many connections is down, and not busy.
const FIRST_CONNECTIONS: u32 = 4;

/// For how long a request is repeated.
#[derive(Debug, Clone, Copy)]
pub(crate) enum RetryLimit {
    /// A person waits for a short answer.
    Seconds,
    /// Stores answer `503 SlowDown` for minutes by design.
    Minutes,
}

/// `keeps_versions` is set when the bucket answers that it has only hidden an object that was to be deleted.
pub(crate) fn bucket(
    store: &BackupStore,
    (name, prefix): (&str, &str),
    patience: RetryLimit,
    keeps_versions: Arc<AtomicBool>,
) -> Result<AmazonS3, BackupError> {
    let unusable = |reason: &str| BackupError::unusable(store, reason);
    let (Some(id), Some(secret)) = (&store.access_key_id, &store.secret_access_key) else {
        return Err(unusable("it needs credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"));
    };
    // The library panics at strings that can't be part of a header or a URL.
    let is_region_valid = store.region.as_ref().is_none_or(|region| is_word(region, "-_"));
    if !is_word(id, "-_.:+=@/") || !is_region_valid || !is_word(name, "-_.") {
        return Err(unusable(
            "the bucket, the region or the id of the access key is empty or has a wrong character",
        ));
    }
    if let Some(endpoint) = &store.endpoint {
        let host = ["https://", "http://"].iter().find_map(|scheme| endpoint.strip_prefix(scheme));
        if !host.is_some_and(|host| is_word(host, "-_.:/[]")) || endpoint.parse::<http::Uri>().is_err() {
            return Err(unusable(&format!(
                "its endpoint is a URL such as https://s3.example.net, unlike {endpoint:?}"
            )));
        }
    }
    if store.session_token.as_ref().is_some_and(|token| !token.bytes().all(|byte| byte.is_ascii_graphic())) {
        return Err(unusable("its session token has a wrong character"));
    }
    let endpoint = store.endpoint.as_ref().map(|endpoint| endpoint.trim_end_matches('/').to_owned());
    let credential =
        AwsCredential { key_id: id.clone(), secret_key: secret.clone(), token: store.session_token.clone() };
    let directory = if prefix.is_empty() { String::new() } else { format!("{prefix}/") };
    let signer = Signer {
        http: Http::new(store)?,
        bucket: Bucket { name: name.to_owned(), endpoint, region: store.region.clone() },
        prefix: utf8_percent_encode(&directory, NON_ALPHANUMERIC).to_string(),
        credential: Arc::new(credential),
        address: Arc::default(),
        keeps_versions,
    };
    let retry_timeout = Duration::from_secs(match patience {
        RetryLimit::Seconds => 10,
        RetryLimit::Minutes => 600,
    });
    AmazonS3Builder::new()
        .with_bucket_name(name)
        .with_endpoint(signer::PLACEHOLDER)
        .with_virtual_hosted_style_request(true)
        .with_skip_signature(true)
        // Without credentials, the library would make a client for the metadata service of the server.
        .with_access_key_id(id)
        .with_secret_access_key(secret)
        // Google Cloud Storage deletes only one object with each request.
        .with_disable_bulk_delete(true)
        .with_retry(RetryConfig { max_retries: usize::MAX, retry_timeout, ..RetryConfig::default() })
        .with_http_connector(signer)
        .build()
        .map_err(|error| BackupError::unusable(store, error))
}

#[derive(Debug, Clone)]
struct Http {
    client: skein_http::Client,
    /// How many more connections may fail.
    tolerated: Arc<AtomicU32>,
}

impl Http {
    /// Trusts the public CAs, and those of the server.
    fn new(store: &BackupStore) -> Result<Self, BackupError> {
        let mut roots = skein_http::public_roots();
        skein_http::add_system_roots(&mut roots).map_err(|error| BackupError::unusable(store, error))?;
        let options = skein_http::ClientOptions {
            connect_timeout: Some(CONNECT_TIMEOUT),
            proxies: Proxies::from_environment(),
            ..Default::default()
        };
        let client = skein_http::Client::new(skein_http::trusting(roots), options);
        Ok(Self { client, tolerated: Arc::new(FIRST_CONNECTIONS.into()) })
    }

    /// The library repeats requests unless the kind is unknown.
    fn failed(&self, error: skein_http::ClientError) -> HttpError {
        let counted =
            self.tolerated.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1));
        HttpError::new(if counted.is_ok() { HttpErrorKind::Request } else { HttpErrorKind::Unknown }, error)
    }

    async fn send(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let timed_out = |error| HttpError::new(HttpErrorKind::Timeout, error);
        let response = timeout(REQUEST_TIMEOUT, self.client.request(request.map(Body::new))).await;
        let response = response.map_err(timed_out)?.map_err(|error| self.failed(error))?;
        self.tolerated.store(u32::MAX, Ordering::Relaxed);
        if response.status() == StatusCode::INSUFFICIENT_STORAGE {
            return Err(HttpError::new(
                HttpErrorKind::Unknown,
                std::io::Error::other("it is full (status 507)"),
            ));
        }
        Ok(response.map(|body| {
            let frames = stream::try_unfold(body, move |mut body| async move {
                let frame = timeout(READ_TIMEOUT, body.frame()).await.map_err(timed_out)?.transpose();
                let frame = frame.map_err(|error| HttpError::new(HttpErrorKind::Interrupted, error))?;
                Ok(frame.map(|frame| (frame, body)))
            });
            HttpResponseBody::new(StreamBody::new(frames))
        }))
    }
}
