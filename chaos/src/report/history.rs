//! The pictures of a workload: its operations and staleness over time, and the time line of a proof.

use maud::{Html, html};
use skein_consistency::Outcome;

use super::plot::{Axis, Series, Shape, WIDTH, number, plot};
use crate::record::{OperationRecord, ProofStep, RunRecord, WorkloadRecord};
use crate::workloads::Mode;

/// The height of a row, with its label above its bar.
const ROW: f64 = 32.0;
const BAR: f64 = 10.0;
/// The number of parts of the time axis.
const TICKS: u32 = 6;

pub(super) fn plots(workload: &WorkloadRecord, axis: Axis<'_>) -> Html {
    let series = |name, color, counts: &dyn Fn(&OperationRecord) -> bool| {
        let mut values = vec![0.0; axis.seconds];
        for record in
            workload.history.iter().filter(|record| counts(record) && record.operation.start_us >= 0)
        {
            values[((record.operation.start_us / 1_000_000) as usize).min(axis.seconds - 1)] += 1.0;
        }
        Series { name, values, color: Some(color) }
    };
    let title = format!("{}: operations", workload.name);
    if matches!(workload.kind.mode(), Mode::Volleys) {
        let claims = [
            series("failed", "bad", &OperationRecord::has_failed),
            series("rejected", "c0", &|record| record.rejected),
            series("won", "good", &OperationRecord::is_done),
        ];
        return plot(&title, "1/s", Shape::Areas, &claims, axis);
    }

    let operations = [
        series("not done", "bad", &|record| record.operation.outcome == Outcome::NotDone),
        series("unknown", "c0", &|record| record.operation.outcome == Outcome::Unknown),
        series("done", "good", &OperationRecord::is_done),
    ];
    let regions = workload.analysis.staleness_ms.iter();
    let staleness: Vec<Series<'_>> = regions
        .map(|(region, values)| Series { name: region.as_str(), values: values.clone(), color: None })
        .collect();
    html! {
        (plot(&title, "1/s", Shape::Areas, &operations, axis))
        (plot(&format!("{}: staleness of reads in", workload.name), "ms", Shape::Lines, &staleness, axis))
    }
}

struct Row<'r> {
    class: &'static str,
    label: &'r str,
    from_s: f64,
    to_s: f64,
}

/// Draws a row for each operation of a proof, and for each fault of that time.
pub(super) fn proof(proof: &[ProofStep], run: &RunRecord) -> Html {
    let Some([from_ms, to_ms]) = ProofStep::span_ms(proof) else { return html! {} };
    let operations = || proof.iter().map(|step| &step.operation.operation);
    let first_s = operations().map(|operation| operation.start_us).min().unwrap_or_default() as f64 / 1e6;
    let last_s = operations().map(|operation| operation.end_us).max().unwrap_or_default() as f64 / 1e6;
    let margin_s = (last_s - first_s).max(1e-3) / 10.0;
    let left_s = first_s - margin_s;
    let right_s = last_s + margin_s;
    let x = |second: f64| ((second - left_s) / (right_s - left_s)).clamp(0.0, 1.0) * WIDTH;
    let faults = run.faults.iter().filter(|fault| fault.overlaps(from_ms, to_ms)).map(|fault| Row {
        class: "lane",
        label: fault.injected_as.as_ref().unwrap_or(&fault.text),
        from_s: fault.at_ms as f64 / 1e3,
        to_s: fault.healed_ms.map_or(right_s, |healed| healed as f64 / 1e3),
    });
    let operations = proof.iter().map(|ProofStep { text, operation: record }| Row {
        class: if record.operation.action.is_write() { "operation c1" } else { "operation c2" },
        label: text,
        from_s: record.operation.start_us as f64 / 1e6,
        to_s: record.operation.end_us as f64 / 1e6,
    });
    let rows: Vec<Row<'_>> = faults.chain(operations).collect();
    let height = ROW * rows.len() as f64;
    html! {
        svg.proof viewBox={ "0 0 " (WIDTH) " " (height + 20.0) } role="img" aria-label="The operations that prove it" {
            @for tick in 1..TICKS {
                @let second = left_s + (right_s - left_s) * f64::from(tick) / f64::from(TICKS);
                line.grid x1=(number(x(second))) x2=(number(x(second))) y1="0" y2=(height) {}
                text x=(number(x(second))) y=(height + 14.0) text-anchor="middle" { (format!("{second:.3} s")) }
            }
            @for (index, row) in rows.iter().enumerate() {
                @let top = index as f64 * ROW;
                @let from = x(row.from_s);
                @let to = x(row.to_s).max(from + 3.0);
                @let (label_x, anchor) = if from < WIDTH / 2.0 { (from, "start") } else { (to, "end") };
                text.name x=(number(label_x)) y=(top + 14.0) text-anchor=(anchor) { (row.label) }
                rect class=(row.class) x=(number(from)) y=(top + 19.0) width=(number(to - from)) height=(BAR) rx="2" {}
            }
        }
    }
}

/// The traces of the operations of a proof.
pub(super) fn traces(proof: &[ProofStep], run: &RunRecord) -> Html {
    html! {
        @for step in proof {
            @if let Some(trace) = run.traces.operations.iter().find(|trace| trace.span.trace_id == step.operation.trace_id) {
                details { summary { "Trace: " (step.text) } pre { (trace.lines.join("\n")) } }
            }
        }
    }
}
