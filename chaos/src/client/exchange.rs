//! What came of one request of a scenario, which may take several on the wire.

use skein_model::TraceId;
use tokio::time::Instant;

use super::{Problem, Response, Source};

/// One request on the wire.
#[derive(Debug, Clone)]
pub(crate) struct Hop {
    /// The method and the path.
    pub(crate) request: String,
    pub(crate) is_idempotent: bool,
    pub(crate) trace_id: TraceId,
    pub(crate) sent: Instant,
    /// When the last byte arrived, or the client gave up.
    pub(crate) ended: Instant,
    pub(crate) response: Result<Response, Problem>,
}

/// A request, with the page of its form before it, and the redirects after it.
#[derive(Debug, Clone)]
pub(crate) struct Exchange {
    /// There is at least one.
    pub(crate) hops: Vec<Hop>,
    /// The hop that carries the request itself, after any 307 or 308; `None` if its form was not submitted.
    pub(crate) own: Option<usize>,
    /// Why the form was not submitted, or the last redirect was not followed.
    pub(crate) stopped: Option<String>,
    /// The error messages that the page of the form had before it was submitted.
    pub(crate) earlier_messages: Vec<String>,
}

impl Exchange {
    pub(crate) fn own(&self) -> Option<&Hop> {
        self.hops.get(self.own?)
    }

    pub(crate) fn last(&self) -> &Hop {
        self.hops.last().expect("invariant: an exchange has a hop")
    }

    pub(crate) fn responses(&self) -> impl DoubleEndedIterator<Item = &Response> {
        self.hops.iter().filter_map(|hop| hop.response.as_ref().ok())
    }

    /// Looks in the request's own response, and then in those of its redirects. The latest value of a cookie counts.
    pub(crate) fn take(&self, source: &Source) -> Option<String> {
        if matches!(source, Source::Cookie(_)) {
            return self.responses().rev().find_map(|response| response.take(source));
        }
        let hops = self.hops[self.own?..].iter();
        hops.filter_map(|hop| hop.response.as_ref().ok()).find_map(|response| response.take(source))
    }
}
