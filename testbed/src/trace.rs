//! Shows a trace as a text tree with durations.

use std::collections::{BTreeMap, BTreeSet};

pub use skein_api_types::trace::{EventJson, LinkJson, SpanJson, TraceJson};
use skein_model::attr;

/// The width of the duration bars, in characters.
const BAR_WIDTH: usize = 32;

/// Returns the tree as text. Each span has one line with its start relative to the first span, and a bar
/// for its duration. Lines have no trailing spaces.
pub fn render(trace: &TraceJson) -> Vec<String> {
    let begin = trace.spans.iter().map(|span| span.start_unix_ns).min().unwrap_or_default();
    let end = trace.spans.iter().map(|span| span.end_unix_ns).max().unwrap_or_default().max(begin);
    let rows = rows(&trace.spans);
    let label = |row: &Row<'_>| format!("{}{}", row.branch, describe(row.span));
    let max_width =
        |texts: &mut dyn Iterator<Item = String>| texts.map(|t| t.chars().count()).max().unwrap_or(0);
    let location_width = max_width(&mut trace.spans.iter().map(location)).max(5);
    let label_width = max_width(&mut rows.iter().map(label)).max(4);

    let mut lines = vec![heading(trace, end - begin)];
    lines.push(format!("{:>10}  {:>10}  {:<location_width$}  SPAN", "START", "TOOK", "WHERE"));
    for row in &rows {
        let span = row.span;
        let at = span.start_unix_ns - begin;
        let duration = span.end_unix_ns.saturating_sub(span.start_unix_ns);
        let bar = bar(at, duration, end - begin);
        let at = millis(at);
        let duration = millis(duration);
        let location = location(span);
        let label = label(row);
        lines.push(format!(
            "{at:>10}  {duration:>10}  {location:<location_width$}  {label:<label_width$}  {bar}"
        ));
        // The causes follow below the tree.
        for event in span.events.iter().filter(|event| !event.attributes.contains_key(attr::CAUSE)) {
            let at = millis(event.unix_ns.saturating_sub(begin));
            let prefix = row.below.clone();
            lines.push(format!(
                "{at:>10}  {:>10}  {:<location_width$}  {prefix}· {}",
                "",
                "",
                printable(&event.name, 80)
            ));
        }
    }
    for link in trace.spans.iter().flat_map(|span| &span.links) {
        let line = link
            .cause
            .as_ref()
            .map(|cause| format!("cause: {} (trace {})", printable(cause, 600), link.trace_id));
        if let Some(line) = line
            && !lines.contains(&line)
        {
            lines.push(line);
        }
    }
    if trace.dropped_spans > 0 {
        lines.push(format!("{} more spans were not kept", trace.dropped_spans));
    }
    if !trace.is_connected() {
        lines.push("some spans of this trace are missing: their parents did not arrive".into());
    }
    lines.into_iter().map(|line| line.trim_end().to_owned()).collect()
}

/// The node of a span of Skein, and the service of any other.
fn location(span: &SpanJson) -> String {
    match (&span.sent_by, &span.instance) {
        (None, Some(instance)) => printable(instance, 40),
        _ => printable(&span.service, 40),
    }
}

/// Received text must not contain control characters, which could move the cursor of a terminal.
fn printable(text: &str, max_chars: usize) -> String {
    text.chars().take(max_chars).map(|letter| if letter.is_control() { '\u{fffd}' } else { letter }).collect()
}

/// What a span is about, in a few words.
pub(crate) fn title(span: &SpanJson) -> String {
    if let Some(event) = span.text(attr::EVENT) {
        return printable(event, 200);
    }
    let mut keys = vec![
        attr::PATH,
        attr::STATUS,
        attr::DNS_QUESTION_NAME,
        attr::DNS_TYPE,
        attr::DNS_RESULT,
        attr::ERROR_CODE,
    ];
    if !span.attributes.contains_key(attr::PATH) {
        keys.insert(0, attr::SERVER_PORT);
    }
    let values = keys.into_iter().filter_map(|key| span.attributes.get(key));
    let words = values.map(|value| value.as_str().map_or_else(|| value.to_string(), str::to_owned));
    printable(&[span.name.clone()].into_iter().chain(words).collect::<Vec<_>>().join(" "), 200)
}

fn heading(trace: &TraceJson, duration: u64) -> String {
    let count = trace.spans.len();
    let spans = if count == 1 { "1 span".to_owned() } else { format!("{count} spans") };
    let mut parts = vec![format!("trace {}", trace.trace_id)];
    match trace.request_ids.as_slice() {
        [] => {}
        [only] => parts.push(format!("request {only}")),
        many => parts.push(format!("{} requests", many.len())),
    }
    parts.push(spans);
    parts.push(millis(duration));
    parts.join("  ")
}

