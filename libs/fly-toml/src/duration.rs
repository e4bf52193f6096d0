//! Durations in the syntax of Go, which flyctl and the Machines API use.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// A duration that is written in the syntax of Go: `15s`, `1m30s`, `500ms`. It deserializes from such a
/// string or from a number of nanoseconds, and serializes to a string.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct GoDuration(pub Duration);

/// A string that is not a duration in the syntax of Go.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a duration; write for example \"15s\", \"1m30s\" or \"500ms\"")]
pub struct InvalidDuration(pub String);

impl std::str::FromStr for GoDuration {
    type Err = InvalidDuration;
    fn from_str(text: &str) -> Result<Self, InvalidDuration> {
        let invalid = || InvalidDuration(text.chars().take(40).collect());
        let mut rest = text;
        if rest == "0" {
            return Ok(Self(Duration::ZERO));
        }
        if rest.is_empty() || rest.len() > 64 {
            return Err(invalid());
        }
        let mut nanos = 0f64;
        while !rest.is_empty() {
            let end = rest.find(|c: char| !c.is_ascii_digit() && c != '.').ok_or_else(invalid)?;
            let number: f64 = rest[..end].parse().map_err(|_| invalid())?;
            rest = &rest[end..];
            let end = rest.find(|c: char| c.is_ascii_digit() || c == '.').unwrap_or(rest.len());
            let unit = match &rest[..end] {
                "ns" => 1.0,
                "us" | "µs" | "μs" => 1e3,
                "ms" => 1e6,
                "s" => 1e9,
                "m" => 60e9,
                "h" => 3600e9,
                _ => return Err(invalid()),
            };
            nanos += number * unit;
            rest = &rest[end..];
        }
        if nanos > i64::MAX as f64 {
            return Err(invalid());
        }
        Ok(Self(Duration::from_nanos(nanos.round() as u64)))
    }
}

impl std::fmt::Display for GoDuration {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let nanos = self.0.as_nanos();
        if nanos == 0 {
            return f.write_str("0s");
        }
        if nanos < 1_000_000_000 {
            let (unit, name) = match nanos {
                0..1_000 => (1, "ns"),
                1_000..1_000_000 => (1_000, "µs"),
                _ => (1_000_000, "ms"),
            };
            return write!(f, "{}{name}", nanos as f64 / unit as f64);
        }
        let seconds = self.0.as_secs();
        let hours = seconds / 3600;
        let minutes = seconds / 60 % 60;
        if hours > 0 {
            write!(f, "{hours}h")?;
        }
        if seconds >= 60 {
            write!(f, "{minutes}m")?;
        }
        let remaining_nanos = nanos - u128::from(seconds / 60 * 60) * 1_000_000_000;
        write!(f, "{}s", remaining_nanos as f64 / 1e9)
    }
}

impl Serialize for GoDuration {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for GoDuration {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Visitor;
        impl serde::de::Visitor<'_> for Visitor {
            type Value = GoDuration;
            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("a duration such as \"15s\", or a number of nanoseconds")
            }
            fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<GoDuration, E> {
                text.parse().map_err(E::custom)
            }
            fn visit_u64<E: serde::de::Error>(self, nanos: u64) -> Result<GoDuration, E> {
                Ok(GoDuration(Duration::from_nanos(nanos)))
            }
            fn visit_i64<E: serde::de::Error>(self, nanos: i64) -> Result<GoDuration, E> {
                u64::try_from(nanos)
                    .map(|nanos| GoDuration(Duration::from_nanos(nanos)))
                    .map_err(|_| E::custom("a duration is not negative"))
            }
        }
        deserializer.deserialize_any(Visitor)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn durations_are_parsed_and_printed_as_in_go() {
        let read = |text: &str| text.parse::<GoDuration>().unwrap().0;
        assert_eq!(read("1m21s"), Duration::from_secs(81));
        assert_eq!(read("500ms"), Duration::from_millis(500));
        assert_eq!(read("1.5h"), Duration::from_secs(5400));
        assert_eq!(GoDuration(Duration::from_secs(5400)).to_string(), "1h30m0s");
        assert_eq!(GoDuration(Duration::from_millis(1500)).to_string(), "1.5s");
        for bad in ["", "5", "s", "5x", "-5s", "1m 2s"] {
            assert!(bad.parse::<GoDuration>().is_err(), "{bad}");
        }
        assert_eq!(serde_json::from_str::<GoDuration>("15000000000").unwrap().0, Duration::from_secs(15));
    }

    proptest! {
        #[test]
        fn every_millisecond_duration_round_trips(ms in 0u64..10_000_000) {
            let duration = GoDuration(Duration::from_millis(ms));
            prop_assert_eq!(duration.to_string().parse::<GoDuration>().unwrap(), duration);
        }

        #[test]
        fn any_text_gives_a_duration_that_can_be_printed_or_an_error(text in ".{0,70}") {
            if let Ok(duration) = text.parse::<GoDuration>() {
                prop_assert!(duration.to_string().parse::<GoDuration>().is_ok());
            }
        }
    }
}
