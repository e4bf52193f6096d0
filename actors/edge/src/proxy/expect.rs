//! `Expect: 100-continue` (RFC 9110 section 10.1.1): the client sends the body of a request only after `100
//! Continue`. The edge forwards the expectation, so that the app decides.

use std::time::{Duration, Instant};

use http::header::EXPECT;
use http::{HeaderMap, HeaderValue, Request};
use tokio_util::task::TaskTracker;

use crate::body::buffered::{BufferedBody, RequestBody};
use crate::proxy::response_source::AbortOnDrop;

/// The value of `Expect`.
pub(crate) const CONTINUE: HeaderValue = HeaderValue::from_static("100-continue");
/// How long an app may take to decide. Many apps ignore the header and wait for the body.
pub(crate) const DECISION_TIMEOUT: Duration = Duration::from_secs(1);

/// Removes `Expect`, and returns whether the client waits for `100 Continue`.
pub(crate) fn take(headers: &mut HeaderMap) -> bool {
    headers.remove(EXPECT).is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(CONTINUE.as_bytes()))
}

/// Sleeps until `deadline`, or forever if there is none.
pub(crate) async fn sleep_until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline.into()).await,
        None => std::future::pending().await,
    }
}

/// Forwards the expectation to a Machine, and lets the client send its body after [`DECISION_TIMEOUT`] at the latest.
/// Dropping the returned guard cancels the timeout.
pub(crate) fn forward(
    body: &BufferedBody,
    request: &mut Request<RequestBody>,
    tasks: &TaskTracker,
) -> AbortOnDrop {
    request.headers_mut().insert(EXPECT, CONTINUE);
    let allow_continue = body.continue_callback();
    AbortOnDrop(tasks.spawn(async move {
        tokio::time::sleep(DECISION_TIMEOUT).await;
        allow_continue();
    }))
}
