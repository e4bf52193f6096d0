//! The result of a row, which is one benchmark: values, ratios and the shared settings.

use std::fmt;

use serde::Serialize;

use crate::args::{BESIDE, INSTALLED, PACKAGED};
use crate::figure::Figure;

/// Whether higher or lower values are better.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Better {
    Higher,
    Lower,
}

/// The result of a row.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Report {
    pub(crate) title: &'static str,
    pub(crate) unit: &'static str,
    pub(crate) better: Better,
    /// The settings that all programs share.
    pub(crate) settings: String,
    pub(crate) figures: Vec<Figure>,
    pub(crate) ratios: Vec<Ratio>,
    /// The values that programs should reach.
    pub(crate) goals: Vec<(String, f64)>,
    /// The missing programs, with the reason.
    pub(crate) skipped: Vec<(String, String)>,
}

/// The ratio between the values of two programs ([`Figure::ratio`]).
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Ratio {
    pub(crate) of: String,
    pub(crate) to: String,
    /// `None` if the values of one program are invalid.
    pub(crate) value: Option<f64>,
    /// The value that the ratio should reach, if there is one.
    pub(crate) wanted: Option<f64>,
}

impl Ratio {
    fn new(of: &Figure, to: &Figure) -> Self {
        let value = (of.invalid.is_none() && to.invalid.is_none()).then(|| of.ratio(to));
        Self { of: of.program.clone(), to: to.program.clone(), value, wanted: None }
    }
}

impl Report {
    pub(crate) fn new(title: &'static str, unit: &'static str, better: Better, settings: String) -> Self {
        Self {
            title,
            unit,
            better,
            settings,
            figures: vec![],
            ratios: vec![],
            goals: vec![],
            skipped: vec![],
        }
    }

    pub(crate) fn with(mut self, figures: Vec<Figure>, skipped: Vec<(String, String)>) -> Self {
        self.figures = figures;
        self.skipped = skipped;
        self
    }

    /// Compares the first figure of each of our builds with the figures that are not those of the other build.
    pub(crate) fn with_ratios(mut self) -> Self {
        for (build, other_build) in [(INSTALLED, PACKAGED), (PACKAGED, INSTALLED)] {
            let Some(first) = self.figures.iter().find(|figure| figure.program.starts_with(build)) else {
                continue;
            };
            let others = self
                .figures
                .iter()
                .filter(|other| other.program != first.program && !other.program.starts_with(other_build));
            self.ratios.extend(others.map(|other| Ratio::new(first, other)));
        }
        self
    }

    /// Compares each figure of `--skein` with the same figure of `--beside`.
    pub(crate) fn with_ratios_between_builds(mut self) -> Self {
        for figure in &self.figures {
            let Some(rest) = figure.program.strip_prefix(INSTALLED) else { continue };
            let name = format!("{BESIDE}{rest}");
            if let Some(other) = self.figures.iter().find(|other| other.program == name)
                && !self.ratios.iter().any(|ratio| ratio.of == figure.program && ratio.to == name)
            {
                self.ratios.push(Ratio::new(figure, other));
            }
        }
        self
    }

    /// Adds the report of the same row for another build, which has measured its peers anew.
    pub(crate) fn add_build(&mut self, build: &str, mut other: Self) {
        let figures = other.figures.iter_mut().map(|figure| &mut figure.program);
        let ratios = other.ratios.iter_mut().flat_map(|ratio| [&mut ratio.of, &mut ratio.to]);
        for name in figures.chain(ratios).chain(other.goals.iter_mut().map(|(name, _)| name)) {
            *name = match name.strip_prefix(INSTALLED) {
                Some(rest) => format!("{build}{rest}"),
                None => format!("{name} ({build})"),
            };
        }
        self.figures.extend(other.figures);
        self.ratios.extend(other.ratios);
        self.goals.extend(other.goals);
    }

    /// Sets the ratio that our builds should reach beside the program `to`. Beside Skein, each build has itself.
    pub(crate) fn with_wanted_ratio(self, to: &str, wanted: f64) -> Self {
        self.with_wanted_ratio_of(INSTALLED, to, wanted).with_wanted_ratio_of(PACKAGED, to, wanted)
    }

    pub(crate) fn with_wanted_ratio_of(mut self, build: &str, to: &str, wanted: f64) -> Self {
        let to = to.replacen(INSTALLED, build, 1);
        let ratios = self.ratios.iter_mut().filter(|ratio| ratio.of.starts_with(build) && ratio.to == to);
        ratios.for_each(|ratio| ratio.wanted = Some(wanted));
        self
    }

    /// Sets the value that the figures of these builds should reach.
    pub(crate) fn with_goal(mut self, builds: &[&str], goal: f64) -> Self {
        let figures =
            self.figures.iter().filter(|figure| builds.iter().any(|build| figure.program.starts_with(build)));
        self.goals.extend(figures.map(|figure| (figure.program.clone(), goal)));
        self
    }

