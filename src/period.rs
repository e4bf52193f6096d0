//! Periods of time on the command line, which can be days long.

use skein_model::machine::GoDuration;

const DAY: u64 = 24 * 3600;

/// Parses a period such as `90d` or `1h30m`, of at least a second.
pub(crate) fn seconds(text: &str) -> Result<u64, String> {
    let text = text.trim().to_ascii_lowercase();
    let seconds = match text.strip_suffix('d') {
        Some(days) => days.parse::<u32>().ok().map(|days| u64::from(days) * DAY),
        None => text.parse::<GoDuration>().ok().map(|period| period.0.as_secs()),
    };
    seconds
        .filter(|seconds| *seconds > 0)
        .ok_or_else(|| "write a time of at least 1s, such as 30m, 12h or 90d".to_owned())
}

/// Parses a duration such as `1m30s`. A number alone is seconds.
pub(crate) fn duration(text: &str) -> Result<GoDuration, fly_toml::InvalidDuration> {
    text.parse::<u32>().map_or_else(|_| text.parse(), |seconds| format!("{seconds}s").parse())
}

/// The shortest text that [`seconds`] reads as this period, with one unit.
pub(crate) fn text(seconds: u64) -> String {
    let units = [(DAY, 'd'), (3600, 'h'), (60, 'm')];
    let (length, unit) =
        units.into_iter().find(|(length, _)| seconds.is_multiple_of(*length)).unwrap_or((1, 's'));
    format!("{}{unit}", seconds / length)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn period_has_days_or_the_units_of_go_and_is_not_empty() {
        let read = ["90D", " 1h30m", "48h", "61s"].map(|period| text(seconds(period).unwrap()));
        assert_eq!(read, ["90d", "90m", "2d", "61s"]);
        assert!(["0d", "5ms", "-1d", "", "soon"].iter().all(|period| seconds(period).is_err()));
    }
}