struct Row<'a> {
    /// The prefix of the span's own line.
    branch: String,
    /// The prefix of the lines below it.
    below: String,
    span: &'a SpanJson,
}

/// Returns the spans depth first, with the children of a span ordered by time. A span whose parent is
/// missing is a root.
fn rows(spans: &[SpanJson]) -> Vec<Row<'_>> {
    let known: BTreeSet<&str> = spans.iter().map(|span| span.span_id.as_str()).collect();
    let mut children: BTreeMap<Option<&str>, Vec<&SpanJson>> = BTreeMap::new();
    for span in spans {
        let parent = span.parent_span_id.as_deref().filter(|parent| known.contains(parent));
        children.entry(parent).or_default().push(span);
    }
    for siblings in children.values_mut() {
        siblings.sort_by_key(|span| (span.start_unix_ns, span.end_unix_ns, span.span_id.as_str()));
    }
    // Received spans can form a cycle. Each span is shown once.
    let mut visited = BTreeSet::new();
    let mut rows = Vec::new();
    let roots = children.get(&None).cloned().unwrap_or_default();
    let starts = roots.into_iter().chain(spans.iter());
    for start in starts {
        let mut stack = vec![(start, String::new(), String::new())];
        while let Some((span, branch, below)) = stack.pop() {
            if !visited.insert(span.span_id.as_str()) {
                continue;
            }
            let child_spans =
                children.get(&Some(span.span_id.as_str())).map(Vec::as_slice).unwrap_or_default();
            for (index, child) in child_spans.iter().enumerate().rev() {
                let (own_branch, continuation) =
                    if index + 1 == child_spans.len() { ("└─ ", "   ") } else { ("├─ ", "│  ") };
                stack.push((child, format!("{below}{own_branch}"), format!("{below}{continuation}")));
            }
            rows.push(Row { branch, below, span });
        }
    }
    rows
}

/// The attributes that are shown, in this order.
const SHOWN_ATTRIBUTES: [(&str, &str); 20] = [
    (attr::METHOD, ""),
    (attr::PATH, ""),
    (attr::STATUS, ""),
    (attr::DNS_QUESTION_NAME, ""),
    (attr::DNS_TYPE, ""),
    (attr::DNS_RESULT, ""),
    (attr::APP, "app"),
    (attr::ROUTE_REASON, "reason"),
    (attr::ROUTE_CANDIDATES, "candidates"),
    (attr::MACHINE, "machine"),
    (attr::REPLAY_KIND, "replay"),
    (attr::REPLAY_HOP, "hop"),
    (attr::REPLAY_FORM, "form"),
    (attr::REPLAY_TIMEOUT, "timeout_ms"),
    (attr::REPLAY_FALLBACK, "fallback"),
    (attr::REPLAY_FAILED, "replay_failed"),
    (attr::PREFERRED_MISSED, "missed"),
    (attr::RESEND, "resend"),
    (attr::ERROR_CODE, "code"),
    (attr::ERROR_TYPE, "error"),
];

fn describe(span: &SpanJson) -> String {
    let mut text = printable(&span.name, 120);
    let mut error = span.error.as_deref();
    let mut shown = &SHOWN_ATTRIBUTES[..];
    if let Some(event) = span.text(attr::EVENT) {
        text = format!("{text}: {event}");
        shown = &[];
    }
    for &(key, short) in shown {
        let Some(value) = span.attributes.get(key) else { continue };
        let value = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        // The name of a request's span is its method.
        if key == attr::METHOD && span.name.contains(&value) {
            continue;
        }
        if key == attr::ERROR_TYPE {
            error = error.filter(|message| !message.is_empty() && *message != value);
        }
        text.push(' ');
        if !short.is_empty() {
            text.push_str(short);
            text.push('=');
        }
        text.extend(value.chars().take(80));
    }
    if let Some(message) = error {
        let message: String = message.chars().take(120).collect();
        text.push_str(if message.is_empty() { " failed" } else { " failed: " });
        text.push_str(&message);
    }
    printable(&text, usize::MAX)
}

fn millis(ns: u64) -> String {
    format!("{:.1} ms", ns as f64 / 1e6)
}

