//! Sends the requests of `object_store` to the address that the store takes, with a signature for it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use data_encoding::BASE64;
use http::Method;
use http_body_util::BodyExt as _;
use md5::{Digest as _, Md5};
use object_store::ClientOptions;
use object_store::aws::{AwsAuthorizer, AwsCredential};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse,
    HttpService,
};
use tokio::sync::OnceCell;

use super::Http;
use super::address::{Address, Bucket, Verdict};

/// What `object_store` takes for the URL of the bucket. Nothing is sent there.
pub(super) const PLACEHOLDER: &str = "https://bucket.invalid";

#[derive(Debug, Clone)]
pub(super) struct Signer {
    pub(super) http: Http,
    pub(super) bucket: Bucket,
    /// The keys that the credentials may list begin with this. It is encoded for a query.
    pub(super) prefix: String,
    pub(super) credential: Arc<AwsCredential>,
    /// The address that has worked.
    pub(super) address: Arc<OnceCell<Address>>,
    /// Set when a deletion has only hidden an object.
    pub(super) keeps_versions: Arc<AtomicBool>,
}

/// Why no address is known to be right.
enum NoAddress {
    /// The request goes to this one all the same, which gives the store's own words for what is wrong.
    Likeliest(Address),
    Unreachable(HttpError),
}

fn invalid(error: impl std::error::Error + Send + Sync + 'static) -> HttpError {
    HttpError::new(HttpErrorKind::Unknown, error)
}

impl Signer {
    /// `rest` is the path and the query below the bucket.
    async fn sign(
        &self,
        address: &Address,
        rest: &str,
        mut request: HttpRequest,
    ) -> Result<HttpRequest, HttpError> {
        *request.uri_mut() = format!("{}{rest}", address.url).parse().map_err(invalid)?;
        let mut sha256 = ring::digest::Context::new(&ring::digest::SHA256);
        let mut md5 = Md5::new();
        let mut body = request.body().clone();
        while let Some(frame) = body.frame().await.transpose()? {
            if let Some(bytes) = frame.data_ref() {
                sha256.update(bytes);
                md5.update(bytes);
            }
        }
        // A bucket with Object Lock takes no upload without a checksum, and this is the one that all stores know.
        if request.method() == Method::PUT {
            request
                .headers_mut()
                .insert("content-md5", BASE64.encode(&md5.finalize()).parse().map_err(invalid)?);
        }
        let authorizer = AwsAuthorizer::new(&self.credential, "s3", &address.region);
        authorizer.try_authorize(&mut request, Some(sha256.finish().as_ref())).map_err(invalid)?;
        Ok(request)
    }

    async fn try_address(&self, address: &Address) -> Result<Verdict, HttpError> {
        let query = format!("?list-type=2&max-keys=1&prefix={}", self.prefix);
        let request = self.sign(address, &query, HttpRequest::new(HttpRequestBody::empty())).await?;
        let (head, body) = self.http.send(request).await?.into_parts();
        let body = body.bytes().await?;
        Ok(Verdict::of(address, head.status, &head.headers, &String::from_utf8_lossy(&body)))
    }

    async fn find_address(&self) -> Result<Address, NoAddress> {
        let mut addresses = self.bucket.addresses(None);
        let mut is_redirected = false;
        let mut likeliest = 0;
        let mut index = 0;
        while let Some(address) = addresses.get(index) {
            match self.try_address(address).await {
                Ok(Verdict::Right) => return Ok(address.clone()),
                Ok(Verdict::Unknown) => return Err(NoAddress::Likeliest(address.clone())),
                Ok(Verdict::Region(region)) if !is_redirected => {
                    is_redirected = true;
                    addresses = self.bucket.addresses(Some(&region));
                    continue;
                }
                Ok(Verdict::NeedsHostName) => likeliest = addresses.len() - 1,
                Ok(Verdict::Region(_) | Verdict::Refused) => {}
                Err(error) if index == likeliest => return Err(NoAddress::Unreachable(error)),
                Err(error) => tracing::debug!(%error, "the bucket has no host name of its own"),
            }
            index += 1;
        }
        Err(NoAddress::Likeliest(addresses.swap_remove(likeliest)))
    }
}

impl HttpConnector for Signer {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for Signer {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let address = match self.address.get_or_try_init(|| self.find_address()).await.cloned() {
            Ok(address) | Err(NoAddress::Likeliest(address)) => address,
            Err(NoAddress::Unreachable(error)) => return Err(error),
        };
        let target = request.uri().path_and_query().map_or("", |target| target.as_str());
        // The bucket itself has no final slash if it is in the path.
        let rest = target.strip_prefix("/?").map_or_else(|| target.to_owned(), |query| format!("?{query}"));
        let is_deletion = request.method() == Method::DELETE;
        let response = self.http.send(self.sign(&address, &rest, request).await?).await?;
        if is_deletion && response.headers().get("x-amz-delete-marker").is_some_and(|value| value == "true") {
            self.keeps_versions.store(true, Ordering::Relaxed);
        }
        Ok(response)
    }
}
