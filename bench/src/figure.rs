//! The measured values of one program, and whether they are valid.

use serde::Serialize;

/// The share of its core that a program must use for its throughput to be valid.
pub(crate) const SATURATED: f64 = 0.95;

/// The measured values of one program in one row.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Figure {
    #[serde(rename = "who")]
    pub(crate) program: String,
    pub(crate) version: String,
    /// The command that started the program.
    pub(crate) command: String,
    /// One value per round, in order.
    pub(crate) values: Vec<f64>,
    /// The median share of the core that the program used, for throughput measurements.
    #[serde(rename = "core")]
    pub(crate) core_share: Option<f64>,
    /// Why the values are invalid.
    pub(crate) invalid: Option<String>,
}

/// The minimum, median and maximum of the values.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Spread {
    pub(crate) min: f64,
    pub(crate) median: f64,
    pub(crate) max: f64,
}

impl Figure {
    pub(crate) fn new(program: &str, version: &str, command: &str, values: Vec<f64>) -> Self {
        let invalid = values.is_empty().then(|| "nothing was measured".to_owned());
        let program = program.to_owned();
        let version = version.to_owned();
        let command = command.to_owned();
        Self { program, version, command, values, core_share: None, invalid }
    }

    /// Adds the share of its core that the program used in each round. The values, which are throughput, are
    /// invalid if the program did not use up its core.
    pub(crate) fn with_core_shares(mut self, shares: Vec<f64>) -> Self {
        if shares.is_empty() {
            self.invalid.get_or_insert_with(|| "the use of its core was not measured".to_owned());
            return self;
        }
        let share = quantile(shares, 0.5);
        self.core_share = Some(share);
        if share < SATURATED {
            let percent = share * 100.0;
            self.invalid =
                Some(format!("it used {percent:.0} % of its core, so something else was the limit"));
        }
        self
    }

    pub(crate) fn spread(&self) -> Spread {
        Spread { min: self.quantile(0.0), median: self.quantile(0.5), max: self.quantile(1.0) }
    }

    /// Returns the value at quantile `q`.
    pub(crate) fn quantile(&self, q: f64) -> f64 {
        quantile(self.values.clone(), q)
    }

    /// Returns the ratio to another program: the median of the ratios in each round, because the speed of the
    /// host can change between rounds.
    pub(crate) fn ratio(&self, to: &Self) -> f64 {
        // Counts of failures are often zero for both.
        let divide = |a: f64, b: f64| if a == b { 1.0 } else { a / b };
        if self.values.len() != to.values.len() {
            // The values are not pairs from the same rounds.
            return divide(self.spread().median, to.spread().median);
        }
        quantile(self.values.iter().zip(&to.values).map(|(a, b)| divide(*a, *b)).collect(), 0.5)
    }
}

pub(crate) fn quantile(mut values: Vec<f64>, q: f64) -> f64 {
    values.sort_by(f64::total_cmp);
    quantile_of_sorted(&values, q)
}

/// Returns the value at quantile `q` of sorted values, or NaN if there are none.
fn quantile_of_sorted(sorted: &[f64], q: f64) -> f64 {
    let index = (sorted.len().saturating_sub(1) as f64 * q).round() as usize;
    sorted.get(index).copied().unwrap_or(f64::NAN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_return_measured_values() {
        let values: Vec<f64> = (1..=200).map(f64::from).collect();
        assert_eq!(quantile_of_sorted(&values, 0.5), 101.0);
        assert_eq!(quantile_of_sorted(&values, 0.99), 198.0);
        assert!(quantile_of_sorted(&[], 0.5).is_nan());
    }

    #[test]
    fn ratio_is_the_median_of_the_ratios_per_round() {
        let figure = |values: &[f64]| Figure::new("a", "1", "a", values.to_vec());
        // The host was half as fast in the second round.
        let one = figure(&[80.0, 40.0, 81.0]);
        let other = figure(&[100.0, 50.0, 90.0]);
        assert_eq!(one.ratio(&other), 0.8);
        assert_eq!(one.ratio(&figure(&[40.0])), 2.0, "the ratio of the medians, because the rounds differ");
    }

    #[test]
    fn two_figures_of_zero_are_equal() {
        let zeros = |rounds| Figure::new("a", "1", "a", vec![0.0; rounds]);
        assert_eq!(zeros(3).ratio(&zeros(3)), 1.0);
        assert_eq!(zeros(3).ratio(&zeros(1)), 1.0);
    }

    #[test]
    fn figure_is_invalid_unless_the_proxy_used_up_its_core() {
        let figure = || Figure::new("a", "1", "a", vec![3.0, 1.0, 2.0]);
        assert_eq!(figure().spread(), Spread { min: 1.0, median: 2.0, max: 3.0 });
        assert!(figure().with_core_shares(vec![0.99, 0.90, 0.96]).invalid.is_none());
        let idle = figure().with_core_shares(vec![0.99, 0.90, 0.94]);
        assert!(idle.invalid.unwrap().contains("94 %"));
        let unmeasured = figure().with_core_shares(vec![]);
        assert!(unmeasured.invalid.is_some() && unmeasured.core_share.is_none());
        assert!(Figure::new("a", "1", "a", vec![]).invalid.is_some());
    }
}
