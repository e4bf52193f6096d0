//! The text form of values: durations, offsets of clocks, percentages and bandwidths.

use std::fmt;
use std::time::Duration;

/// Parses a duration such as `200ms`, `1.5s`, `10us` or `2m`, with a precision of one microsecond.
pub fn duration(text: &str) -> Result<Duration, String> {
    micros(text).map(Duration::from_micros)
}

pub fn micros(text: &str) -> Result<u64, String> {
    let units = [("us", 1.0), ("µs", 1.0), ("ms", 1e3), ("s", 1e6), ("m", 6e7), ("h", 3.6e9)];
    // `ms` and `us` also end in `s`, so they are checked before `s`.
    let found = units.iter().find_map(|(unit, scale)| {
        let number = text.strip_suffix(unit)?.parse::<f64>().ok()?;
        Some(number * scale)
    });
    let micros = found.filter(|micros| micros.is_finite() && *micros >= 0.0 && *micros < 1e15);
    micros
        .map(|micros| micros.round() as u64)
        .ok_or_else(|| format!("{text:?} is not a valid time: write 200ms, 1.5s or 2m"))
}

pub fn millis(text: &str) -> Result<u64, String> {
    micros(text).map(|micros| micros / 1_000)
}

/// Parses the offset of a clock, such as `+5s` or `-200ms`, to milliseconds.
pub fn offset_ms(text: &str) -> Result<i64, String> {
    let (sign, time) = match text.strip_prefix('-') {
        Some(time) => (-1, time),
        None => (1, text.strip_prefix('+').unwrap_or(text)),
    };
    let time = time.starts_with(|c: char| c.is_ascii_digit()).then(|| millis(time).ok()).flatten();
    // `millis` returns less than 10^12.
    time.map(|ms| sign * ms as i64)
        .ok_or_else(|| format!("{text:?} is not a valid offset of a clock: write +5s or -200ms"))
}

pub fn days(text: &str) -> Result<u32, String> {
    let days = text.strip_suffix('d').and_then(|number| number.parse().ok());
    days.ok_or_else(|| format!("{text:?} is not a valid number of days: write 3650d"))
}

pub fn percent(text: &str) -> Result<f64, String> {
    let number = text.strip_suffix('%').and_then(|number| number.parse::<f64>().ok());
    let number = number.filter(|number| number.is_finite());
    number
        .map(|number| number / 100.0)
        .ok_or_else(|| format!("{text:?} is not a valid percentage: write 10%"))
}

pub fn rate(text: &str) -> Result<u64, String> {
    let units = [
        ("kbit", 125.0),
        ("mbit", 125e3),
        ("gbit", 125e6),
        ("kB/s", 1e3),
        ("MB/s", 1e6),
        ("GB/s", 1e9),
        ("B/s", 1.0),
    ];
    let found = units.iter().find_map(|(unit, scale)| {
        let number = text.strip_suffix(unit)?.parse::<f64>().ok()?;
        Some(number * scale)
    });
    let bytes = found.filter(|bytes| bytes.is_finite() && *bytes >= 0.0 && *bytes < 1e15);
    bytes
        .map(|bytes| bytes.round() as u64)
        .ok_or_else(|| format!("{text:?} is not a valid rate: write 1mbit or 64kB/s"))
}

/// Displays microseconds as `200ms`.
pub struct Micros(pub u64);
impl fmt::Display for Micros {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            us if us % 1_000_000 == 0 => write!(f, "{}s", us / 1_000_000),
            us if us % 1_000 == 0 => write!(f, "{}ms", us / 1_000),
            us => write!(f, "{us}us"),
        }
    }
}

/// Displays milliseconds as `200ms`.
pub struct Millis(pub u64);
impl fmt::Display for Millis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Micros(self.0.saturating_mul(1_000)).fmt(f)
    }
}

/// Displays milliseconds with their sign, as `+5s`.
pub struct Offset(pub i64);
impl fmt::Display for Offset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", if self.0 < 0 { '-' } else { '+' }, Millis(self.0.unsigned_abs()))
    }
}

/// Displays a share as `10%`.
pub struct Percent(pub f64);
impl fmt::Display for Percent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = format!("{:.6}", self.0 * 100.0);
        write!(f, "{}%", text.trim_end_matches('0').trim_end_matches('.'))
    }
}

/// Displays bytes per second as `1mbit`.
pub struct Rate(pub u64);
impl fmt::Display for Rate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            bytes if bytes % 125_000 == 0 => write!(f, "{}mbit", bytes / 125_000),
            bytes if bytes % 125 == 0 => write!(f, "{}kbit", bytes / 125),
            bytes => write!(f, "{bytes}B/s"),
        }
    }
}

/// Milliseconds as seconds with one decimal, or as milliseconds below one second.
pub fn seconds(ms: u64) -> String {
    match ms {
        0 => "0 s".into(),
        1..1_000 => format!("{ms} ms"),
        _ => format!("{:.1} s", ms as f64 / 1e3),
    }
}