    fn verdict(&self, value: f64, wanted: Option<f64>) -> String {
        let (bound, wanted, is_kept) = match (self.better, wanted) {
            (_, None) => return String::new(),
            (Better::Higher, Some(wanted)) => ("least", wanted, value >= wanted),
            (Better::Lower, Some(wanted)) => ("most", wanted, value <= wanted),
        };
        format!(
            "; at {bound} {} is wanted: {}",
            format_value(wanted),
            if is_kept { "kept" } else { "MISSED" }
        )
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "\n{} ({}; {})", self.title, self.unit, self.settings)?;
        for figure in &self.figures {
            let spread = figure.spread();
            let min = format_value(spread.min);
            let median = format_value(spread.median);
            let max = format_value(spread.max);
            write!(f, "  {:<22} {median:>9}   {min} to {max}", figure.program)?;
            if let Some(share) = figure.core_share {
                let each = share / spread.median * 1e6;
                write!(f, ", {:.0} % of its core, {each:.1} µs of it each", share * 100.0)?;
            }
            match &figure.invalid {
                Some(reason) => writeln!(f, "   INVALID: {reason}")?,
                None => {
                    let goal = self.goals.iter().find(|(program, _)| *program == figure.program);
                    writeln!(f, "{}", self.verdict(spread.median, goal.map(|(_, goal)| *goal)))?;
                }
            }
        }
        for Ratio { of, to, value, wanted } in &self.ratios {
            match value {
                Some(value) => writeln!(f, "  {of} is {value:.2} of {to}{}", self.verdict(*value, *wanted))?,
                None => writeln!(f, "  {of} beside {to}: INVALID")?,
            }
        }
        for (program, reason) in &self.skipped {
            writeln!(f, "  {program}: SKIPPED: {reason}")?;
        }
        for figure in &self.figures {
            writeln!(f, "    {}: {}: {}", figure.program, figure.version, figure.command)?;
        }
        Ok(())
    }
}

/// Formats a value with at most four significant digits where it has decimals.
pub(crate) fn format_value(value: f64) -> String {
    match value.abs() {
        size if size >= 1000.0 => format!("{value:.0}"),
        size if size >= 10.0 => format!("{value:.1}"),
        _ => format!("{value:.2}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn figure(program: &str, value: f64) -> Figure {
        Figure::new(program, "1", program, vec![value])
    }

    #[test]
    fn ratios_compare_the_first_program_with_each_valid_one() {
        let figures = vec![
            figure("skein", 80.0),
            figure("nginx", 100.0),
            figure("slow", 10.0).with_core_shares(vec![0.5]),
        ];
        let report = Report::new("one hop", "requests/s", Better::Higher, "equal".into());
        let report = report.with(figures, vec![("pingora".into(), "not built".into())]).with_ratios();
        let values: Vec<_> = report.ratios.iter().map(|ratio| (ratio.to.as_str(), ratio.value)).collect();
        assert_eq!(values, [("nginx", Some(0.8)), ("slow", None)]);
        let text = report.to_string();
        assert!(text.contains("skein is 0.80 of nginx"), "{text}");
        let text_with_minimum = |minimum| {
            report.clone().with_wanted_ratio("nginx", minimum).with_wanted_ratio("slow", minimum).to_string()
        };
        assert!(
            text_with_minimum(0.75).contains("0.80 of nginx; at least 0.75 is wanted: kept"),
            "{}",
            text_with_minimum(0.75)
        );
        assert!(
            text_with_minimum(0.85).contains("0.80 of nginx; at least 0.85 is wanted: MISSED"),
            "{}",
            text_with_minimum(0.85)
        );
        assert!(
            text_with_minimum(0.85).contains("skein beside slow: INVALID"),
            "{}",
            text_with_minimum(0.85)
        );
        assert!(text.contains("skein beside slow: INVALID"), "{text}");
        assert!(text.contains("pingora: SKIPPED: not built"), "{text}");
        assert!(text.contains("50 % of its core, 50000.0 µs of it each"), "{text}");
    }

    #[test]
    fn builds_that_were_measured_apart_are_compared_figure_by_figure() {
        let report = |small, large, peer| {
            let figures =
                vec![figure("skein, small", small), figure("skein, large", large), figure("umoci", peer)];
            Report::new("unpack", "ms", Better::Lower, String::new()).with(figures, vec![]).with_ratios()
        };
        let mut both = report(1.0, 6.0, 4.0);
        both.add_build(BESIDE, report(2.0, 3.0, 5.0));
        let text = both.with_ratios_between_builds().with_ratios_between_builds().to_string();
        for line in [
            "skein, small is 0.25 of umoci\n",
            "beside, small is 0.40 of umoci (beside)",
            "skein, small is 0.50 of beside, small",
            "skein, large is 2.00 of beside, large",
        ] {
            assert_eq!(text.matches(line).count(), 1, "{text}");
        }
    }

    #[test]
    fn each_build_has_its_own_ratios_and_goals() {
        let figures =
            [("skein", 3.0), ("packaged", 2.0), ("nginx", 2.5)].map(|(name, value)| figure(name, value));
        let report = Report::new("idle", "KiB", Better::Lower, String::new())
            .with(figures.into(), vec![])
            .with_ratios();
        let text = report.with_wanted_ratio("nginx", 1.0).with_goal(&[PACKAGED], 1.5).to_string();
        assert!(text.contains("skein is 1.20 of nginx; at most 1.00 is wanted: MISSED"), "{text}");
        assert!(text.contains("packaged is 0.80 of nginx; at most 1.00 is wanted: kept"), "{text}");
        assert!(
            text.contains("2.00 to 2.00; at most 1.50 is wanted: MISSED") && !text.contains("of packaged"),
            "{text}"
        );
    }
}
