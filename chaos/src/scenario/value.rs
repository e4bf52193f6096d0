//! Reads single values. Each error says what the value should be.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::str::FromStr;
use std::time::Duration;

use fly_toml::did_you_mean;
use skein_model::RegionCode;
use skein_model::region::Regions;
use toml::de::DeValue;

use super::reader::Value;

/// The longest time that a scenario can name.
const LONGEST: Duration = Duration::from_secs(24 * 3_600);

pub(super) fn text(value: &Value<'_>) -> Result<String, String> {
    let DeValue::String(text) = value.get_ref() else {
        return Err(format!("is {}, and a text in quotes is needed", kind(value.get_ref())));
    };
    Ok(text.as_ref().to_owned())
}

/// A text on one line that is not empty.
pub(super) fn sentence(value: &Value<'_>) -> Result<String, String> {
    let text = text(value)?;
    match text.trim() {
        "" => Err("is empty".into()),
        line if line.contains('\n') => Err("is one sentence on one line; `text` can be longer".into()),
        line => Ok(line.to_owned()),
    }
}

/// A text that `T` can parse.
pub(super) fn parsed<T: FromStr<Err: Display>>(value: &Value<'_>) -> Result<T, String> {
    text(value)?.parse().map_err(|error: T::Err| error.to_string())
}

/// A text that is one of `words`.
pub(super) fn one_of(value: &Value<'_>, words: &[&str]) -> Result<String, String> {
    let text = text(value)?;
    if words.contains(&text.as_str()) {
        return Ok(text);
    }
    let near = did_you_mean(&text, words.iter().copied());
    Err(format!("{text:?} is none of {}{near}", words.join(", ")))
}

pub(super) fn duration(value: &Value<'_>) -> Result<Duration, String> {
    let duration = crate::units::duration(&text(value)?)?;
    if duration > LONGEST { Err("is longer than a day".into()) } else { Ok(duration) }
}

/// A duration above zero.
pub(super) fn positive_duration(value: &Value<'_>) -> Result<Duration, String> {
    let duration = duration(value)?;
    if duration.as_millis() == 0 { Err("is too short: write 1ms or more".into()) } else { Ok(duration) }
}

pub(super) fn count(value: &Value<'_>) -> Result<u64, String> {
    let DeValue::Integer(number) = value.get_ref() else {
        return Err(format!("is {}, and a number is needed", kind(value.get_ref())));
    };
    u64::from_str_radix(number.as_str(), number.radix())
        .map_err(|_| format!("{} is not a number from 0 on", number.as_str()))
}

/// A number from `least` to `most`.
pub(super) fn count_between(value: &Value<'_>, least: u32, most: u32) -> Result<u32, String> {
    let number = count(value)?;
    let in_range = u32::try_from(number).ok().filter(|number| (least..=most).contains(number));
    in_range.ok_or_else(|| format!("is {number}, and can be {least} to {most}"))
}

/// A share in percent, as a number or as `"0.5%"`.
pub(super) fn percent(value: &Value<'_>) -> Result<f64, String> {
    let number = match value.get_ref() {
        DeValue::Float(number) => number.as_str().parse().ok(),
        DeValue::Integer(_) => Some(count(value)? as f64),
        DeValue::String(text) => text.trim_end_matches('%').trim().parse::<f64>().ok(),
        DeValue::Boolean(_) | DeValue::Datetime(_) | DeValue::Array(_) | DeValue::Table(_) => None,
    };
    number
        .filter(|number: &f64| (0.0..=100.0).contains(number))
        .ok_or_else(|| "is a share from 0% to 100%, for example \"0.5%\"".into())
}

/// Requests per second: `100/s`, or `30/m` for one every two seconds.
pub(super) fn rate(value: &Value<'_>) -> Result<f64, String> {
    const MOST: f64 = 10_000.0;
    let text = text(value)?;
    let number = [("/s", 1.0), ("/m", 60.0)].into_iter().find_map(|(unit, seconds)| {
        let number = text.trim().strip_suffix(unit)?.trim().parse::<f64>().ok()?;
        Some(number / seconds)
    });
    match number.filter(|number| number.is_finite() && *number > 0.0) {
        Some(number) if number > MOST => {
            Err(format!("{text:?} is more than {MOST}/s, which the load can't reach"))
        }
        Some(number) => Ok(number),
        None => Err(format!("{text:?} is not a valid rate: write \"100/s\" or \"30/m\"")),
    }
}

/// An array whose elements `read` reads.
pub(super) fn list<'t, T>(
    value: &Value<'t>,
    read: impl Fn(&Value<'t>) -> Result<T, String>,
) -> Result<Vec<T>, String> {
    let DeValue::Array(array) = value.get_ref() else {
        let kind = kind(value.get_ref());
        return Err(format!("is {kind}, and a list is needed, such as [\"iad\", \"lhr\"]"));
    };
    array.iter().map(read).collect()
}

pub(super) fn region(value: &Value<'_>) -> Result<RegionCode, String> {
    let name = text(value)?;
    Regions::default().find(&name).map(|region| region.code).map_err(|error| error.to_string())
}

/// A table of texts.
pub(super) fn texts(value: &Value<'_>) -> Result<BTreeMap<String, String>, String> {
    let DeValue::Table(table) = value.get_ref() else {
        return Err(format!(
            "is {}, and a table is needed, such as {{ name = \"value\" }}",
            kind(value.get_ref())
        ));
    };
    table.iter().map(|(key, value)| Ok((key.get_ref().as_ref().to_owned(), text(value)?))).collect()
}

fn kind(value: &DeValue<'_>) -> &'static str {
    match value {
        DeValue::String(_) => "a text",
        DeValue::Integer(_) | DeValue::Float(_) => "a number",
        DeValue::Boolean(_) => "true or false",
        DeValue::Datetime(_) => "a date",
        DeValue::Array(_) => "a list",
        DeValue::Table(_) => "a table",
    }
}
