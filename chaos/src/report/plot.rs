//! Plots of a value for each second, as SVG.

use std::fmt::Write as _;

use maud::{Html, html};

use crate::record::{FaultRecord, StepRecord};

pub(super) const WIDTH: f64 = 900.0;
const HEIGHT: f64 = 150.0;
/// The height of the row of a fault.
const LANE: f64 = 22.0;
/// The space for the labels of the axes.
const LEFT: f64 = 56.0;
const BOTTOM: f64 = 22.0;
const TOP: f64 = 10.0;
/// The number of colors in the style sheet for series without a color of their own: `.c0` to `.c5`.
const COLORS: usize = 6;

/// The time axis that all plots of a run share.
#[derive(Clone, Copy)]
pub(super) struct Axis<'r> {
    pub(super) seconds: usize,
    pub(super) faults: &'r [FaultRecord],
    pub(super) steps: &'r [StepRecord],
}

impl Axis<'_> {
    fn x(self, second: f64) -> f64 {
        LEFT + second / self.seconds as f64 * (WIDTH - LEFT)
    }

    /// The positions on the axis at which a fault starts and ends.
    fn span(self, fault: &FaultRecord) -> (f64, f64) {
        self.between(fault.at_ms, fault.healed_ms)
    }

    fn between(self, from_ms: u64, to_ms: Option<u64>) -> (f64, f64) {
        let x = |ms: u64| self.x(ms as f64 / 1e3).min(WIDTH);
        let from = x(from_ms);
        (from, to_ms.map_or(WIDTH, x).max(from + 2.0))
    }
}

/// One value for each second.
pub(super) struct Series<'r> {
    pub(super) name: &'r str,
    pub(super) values: Vec<f64>,
    /// The class of its color in the style sheet; `None` takes the next one.
    pub(super) color: Option<&'static str>,
}

/// How values are drawn.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Shape {
    /// A line for each series.
    Lines,
    /// Areas on top of each other.
    Areas,
}

/// Draws a row for each fault and each command.
pub(super) fn lanes(axis: Axis<'_>) -> Html {
    let faults = axis.faults.iter().map(|fault| (axis.span(fault), &fault.text, false));
    let rows: Vec<_> = faults
        .chain(axis.steps.iter().map(|step| (axis.between(step.at_ms, step.ended_ms), &step.text, true)))
        .collect();
    let height = LANE * rows.len() as f64;
    let title = if axis.steps.is_empty() { "Faults" } else { "Faults and commands" };
    html! {
        figure {
            figcaption { strong { (title) } }
            svg viewBox={ "0 0 " (WIDTH) " " (height) } role="img" aria-label=(title) {
                @for (row, ((from, to), text, is_command)) in rows.into_iter().enumerate() {
                    @let top = row as f64 * LANE;
                    rect.lane.command[is_command] x=(number(from)) y=(number(top + 2.0)) width=(number(to - from)) height=(LANE - 4.0) rx="3" {}
                    // A label that begins near the right edge would not fit.
                    @let (x, anchor) = if from < WIDTH * 0.6 { (from + 7.0, "start") } else { (to - 7.0, "end") };
                    text.name x=(number(x)) y=(number(top + 15.0)) text-anchor=(anchor) { (text) }
                }
            }
        }
    }
}

