//! When faults and steps happen: `at`, `every` and `until`, and the `for` of a fault.

use std::time::Duration;

use skein_faults::Fault;

use super::table::Table;
use super::{Order, TimedFault, value};

/// The most repetitions that the `every` keys of a scenario make together.
const MAX_REPETITIONS: usize = 1_000;

pub(super) struct Timing {
    /// The `duration` of the scenario.
    duration: Option<Duration>,
    repetitions: usize,
}

impl Timing {
    pub(super) fn new(duration: Option<Duration>) -> Self {
        Self { duration, repetitions: 0 }
    }

    /// Reads the times at which something begins that `lasts` for a while. Each repetition ends before `until`.
    /// With `after`, they count from there.
    pub(super) fn times(&mut self, fields: &mut Table<'_, '_>, lasts: Duration) -> Option<Vec<Duration>> {
        let every = fields.optional("every", value::positive_duration);
        let until = fields.optional("until", value::positive_duration);
        if !fields.has("every") {
            if until.is_some() {
                fields.error("until", "has no effect without `every`");
            }
            let at = if fields.has("after") {
                fields.optional("at", value::duration).unwrap_or_default()
            } else {
                let purpose = "when it happens, for example \"5s\", unless `after` names what it waits for";
                fields.required("at", purpose, value::duration)?
            };
            return Some(vec![at]);
        }
        let first = fields.optional("at", value::duration).or(every)?;
        let every = every?;
        if fields.has("after") && !fields.has("until") {
            fields.error("every", "needs an end: with `after`, write `until`");
            return None;
        }
        let Some(until) = until.or(self.duration) else {
            fields.error("every", "needs an end: write `until`, or the `duration` of the scenario");
            return None;
        };
        let times = (0..).map(|number| first + every * number).take_while(|at| *at + lasts < until);
        let times: Vec<Duration> = times.take(MAX_REPETITIONS + 1).collect();
        self.repetitions += times.len();
        let problem = if lasts >= every {
            "has to be longer than `for`, so that the fault is healed before it comes again".to_owned()
        } else if times.is_empty() {
            "leaves no time for it before the end".to_owned()
        } else if self.repetitions > MAX_REPETITIONS {
            format!("is too short: a scenario has {MAX_REPETITIONS} repetitions at most")
        } else {
            return Some(times);
        };
        fields.error("every", &problem);
        None
    }

    /// Reads a `[[fault]]`, and returns each of its repetitions.
    pub(super) fn faults(&mut self, fields: &mut Table<'_, '_>) -> Option<Vec<TimedFault>> {
        let lasts = fields.optional("for", value::positive_duration);
        let order = Order::read(fields);
        let times = self.times(fields, lasts.unwrap_or_default());
        let fault: Fault =
            fields.required("inject", "which fault, as `skein chaos inject` takes it", value::parsed)?;
        let fault = if lasts.is_some() { fault.lasting() } else { fault };
        match (fault.is_momentary(), lasts) {
            (false, None) => fields.error("for", "is missing; it says how long the fault lasts"),
            (true, Some(_)) => fields.error("for", "has no effect: this fault is over when it is done"),
            (false, Some(_)) | (true, None) => {}
        }
        Some(
            times?
                .into_iter()
                .map(|at| TimedFault { at, order: order.clone(), lasts, fault: fault.clone() })
                .collect(),
        )
    }
}
