//! The errors of calls, and their messages.

use std::error::Error;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use skein_api_types::ErrorJson;

/// How many characters of a response the error of an internal call quotes.
const MAX_QUOTED: usize = 400;

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// The API refused the call with this HTTP status. The message is the API's own.
    Refused { status: u16, error: String, call: Box<FailedCall> },
    /// There was no complete response.
    Unreachable { source: TransportError, call: Box<FailedCall> },
    /// The response can't be parsed by this version.
    Unreadable { source: serde_json::Error, call: Box<FailedCall> },
}

/// What an error tells about its call.
#[derive(Debug, Clone, Default)]
pub struct FailedCall {
    pub(crate) api: String,
    pub(crate) path: String,
    /// Whether a testbed made the call to one of its nodes. The error then names the URL and gives no advice.
    pub(crate) is_internal: bool,
    /// Whether the client trusts only the CA of one cluster on servers.
    pub(crate) is_pinned: bool,
    /// The beginning of a refusal's body.
    pub(crate) body: String,
}

impl fmt::Display for CallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Refused { call, .. } | Self::Unreachable { call, .. } | Self::Unreadable { call, .. }) =
            self;
        let FailedCall { api, path, is_internal, is_pinned, body } = &**call;
        match (self, is_internal) {
            (Self::Refused { status, error, .. }, false) => write!(f, "{error}{}", hint(*status, error)),
            (Self::Refused { status, .. }, true) => write!(f, "{api}{path} answered {status}: {body}"),
            (Self::Unreachable { source, .. }, false)
                if ErrorChain(source).to_string().contains("certificate") =>
            {
                write!(
                    f,
                    "the certificate of {api} is not trusted; a new cluster, and one with new keys, needs a new `skein login`"
                )
            }
            (Self::Unreachable { .. }, false) if *is_pinned => {
                write!(
                    f,
                    "no node answers, such as that at {api}; do the servers run, and is that port open?"
                )
            }
            (Self::Unreachable { .. }, false) => {
                write!(f, "no answer from {api}; is the cluster running? `skein up` starts one")
            }
            (Self::Unreachable { .. }, true) => write!(f, "no answer from {api}{path}"),
            (Self::Unreadable { .. }, false) => write!(
                f,
                "the answer of {path} can't be read; do the binary and the cluster have the same version?"
            ),
            (Self::Unreadable { .. }, true) => write!(f, "the answer of {api}{path} can't be read"),
        }
    }
}

fn hint(status: u16, error: &str) -> &'static str {
    match status {
        // A testbed accepts only the operator's token, so its message needs no hint about tokens.
        401 if error.contains("the operator's token") => "",
        401 => {
            "; the token is wrong, has expired or was revoked: see `skein tokens create -o ORG`, or SKEIN_API_TOKEN"
        }
        404 if is_unknown_route(error) => {
            "; does the node run an earlier version? `skein node list` shows it"
        }
        _ => "",
    }
}

/// Whether a node lacks a route that all nodes of this version have.
fn is_unknown_route(error: &str) -> bool {
    let call = error.strip_suffix(" not found").and_then(|call| call.split_once(" /skein/v1/"));
    call.is_some_and(|(_, route)| !route.starts_with("testbed"))
}

impl CallError {
    /// Reads an error response of the API.
    pub(crate) fn refused(status: u16, body: &[u8], mut call: Box<FailedCall>) -> Self {
        call.body = String::from_utf8_lossy(body).chars().take(MAX_QUOTED).collect();
        let FailedCall { api, path, is_internal, body: quoted, .. } = &*call;
        let error = match serde_json::from_slice::<ErrorJson>(body) {
            Ok(json) => json.error,
            Err(_) if *is_internal => format!("{api}{path} answered {status}: {quoted}"),
            Err(_) => format!("the API answered {status}"),
        };
        Self::Refused { status, error, call }
    }

    /// The message of the API if it refused the call, or else the error with its causes.
    pub fn message(&self) -> String {
        match self {
            Self::Refused { error, .. } => error.clone(),
            Self::Unreachable { .. } | Self::Unreadable { .. } => ErrorChain(self).to_string(),
        }
    }

    /// Adds the app's name to the error: to the commands that the error recommends, and to the message if the app was
    /// not found.
    #[must_use]
    pub fn about(mut self, app: &str) -> Self {
        if let Self::Refused { status, error, .. } = &mut self {
            *error = match (*status, error.as_str()) {
                (404, "app not found") => format!("there is no app {app}; `skein apps list` shows them"),
                _ => name_app(error, app),
            };
        }
        self
    }

    /// The HTTP status, if the API refused the call.
    pub fn status(&self) -> Option<u16> {
        match self {
            Self::Refused { status, .. } => Some(*status),
            Self::Unreachable { .. } | Self::Unreadable { .. } => None,
        }
    }
}

/// Replaces the placeholder `APP` in the commands that an error recommends, so that they can be pasted.
pub fn name_app(error: &str, app: &str) -> String {
    error.replace("-a APP", &format!("-a {app}"))
}

/// Why a request got no complete response.
#[derive(Debug, thiserror::Error)]
pub enum TransportError {
    /// The connection could not be opened.
    #[error(transparent)]
    Connect(#[from] skein_http::ClientError),
    /// The connection broke.
    #[error(transparent)]
    Broken(#[from] hyper::Error),
    #[error(transparent)]
    Url(#[from] http::Error),
    /// The request timed out.
    #[error("no answer within {} s", .0.as_secs())]
    Late(Duration),
}

/// Why the certificates that a client should trust can't be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("the CA is no certificate in PEM format, as `skein context ca` prints it")]
    NoAuthority,
    /// The file can't be read, or is not PEM.
    #[error("read the certificates of SSL_CERT_FILE, {}", .0.display())]
    Unreadable(PathBuf, #[source] rustls::pki_types::pem::Error),
    /// The file is PEM without a usable certificate.
    #[error("SSL_CERT_FILE, {}, has no valid certificate", .0.display())]
    Empty(PathBuf),
}

/// Displays an error and its causes on one line.
pub struct ErrorChain<'a>(pub &'a dyn Error);

impl fmt::Display for ErrorChain<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)?;
        let mut next = self.0.source();
        while let Some(cause) = next {
            write!(f, ": {cause}")?;
            next = cause.source();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unknown_route_of_a_node_points_to_its_version() {
        assert!(hint(404, "PUT /skein/v1/collector not found").contains("earlier version"));
        assert_eq!(hint(404, "GET /skein/v1/testbed/traces not found"), "");
        assert_eq!(hint(404, "app not found"), "");
    }
}
