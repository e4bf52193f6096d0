//! Connects `object_store` to a bucket, with the HTTP client and the cryptography that the rest of Skein uses.

use std::time::Duration;

use async_trait::async_trait;
use http_body_util::BodyExt as _;
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody,
    HttpService,
};
use object_store::{ClientOptions, RetryConfig};
use skein_api_types::backups::BackupStore;
use skein_http::Body;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for sending a request, which can have a part of 16 MiB, and for the head of its response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(600);

pub(crate) fn bucket(store: &BackupStore, name: &str) -> Result<AmazonS3, String> {
    // Without credentials, the library would ask the metadata service of the server.
    let (Some(id), Some(secret)) = (&store.access_key_id, &store.secret_access_key) else {
        return Err("it needs credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY".into());
    };
    let region = store.region.as_deref().unwrap_or("us-east-1");
    // The library panics at texts that can't be part of a header or a URL.
    let is_word = |text: &str, others: &str| {
        !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || others.contains(c))
    };
    if !is_word(id, "-_.:+=@/") || !is_word(region, "-_") || !is_word(name, "-_.") {
        return Err(
            "the bucket, the region or the id of the access key is empty or has a wrong character".into()
        );
    }
    let retry =
        RetryConfig { max_retries: 4, retry_timeout: Duration::from_secs(60), ..RetryConfig::default() };
    let mut builder = AmazonS3Builder::new().with_bucket_name(name).with_region(region).with_retry(retry);
    if let Some(endpoint) = &store.endpoint {
        let host = ["https://", "http://"].iter().find_map(|scheme| endpoint.strip_prefix(scheme));
        if !host.is_some_and(|host| is_word(host, "-_.:/[]")) || endpoint.parse::<http::Uri>().is_err() {
            return Err(format!("its endpoint is a URL such as https://s3.example.net, unlike {endpoint:?}"));
        }
        builder = builder.with_endpoint(endpoint.trim_end_matches('/')).with_allow_http(true);
    }
    let builder =
        builder.with_access_key_id(id).with_secret_access_key(secret).with_http_connector(Http::new()?);
    builder.build().map_err(|error| error.to_string())
}

#[derive(Debug, Clone)]
struct Http(skein_http::Client);

impl Http {
    /// Trusts the public authorities, and those of the server.
    fn new() -> Result<Self, String> {
        let mut roots = skein_http::public_roots();
        skein_http::add_system_roots(&mut roots)?;
        let options =
            skein_http::ClientOptions { connect_timeout: Some(CONNECT_TIMEOUT), ..Default::default() };
        Ok(Self(skein_http::Client::new(skein_http::trusting(roots), options)))
    }
}

impl HttpConnector for Http {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for Http {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let response = tokio::time::timeout(REQUEST_TIMEOUT, self.0.request(request.map(Body::new))).await;
        let response =
            response.map_err(|error| HttpError::new(HttpErrorKind::Timeout, error))?.map_err(|error| {
                HttpError::new(
                    if error.is_connect() { HttpErrorKind::Connect } else { HttpErrorKind::Request },
                    error,
                )
            })?;
        let broken = |error| HttpError::new(HttpErrorKind::Interrupted, error);
        Ok(response.map(|body| HttpResponseBody::new(body.map_err(broken))))
    }
}