/// Draws the series, and marks the time of each fault.
pub(super) fn plot(title: &str, unit: &str, shape: Shape, series: &[Series<'_>], axis: Axis<'_>) -> Html {
    let seconds = axis.seconds;
    let sum = |at: usize| series.iter().filter_map(|series| series.values.get(at)).sum::<f64>();
    let highest = match shape {
        Shape::Lines => series.iter().flat_map(|series| &series.values).copied().fold(0.0, f64::max),
        Shape::Areas => (0..seconds).map(sum).fold(0.0, f64::max),
    };
    let axis_end = round_up(highest);
    let x = |second: f64| axis.x(second);
    let y = |value: f64| TOP + (1.0 - value / axis_end) * (HEIGHT - TOP - BOTTOM);
    let class = |index: usize, series: &Series<'_>| {
        series.color.map_or_else(|| format!("c{}", index % COLORS), str::to_owned)
    };
    let mut below = vec![0.0; seconds];
    html! {
        figure {
            figcaption {
                strong { (title) } " "
                @for (index, series) in series.iter().enumerate() {
                    span class={ "key " (class(index, series)) } { (series.name) }
                }
            }
            svg viewBox={ "0 0 " (WIDTH) " " (HEIGHT) } role="img" aria-label=(title) {
                @for part in 0..=2 {
                    @let value = axis_end * f64::from(part) / 2.0;
                    line.grid x1=(LEFT) x2=(WIDTH) y1=(number(y(value))) y2=(number(y(value))) {}
                    text x=(LEFT - 6.0) y=(number(y(value) + 4.0)) text-anchor="end" { (label(value)) }
                }
                text x="0" y=(HEIGHT - 6.0) { (unit) }
                @for second in ticks(seconds) {
                    text x=(number(x(second as f64))) y=(HEIGHT - 6.0) text-anchor="middle" { (second) " s" }
                }
                @for (index, series) in series.iter().enumerate() {
                    @match shape {
                        Shape::Lines => {
                            polyline class=(class(index, series)) points=(line(&series.values, x, y)) {}
                        }
                        Shape::Areas => {
                            @let lower = below.clone();
                            @let upper = { add(&mut below, &series.values); &below };
                            polygon class=(class(index, series)) points=(area(&lower, upper, x, y)) {}
                        }
                    }
                }
                // Above the values, so that areas do not hide it.
                @for step in axis.steps {
                    @let (from, to) = axis.between(step.at_ms, step.ended_ms);
                    rect.command x=(number(from)) y=(TOP) width=(number(to - from)) height="5" { title { (step.text) } }
                }
                @for fault in axis.faults {
                    @let (from, to) = axis.span(fault);
                    rect.fault x=(number(from)) y=(TOP) width=(number(to - from)) height=(HEIGHT - TOP - BOTTOM) {
                        title { (fault.text) }
                    }
                }
            }
        }
    }
}

fn add(sums: &mut [f64], values: &[f64]) {
    sums.iter_mut().zip(values).for_each(|(sum, value)| *sum += value);
}

/// A point in the middle of each second.
fn line(values: &[f64], x: impl Fn(f64) -> f64, y: impl Fn(f64) -> f64) -> String {
    let mut points = String::new();
    for (second, value) in values.iter().enumerate() {
        push(&mut points, x(second as f64 + 0.5), y(*value));
    }
    points
}

/// A step for each second, and back along the lower edge.
fn area(lower: &[f64], upper: &[f64], x: impl Fn(f64) -> f64, y: impl Fn(f64) -> f64) -> String {
    let mut points = String::new();
    for (second, value) in upper.iter().enumerate() {
        push(&mut points, x(second as f64), y(*value));
        push(&mut points, x(second as f64 + 1.0), y(*value));
    }
    for (second, value) in lower.iter().enumerate().rev() {
        push(&mut points, x(second as f64 + 1.0), y(*value));
        push(&mut points, x(second as f64), y(*value));
    }
    points
}

fn push(points: &mut String, x: f64, y: f64) {
    // Writing to a string can't fail.
    let _infallible = write!(points, "{x:.1},{y:.1} ");
}

pub(super) fn number(value: f64) -> String {
    format!("{value:.1}")
}

fn label(value: f64) -> String {
    if value >= 10.0 || value == 0.0 { format!("{value:.0}") } else { format!("{value:.1}") }
}

/// The upper end of an axis for values up to `value`: a round number, whose half has a short label, too.
fn round_up(value: f64) -> f64 {
    if value <= 0.0 {
        return 1.0;
    }
    let power = 10_f64.powf(value.log10().floor());
    [1.0, 2.0, 3.0, 4.0, 6.0, 8.0]
        .into_iter()
        .map(|step| step * power)
        .find(|top| *top >= value)
        .unwrap_or(10.0 * power)
}

/// The seconds with a label: at most ten in a run of up to three hours.
fn ticks(seconds: usize) -> impl Iterator<Item = usize> {
    let step = [1, 2, 5, 10, 20, 30, 60, 120, 300, 600].into_iter().find(|step| seconds / step <= 10);
    (0..seconds).step_by(step.unwrap_or(1_200)).skip(1)
}
