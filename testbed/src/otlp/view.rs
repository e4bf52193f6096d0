//! What a caller sees of a trace: its spans, and its line in a list.

use std::collections::{BTreeMap, BTreeSet};

use skein_api_types::trace::{TraceFilter, TraceSummary};
use skein_model::attr;
use skein_model::event::TraceKind;

use crate::trace::{SpanJson, TraceJson, title};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Viewer {
    Operator,
    /// The holder of a token for these organizations.
    Orgs(BTreeSet<String>),
}

impl Viewer {
    /// A span of Skein that names no organization belongs to that of the span above it. An app can name any span as the
    /// parent of its own, so only those of Skein are followed.
    fn visible<'a>(&self, trace: &'a TraceJson) -> Vec<&'a SpanJson> {
        let Self::Orgs(orgs) = self else { return trace.spans.iter().collect() };
        let of_skein = trace.spans.iter().filter(|span| span.sent_by.is_none());
        let by_id: BTreeMap<&str, &SpanJson> = of_skein.map(|span| (span.span_id.as_str(), span)).collect();
        let is_visible = |span: &&'a SpanJson| {
            let parent = |span: &&'a SpanJson| by_id.get(span.parent_span_id.as_deref()?).copied();
            let mut ancestors = std::iter::successors(Some(*span), parent).take(trace.spans.len());
            // A client can name any parent too, so the search ends at the first span of a request.
            let owner = ancestors.find(|span| span.org.is_some() || span.attributes.contains_key(attr::KIND));
            owner.and_then(|owner| owner.org.as_ref()).is_some_and(|org| orgs.contains(org))
        };
        trace.spans.iter().filter(is_visible).collect()
    }

    /// The part of a trace that the viewer may see; `None` if that is nothing.
    pub fn restrict(&self, trace: TraceJson) -> Option<TraceJson> {
        if *self == Self::Operator {
            return Some(trace);
        }
        let spans: Vec<SpanJson> = self.visible(&trace).into_iter().cloned().collect();
        let is_own = |id: &String| spans.iter().any(|span| span.text(attr::REQUEST_ID) == Some(id));
        let request_ids = trace.request_ids.into_iter().filter(is_own).collect();
        (!spans.is_empty()).then_some(TraceJson {
            trace_id: trace.trace_id,
            request_ids,
            spans,
            dropped_spans: 0,
        })
    }

    /// `None` unless the part that the viewer may see matches the filter.
    pub(super) fn summary(&self, trace: &TraceJson, filter: &TraceFilter) -> Option<TraceSummary> {
        let spans = self.visible(trace);
        let is_part =
            |span: &SpanJson| span.attributes.contains_key(attr::EVENT) && span.parent_span_id.is_some();
        let first = spans.iter().min_by_key(|span| {
            (!span.attributes.contains_key(attr::KIND), is_part(span), span.start_unix_ns)
        })?;
        let kind = first.text(attr::KIND).unwrap_or(TraceKind::Other.as_str());
        // Work that an app goes on with does not make its request slow.
        let end_ns = if first.attributes.contains_key(attr::EVENT) {
            spans.iter().map(|span| span.end_unix_ns).max()?
        } else {
            first.end_unix_ns
        };
        let duration_ns = end_ns.saturating_sub(first.start_unix_ns);
        let failed = spans.iter().any(|span| span.error.is_some());
        let is_match = filter.kind.as_ref().is_none_or(|wanted| wanted == kind)
            && filter
                .app
                .as_deref()
                .is_none_or(|wanted| spans.iter().any(|span| app_of(span) == Some(wanted)))
            && (filter.checks
                || !spans
                    .iter()
                    .min_by_key(|span| (span.parent_span_id.is_some(), span.sent_by.is_some()))
                    .is_some_and(|root| is_check(root)))
            && (failed || !filter.failed)
            && duration_ns / 1_000_000 >= filter.min_ms;
        is_match.then(|| TraceSummary {
            trace_id: trace.trace_id.clone(),
            kind: kind.to_owned(),
            app: app_of(first).map(str::to_owned),
            title: title(first),
            start_unix_ns: first.start_unix_ns,
            duration_ns,
            failed,
            causes: first.links.iter().filter_map(|link| link.cause.clone()).collect(),
        })
    }
}

/// A health check does not pass the proxy, so its trace begins with a span of the app.
fn is_check(span: &SpanJson) -> bool {
    // Many SDKs still use the former name of the attribute.
    let agent = span.text(attr::USER_AGENT).or_else(|| span.text("http.user_agent"));
    span.sent_by.is_some()
        && span.parent_span_id.is_none()
        && agent.is_some_and(|agent| agent.starts_with(attr::CHECK_AGENT))
}

fn app_of(span: &SpanJson) -> Option<&str> {
    span.sent_by.as_deref().or_else(|| span.text(attr::APP))
}

/// Whether the first span of each request has arrived. That of a request with a cause is sent after its other spans.
pub(super) fn has_all_requests(trace: &TraceJson) -> bool {
    let mut decisions = trace.spans.iter().filter(|span| span.sent_by.is_none() && span.name == "route");
    decisions.all(|decision| {
        trace.spans.iter().any(|span| decision.parent_span_id.as_ref() == Some(&span.span_id))
    })
}
