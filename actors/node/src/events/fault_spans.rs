//! Makes a span for each fault that a request has met at a dependency. The waterfall of a viewer shows the names of spans,
//! but not their links or attributes.

use std::collections::BTreeMap;

use skein_model::event::{DependencyFault, Period, SpanRef};
use skein_model::{AppName, attr};
use skein_telemetry::{Span, SpanKind};

const MAX_SPANS: usize = 8;

/// The children of the span `request`, which has lasted for `time`: one for each dependency and fault, from the first to
/// the last use of the dependency.
pub(super) fn of_request<'a>(
    request: SpanRef,
    time: Period,
    faults: impl Iterator<Item = &'a DependencyFault>,
) -> Vec<Span> {
    let mut spans = BTreeMap::new();
    for fault in faults {
        for used in fault.periods.iter().filter_map(|used| used.intersection(time)) {
            let span = spans
                .entry((&fault.dependency, fault.fault.to))
                .or_insert_with(|| span(request, fault, used));
            span.start_us = span.start_us.min(used.from_us);
            span.end_us = span.end_us.max(used.until_us);
        }
    }

    let mut spans = Vec::from_iter(spans.into_values());
    spans.sort_by_key(|span| span.start_us);
    spans.truncate(MAX_SPANS);
    spans
}

/// The span is no error, because the app may have coped with the fault.
fn span(request: SpanRef, fault: &DependencyFault, used: Period) -> Span {
    let dependency = fault.dependency.as_ref().map_or("outside", AppName::as_str);
    // Viewers cut long names, so this has only the fault that the link's sentence quotes.
    let sentence = &fault.fault.text;
    let quoted = sentence.split('`').nth(1).unwrap_or(sentence);
    Span {
        id: SpanRef { trace_id: request.trace_id, ..skein_events::new_id() },
        parent: Some(request.span_id),
        name: format!("fault at {dependency}: {quoted}"),
        kind: SpanKind::Internal,
        start_us: used.from_us,
        end_us: used.until_us,
        error: None,
        attributes: vec![(attr::MACHINE, fault.machine.to_string().into())],
        links: vec![fault.cause()],
    }
}

#[cfg(test)]
mod tests {
    use skein_model::event::{Link, SpanId};
    use skein_model::{MachineId, OrgId, TraceId};

    use super::*;

    const REQUEST: SpanRef = SpanRef { trace_id: TraceId(1), span_id: SpanId(2) };
    const TIME: Period = Period { from_us: 100, until_us: 200 };

    fn used(dependency: Option<&str>, from_us: u64, until_us: u64) -> DependencyFault {
        let to = SpanRef { trace_id: TraceId(3), span_id: SpanId(4) };
        DependencyFault {
            machine: MachineId::from_bits(1),
            org: OrgId(1.into()),
            dependency: dependency.map(|name| name.parse().unwrap()),
            fault: Link { to, text: "the fault `partition web db,outside`".into() },
            is_momentary: false,
            periods: vec![Period { from_us, until_us }],
        }
    }

    #[test]
    fn each_dependency_has_one_span_for_its_uses_during_the_request() {
        let faults = [
            used(None, 150, 900),
            used(Some("db"), 130, 140),
            used(Some("db"), 110, 120),
            used(Some("cache"), 10, 90),
        ];

        let spans = of_request(REQUEST, TIME, faults.iter());

        assert_eq!(
            Vec::from_iter(spans.iter().map(|span| (span.name.as_str(), span.start_us, span.end_us))),
            [
                ("fault at db: partition web db,outside", 110, 140),
                ("fault at outside: partition web db,outside", 150, 200)
            ]
        );
        assert_eq!((spans[0].id.trace_id, spans[0].parent), (REQUEST.trace_id, Some(REQUEST.span_id)));
    }

    #[test]
    fn spans_of_a_request_are_limited() {
        let faults = Vec::from_iter((0..20).map(|number| used(Some(&format!("db{number}")), 110, 120)));
        assert_eq!(of_request(REQUEST, TIME, faults.iter()).len(), MAX_SPANS);
    }
}
