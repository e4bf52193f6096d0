//! The future of a call's response, and the paths of calls.

use std::fmt::Display;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::Response;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::error::{CallError, FailedCall};

/// Formats a path. Each argument is escaped, so that it stays one segment of the path or one value of the query.
#[macro_export]
macro_rules! path {
    ($format:literal $(, $argument:expr)*) => {
        format!($format $(, $crate::escape(&$argument))*)
    };
}

/// Encodes a string as a single segment of a path.
pub fn escape(text: &dyn Display) -> String {
    const ENCODED: &AsciiSet =
        &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~').remove(b':');
    let text = text.to_string();
    // Segments such as `..` would change the path, so their dots are encoded too.
    let has_only_dots = text.bytes().all(|byte| byte == b'.');
    utf8_percent_encode(&text, if has_only_dots { NON_ALPHANUMERIC } else { ENCODED }).to_string()
}

/// A request on its way, as bytes.
pub(crate) struct Exchange {
    pub(crate) response: Pin<Box<dyn Future<Output = Result<Response<Bytes>, CallError>> + Send>>,
    pub(crate) call: Box<FailedCall>,
}

/// A call whose response is a `T`. It is sent, and its timeout begins, when it is first awaited.
#[must_use = "a call is only sent when it is awaited"]
pub struct Call<T> {
    exchange: Exchange,
    read: fn(&Response<Bytes>) -> serde_json::Result<T>,
}

impl<T> Call<T> {
    pub fn path(&self) -> &str {
        &self.exchange.call.path
    }

    /// Returns the response as it is, with the fields that this version does not know.
    pub fn untyped(self) -> Call<Value> {
        self.exchange.json()
    }

    /// Drops the body of the response, so that the call does not depend on its form.
    pub fn ignore_body(self) -> Call<()> {
        self.exchange.done()
    }

    /// Returns `None` for the status 404.
    ///
    /// # Errors
    /// Every other [`CallError`].
    pub async fn optional(self) -> Result<Option<T>, CallError> {
        match self.await {
            Ok(value) => Ok(Some(value)),
            Err(CallError::Refused { status: 404, .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

impl<T> Future for Call<T> {
    type Output = Result<T, CallError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Poll::Ready(match ready!(self.exchange.response.as_mut().poll(context)) {
            Ok(response) => match (self.read)(&response) {
                Ok(value) => Ok(value),
                Err(source) => Err(CallError::Unreadable { source, call: self.exchange.call.clone() }),
            },
            Err(error) => Err(error),
        })
    }
}

impl Exchange {
    pub(crate) fn read<T>(self, read: fn(&Response<Bytes>) -> serde_json::Result<T>) -> Call<T> {
        Call { exchange: self, read }
    }

    pub(crate) fn json<T: DeserializeOwned>(self) -> Call<T> {
        self.read(parse)
    }

    pub(crate) fn done(self) -> Call<()> {
        self.read(|_| Ok(()))
    }
}

pub(crate) fn parse<T: DeserializeOwned>(response: &Response<Bytes>) -> serde_json::Result<T> {
    // Some calls respond without a body.
    serde_json::from_slice(if response.body().trim_ascii().is_empty() { b"null" } else { response.body() })
}
