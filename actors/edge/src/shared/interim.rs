//! Interim responses of Machines, such as `103 Early Hints`, on their way to an HTTP/1.1 client (RFC 9110 section 15.2).
//!
//! hyper's servers cannot send them. So they are encoded here, and the wrapper around the client's connection writes
//! them before the final response.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use http::header::CONTENT_LENGTH;
use http::{HeaderMap, StatusCode};
use skein_routing::headers;

/// The bytes that may wait for a client. Further interim responses are dropped, since the client can do without them.
const MAX_WAITING: usize = 64 << 10;

/// Whether a response with this status is passed on before the final one. `100 Continue` is not: hyper sends its own
/// when the request's body is read.
pub(crate) fn is_interim(status: StatusCode) -> bool {
    status.is_informational() && !matches!(status, StatusCode::CONTINUE | StatusCode::SWITCHING_PROTOCOLS)
}

/// The interim responses that wait for one connection. The task of the connection both adds and takes them, so it
/// needs no wake-up.
#[derive(Debug, Default)]
pub(crate) struct InterimResponses {
    has_waiting: AtomicBool,
    /// The number of the request on its connection, and the encoded responses.
    waiting: Mutex<(u32, Vec<u8>)>,
}

impl InterimResponses {
    /// The sender for the request with this number.
    pub(crate) fn sender(self: &Arc<Self>, request: u32) -> InterimSender {
        InterimSender { responses: Arc::clone(self), request }
    }

    /// Takes the waiting responses, and the number of their request.
    pub(crate) fn take(&self) -> Option<(u32, Vec<u8>)> {
        if !self.has_waiting.load(Ordering::Relaxed) {
            return None;
        }
        self.has_waiting.store(false, Ordering::Relaxed);
        Some(std::mem::take(&mut *self.waiting.lock().unwrap_or_else(PoisonError::into_inner)))
    }
}

/// Adds the interim responses of one request.
#[derive(Debug, Clone)]
pub(crate) struct InterimSender {
    responses: Arc<InterimResponses>,
    request: u32,
}

impl InterimSender {
    /// Queues a response for the client, if [`is_interim`] holds for its status.
    pub(crate) fn send(&self, status: StatusCode, mut fields: HeaderMap) {
        let mut waiting = self.responses.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        if waiting.0 != self.request {
            *waiting = (self.request, Vec::new());
        }
        let bytes = &mut waiting.1;
        if !is_interim(status) || bytes.len() > MAX_WAITING {
            return;
        }
        headers::remove_proxy_headers(&mut fields);
        fields.remove(CONTENT_LENGTH);
        let reason = status.canonical_reason().unwrap_or_default();
        bytes.extend_from_slice(format!("HTTP/1.1 {} {reason}\r\n", status.as_str()).as_bytes());
        for (name, value) in &fields {
            bytes.extend_from_slice(&[name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"].concat());
        }
        bytes.extend_from_slice(b"\r\n");
        self.responses.has_waiting.store(true, Ordering::Relaxed);
    }
}
