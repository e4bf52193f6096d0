//! A client for a node's API.

use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use skein_api_types::NodeJson;

use crate::testbed::ErrorChain;

/// Calls the API of nodes with the operator's token.
#[derive(Debug, Clone)]
pub struct NodeClient {
    http: reqwest::Client,
    token: String,
}

/// The reasons why an API call fails.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// The node returned an error.
    #[error("{url} answered {status}: {error}")]
    Refused {
        url: String,
        /// The HTTP status.
        status: u16,
        /// The error message in the response.
        error: String,
    },
    /// The node did not answer in time or could not be reached.
    #[error("no answer from {url}")]
    Unreachable {
        url: String,
        #[source]
        source: reqwest::Error,
    },
    /// The response is not JSON of the expected form.
    #[error("the answer of {url} can't be read")]
    Unreadable {
        url: String,
        #[source]
        source: serde_json::Error,
    },
}

impl CallError {
    /// Returns the error message of the API if the node refused the call, or the error with its causes.
    pub fn message(&self) -> String {
        #[derive(Deserialize)]
        struct Body {
            error: String,
        }
        match self {
            Self::Refused { error, .. } => match serde_json::from_str(error) {
                Ok(Body { error }) => error,
                Err(_) => self.to_string(),
            },
            Self::Unreachable { .. } | Self::Unreadable { .. } => ErrorChain(self).to_string(),
        }
    }
}

impl NodeClient {
    /// Returns a client with this token. It ignores the proxy settings of the environment, because nodes
    /// listen on loopback.
    ///
    /// # Errors
    /// If the HTTP library cannot be initialized.
    pub fn new(token: String) -> Result<Self, CallError> {
        let http = reqwest::Client::builder().no_proxy().build();
        let http =
            http.map_err(|source| CallError::Unreachable { url: "the HTTP library".into(), source })?;
        Ok(Self { http, token })
    }

    /// Returns all nodes, as seen by the node with the API address `api`.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn nodes(&self, api: &str, timeout: Duration) -> Result<Vec<NodeJson>, CallError> {
        self.get(&format!("{api}/skein/v1/nodes"), timeout).await
    }

    /// Sends a GET request and parses the JSON response.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn get<T: DeserializeOwned>(&self, url: &str, timeout: Duration) -> Result<T, CallError> {
        self.call(reqwest::Method::GET, url, None::<&()>, timeout).await
    }

    /// Sends a POST request and parses the JSON response.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn post<T: DeserializeOwned>(
        &self,
        url: &str,
        body: &impl Serialize,
        timeout: Duration,
    ) -> Result<T, CallError> {
        self.call(reqwest::Method::POST, url, Some(body), timeout).await
    }

    /// Sends a PUT request and ignores the response body, which must be empty or JSON.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn put(&self, url: &str, body: &impl Serialize, timeout: Duration) -> Result<(), CallError> {
        self.call::<serde_json::Value>(reqwest::Method::PUT, url, Some(body), timeout).await.map(drop)
    }

    /// Sends a DELETE request and ignores the response body.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn delete(&self, url: &str, timeout: Duration) -> Result<(), CallError> {
        self.send(reqwest::Method::DELETE, url, None::<&()>, timeout).await.map(drop)
    }

    /// Sends a GET request and returns the response as text.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn text(&self, url: &str, timeout: Duration) -> Result<String, CallError> {
        let bytes = self.send(reqwest::Method::GET, url, None::<&()>, timeout).await?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    async fn call<T: DeserializeOwned>(
        &self,
        method: reqwest::Method,
        url: &str,
        body: Option<&impl Serialize>,
        timeout: Duration,
    ) -> Result<T, CallError> {
        let bytes = self.send(method, url, body, timeout).await?;
        // Some calls return an empty body.
        let bytes: &[u8] = if bytes.trim_ascii().is_empty() { b"null" } else { &bytes };
        serde_json::from_slice(bytes).map_err(|source| CallError::Unreadable { url: url.to_owned(), source })
    }

    async fn send(
        &self,
        method: reqwest::Method,
        url: &str,
        body: Option<&impl Serialize>,
        timeout: Duration,
    ) -> Result<Bytes, CallError> {
        let unreachable = |source| CallError::Unreachable { url: url.to_owned(), source };
        let mut request = self.http.request(method, url).bearer_auth(&self.token).timeout(timeout);
        if let Some(body) = body {
            request = request.json(body);
        }
        let response = request.send().await.map_err(unreachable)?;
        let status = response.status();
        let bytes = response.bytes().await.map_err(unreachable)?;
        if !status.is_success() {
            let error = String::from_utf8_lossy(&bytes).chars().take(400).collect();
            return Err(CallError::Refused { url: url.to_owned(), status: status.as_u16(), error });
        }
        Ok(bytes)
    }
}
