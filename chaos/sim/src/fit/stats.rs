//! Percentiles, and a table row that compares a measurement of the real implementation with the model.

use std::fmt;

/// Measured values of one kind, in any unit.
#[derive(Debug, Clone, Default)]
pub struct Samples(Vec<f64>);

impl Samples {
    pub fn add(&mut self, sample: f64) {
        self.0.push(sample);
    }

    /// Returns the number of values.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there are no values.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the smallest value that at least `share` of the values do not exceed (nearest rank), or NaN
    /// if there are none.
    pub fn percentile(&self, share: f64) -> f64 {
        let mut sorted = self.0.clone();
        sorted.sort_by(f64::total_cmp);
        let rank = (share * sorted.len() as f64).ceil().max(1.0) as usize - 1;
        sorted.get(rank.min(sorted.len().saturating_sub(1))).copied().unwrap_or(f64::NAN)
    }

    /// Returns the mean, or NaN if there are no values.
    pub fn mean(&self) -> f64 {
        self.0.iter().sum::<f64>() / self.0.len() as f64
    }
}

/// The same measurement of both implementations.
#[derive(Debug, Clone, PartialEq)]
pub struct Row {
    /// The conditions of the measurement.
    pub case: String,
    /// The name of the measurement, with its unit.
    pub metric: &'static str,
    /// The result of the real implementation.
    pub real: f64,
    pub model: f64,
}

impl Row {
    /// Returns the model's result divided by the real one, or 1 if they are equal.
    pub fn ratio(&self) -> f64 {
        if self.real == self.model { 1.0 } else { self.model / self.real }
    }
}

/// The column headings for the text form of [`Row`].
pub const HEADING: &str =
    "case                     what                              real      model   ratio";

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { case, metric, real, model } = self;
        write!(f, "{case:<24} {metric:<28} {real:>9.1}  {model:>9.1}   {:>5.2}", self.ratio())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_samples_and_the_mean_lies_in_their_range() {
        let mut samples = Samples::default();
        assert!(samples.percentile(0.5).is_nan() && samples.is_empty());
        for sample in [4.0, 1.0, 3.0, 2.0] {
            samples.add(sample);
        }
        assert_eq!((samples.percentile(0.5), samples.percentile(0.99)), (2.0, 4.0));
        assert_eq!((samples.mean(), samples.len()), (2.5, 4));
    }
}