fn bar(start: u64, duration: u64, total: u64) -> String {
    let scale = |ns: u64| {
        if total == 0 { 0 } else { (u128::from(ns) * BAR_WIDTH as u128 / u128::from(total)) as usize }
    };
    let from = scale(start).min(BAR_WIDTH - 1);
    let to = scale(start.saturating_add(duration)).clamp(from + 1, BAR_WIDTH);
    format!("│{}{}{}│", " ".repeat(from), "█".repeat(to - from), " ".repeat(BAR_WIDTH - to))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn span(id: &str, parent: Option<&str>, name: &str, from_ms: u64, to_ms: u64) -> SpanJson {
        SpanJson {
            span_id: id.into(),
            parent_span_id: parent.map(str::to_owned),
            name: name.into(),
            kind: "internal".into(),
            service: "skein".into(),
            instance: Some("iad-1".into()),
            start_unix_ns: 1_000_000_000 + from_ms * 1_000_000,
            end_unix_ns: 1_000_000_000 + to_ms * 1_000_000,
            ..SpanJson::default()
        }
    }

    fn with_attributes(mut span: SpanJson, attributes: &[(&str, Value)]) -> SpanJson {
        span.attributes.extend(attributes.iter().map(|(key, value)| ((*key).to_owned(), value.clone())));
        span
    }

    fn trace(spans: Vec<SpanJson>) -> TraceJson {
        TraceJson {
            trace_id: "0af7651916cd43dd8448eb211c80319c".into(),
            request_ids: vec!["01JNRQ9VVKJ7HZFMJWJB3M3RYN-iad".into()],
            spans,
            dropped_spans: 0,
        }
    }

    /// A request with its edge, routing decision, hop and Machine, as one tree.
    #[test]
    fn trace_is_rendered_as_a_tree_ordered_by_time() {
        let at_lhr = |span: SpanJson| SpanJson { instance: Some("lhr-1".into()), ..span };
        let spans = vec![
            at_lhr(with_attributes(
                span("d", Some("c"), "GET", 42, 80),
                &[(attr::MACHINE, json!("0123456789abcd"))],
            )),
            span("c", Some("a"), "backhaul", 2, 90),
            with_attributes(
                span("b", Some("a"), "route", 1, 2),
                &[(attr::ROUTE_REASON, json!("nearest")), (attr::ROUTE_CANDIDATES, json!(3))],
            ),
            with_attributes(
                span("a", Some("remote"), "GET", 0, 100),
                &[(attr::METHOD, json!("GET")), (attr::STATUS, json!(200))],
            ),
        ];
        let lines = render(&trace(spans));
        assert_eq!(
            lines,
            [
                "trace 0af7651916cd43dd8448eb211c80319c  request 01JNRQ9VVKJ7HZFMJWJB3M3RYN-iad  4 spans  100.0 ms",
                "     START        TOOK  WHERE  SPAN",
                "    0.0 ms    100.0 ms  iad-1  GET 200                               │████████████████████████████████│",
                "    1.0 ms      1.0 ms  iad-1  ├─ route reason=nearest candidates=3  │█                               │",
                "    2.0 ms     88.0 ms  iad-1  └─ backhaul                           │████████████████████████████    │",
                "   42.0 ms     38.0 ms  lhr-1     └─ GET machine=0123456789abcd      │             ████████████       │",
            ]
        );
    }

    #[test]
    fn trace_is_connected_if_only_the_roots_parent_is_missing() {
        let child = span("b", Some("a"), "b", 0, 1);
        assert!(!trace(vec![]).is_connected());
        assert!(trace(vec![span("a", None, "a", 0, 1), child.clone()]).is_connected());
        assert!(trace(vec![span("a", Some("remote"), "a", 0, 1), child.clone()]).is_connected());
        let orphan = span("d", Some("c"), "d", 0, 1);
        assert!(!trace(vec![span("a", None, "a", 0, 1), child, orphan]).is_connected());
    }

    #[test]
    fn spans_in_a_cycle_are_shown_once() {
        let lines = render(&trace(vec![span("a", Some("b"), "x", 0, 1), span("b", Some("a"), "y", 0, 1)]));
        assert_eq!(lines.iter().filter(|line| line.contains("iad-1")).count(), 2, "{lines:?}");
    }

    #[test]
    fn errors_and_events_are_shown_without_control_characters() {
        let mut failed =
            with_attributes(span("a", None, "GET\u{1b}[2J", 0, 3), &[(attr::ERROR_CODE, json!("PR03"))]);
        failed.error = Some("no candidate".into());
        failed.events.push(EventJson {
            name: "refused".into(),
            unix_ns: 1_001_000_000,
            ..EventJson::default()
        });
        let text = render(&trace(vec![failed])).join("\n");
        assert!(text.contains("code=PR03 failed: no candidate"), "{text}");
        assert!(text.contains("· refused"), "{text}");
        assert!(!text.contains('\u{1b}'), "{text}");
    }

    #[test]
    fn spans_with_invalid_times_are_rendered() {
        let mut odd = span("a", None, "odd", 0, 0);
        odd.end_unix_ns = 0;
        let huge = SpanJson { end_unix_ns: u64::MAX, ..span("b", Some("a"), "huge", 0, 0) };
        assert_eq!(render(&trace(vec![odd, huge])).len(), 4);
    }
}
