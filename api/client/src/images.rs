//! The calls for images: those of the OCI distribution API that a push and a download need, and Skein's own.

use std::fmt::Display;

use bytes::Bytes;
use http::Method;
use http::header::LOCATION;
use hyper::body::Incoming;
use serde::de::Error as _;
use skein_api_types::images::{ImageJson, PullImage, PulledImage};
use skein_model::AppName;
use skein_model::image::{Digest, PullProgress};

use crate::call::Call;
use crate::client::Client;
use crate::error::CallError;
use crate::path;

impl Client {
    pub fn images(&self, app: &AppName) -> Call<Vec<ImageJson>> {
        self.get(&path!("/skein/v1/apps/{}/images", app))
    }

    /// Returns when the cluster has the image, which can take as long as a download.
    pub fn pull_image(&self, app: &AppName, request: &PullImage) -> Call<PulledImage> {
        self.post(&path!("/skein/v1/apps/{}/images/pull", app), request)
    }

    pub fn pull_progress(&self, app: &AppName) -> Call<Option<PullProgress>> {
        self.get(&path!("/skein/v1/apps/{}/images/pull", app))
    }

    /// Removes a tag, or the image with a digest.
    pub fn remove_image(&self, app: &AppName, reference: &dyn Display) -> Call<()> {
        self.send(Method::DELETE, &path!("/v2/{}/manifests/{}", app, reference), b"").done()
    }

    /// Fails with 404 unless the app's organization has the blob.
    pub fn find_blob(&self, app: &AppName, digest: Digest) -> Call<()> {
        self.send(Method::HEAD, &path!("/v2/{}/blobs/{}", app, digest), b"").done()
    }

    pub fn manifest(&self, app: &AppName, image: Digest) -> Call<Bytes> {
        let exchange = self.send(Method::GET, &path!("/v2/{}/manifests/{}", app, image), b"");
        exchange.read(|response| Ok(response.body().clone()))
    }

    /// Returns the content of a blob, which is read as it arrives.
    pub async fn blob(&self, app: &AppName, digest: Digest) -> Result<Incoming, CallError> {
        self.open(&path!("/v2/{}/blobs/{}", app, digest)).await
    }

    /// Returns the path of the upload.
    pub fn begin_upload(&self, app: &AppName) -> Call<String> {
        self.send(Method::POST, &path!("/v2/{}/blobs/uploads/", app), b"").read(|response| {
            let location = response.headers().get(LOCATION).and_then(|location| location.to_str().ok());
            location.map(str::to_owned).ok_or_else(|| serde_json::Error::missing_field("Location"))
        })
    }

    pub fn continue_upload(&self, upload: &str, bytes: &[u8]) -> Call<()> {
        self.send(Method::PATCH, upload, bytes).done()
    }

    pub fn finish_upload(&self, upload: &str, digest: Digest) -> Call<()> {
        self.send(Method::PUT, &format!("{upload}?digest={digest}"), b"").done()
    }

    /// `reference` is a tag, or the manifest's digest. Returns when two nodes have the image.
    pub fn put_manifest(&self, app: &AppName, reference: &dyn Display, manifest: &[u8]) -> Call<()> {
        self.send(Method::PUT, &path!("/v2/{}/manifests/{}", app, reference), manifest).done()
    }
}
