//! Reads single values. Each error says what the value should be.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::str::FromStr;
use std::time::Duration;

use fly_toml::did_you_mean;
use fly_toml::fields::{Node, Value};
use skein_model::RegionCode;
use skein_model::region::Regions;

/// The longest time that a scenario can name.
const LONGEST: Duration = Duration::from_secs(24 * 3_600);

pub(super) fn text(value: &Node) -> Result<String, String> {
    let Value::String(text) = &value.value else {
        return Err(format!("is {}, and a string in quotes is needed", kind(value)));
    };
    Ok(text.clone())
}

/// A string on one line that is not empty.
pub(super) fn sentence(value: &Node) -> Result<String, String> {
    let text = text(value)?;
    match text.trim() {
        "" => Err("is empty".into()),
        line if line.contains('\n') => Err("is one sentence on one line; `text` can be longer".into()),
        line => Ok(line.to_owned()),
    }
}

/// The words of a command line, at least one.
pub(super) fn words(value: &Node) -> Result<Vec<String>, String> {
    let words = fly_toml::split_words(&text(value)?).map_err(|error| error.to_string())?;
    if words.is_empty() { Err("is empty".into()) } else { Ok(words) }
}

pub(super) fn boolean(value: &Node) -> Result<bool, String> {
    let Value::Bool(boolean) = value.value else {
        return Err(format!("is {}, and true or false is needed", kind(value)));
    };
    Ok(boolean)
}

/// A string that `T` can parse.
pub(super) fn parsed<T: FromStr<Err: Display>>(value: &Node) -> Result<T, String> {
    text(value)?.parse().map_err(|error: T::Err| error.to_string())
}

/// A string that is one of `words`.
pub(super) fn one_of(value: &Node, words: &[&str]) -> Result<String, String> {
    let text = text(value)?;
    if words.contains(&text.as_str()) {
        return Ok(text);
    }
    let near = did_you_mean(&text, words.iter().copied());
    Err(format!("{text:?} is none of {}{near}", words.join(", ")))
}

pub(super) fn duration(value: &Node) -> Result<Duration, String> {
    let duration = skein_faults::units::duration(&text(value)?)?;
    if duration > LONGEST { Err("is longer than a day".into()) } else { Ok(duration) }
}

/// A duration above zero.
pub(super) fn positive_duration(value: &Node) -> Result<Duration, String> {
    let duration = duration(value)?;
    if duration.as_millis() == 0 { Err("is too short: write 1ms or more".into()) } else { Ok(duration) }
}

pub(super) fn count(value: &Node) -> Result<u64, String> {
    let Value::Integer(number) = &value.value else {
        return Err(format!("is {}, and a number is needed", kind(value)));
    };
    u64::try_from(*number).map_err(|_| format!("{number} is not a number from 0 on"))
}

/// A number from `least` to `most`.
pub(super) fn count_between(value: &Node, least: u32, most: u32) -> Result<u32, String> {
    let number = count(value)?;
    let in_range = u32::try_from(number).ok().filter(|number| (least..=most).contains(number));
    in_range.ok_or_else(|| format!("is {number}, and can be {least} to {most}"))
}

/// A share in percent, as a number or as `"0.5%"`.
pub(super) fn percent(value: &Node) -> Result<f64, String> {
    let number = match &value.value {
        Value::Float(number) => Some(*number),
        Value::Integer(_) => Some(count(value)? as f64),
        Value::String(text) => text.trim_end_matches('%').trim().parse::<f64>().ok(),
        Value::Bool(_) | Value::Date(_) | Value::List(_) | Value::Table(_) => None,
    };
    number
        .filter(|number: &f64| (0.0..=100.0).contains(number))
        .ok_or_else(|| "is a share from 0% to 100%, for example \"0.5%\"".into())
}

/// Requests per second: `100/s`, or `30/m` for one every two seconds.
pub(super) fn rate(value: &Node) -> Result<f64, String> {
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
pub(super) fn list<T>(value: &Node, read: impl Fn(&Node) -> Result<T, String>) -> Result<Vec<T>, String> {
    let Value::List(array) = &value.value else {
        let kind = kind(value);
        return Err(format!("is {kind}, and a list is needed, such as [\"iad\", \"lhr\"]"));
    };
    array.iter().map(read).collect()
}

/// A list of the statuses of final HTTP responses.
pub(super) fn statuses(value: &Node) -> Result<Vec<u16>, String> {
    list(value, |value| count_between(value, 200, 599).map(|status| status as u16))
}

/// A single value, or an array that is not empty.
pub(super) fn one_or_more<T>(
    value: &Node,
    read: impl Fn(&Node) -> Result<T, String>,
) -> Result<Vec<T>, String> {
    let Value::List(array) = &value.value else { return Ok(vec![read(value)?]) };
    if array.is_empty() { Err("is empty".into()) } else { list(value, read) }
}

pub(super) fn region(value: &Node) -> Result<RegionCode, String> {
    let name = text(value)?;
    Regions::default().find(&name).map(|region| region.code).map_err(|error| error.to_string())
}

pub(super) fn texts(value: &Node) -> Result<BTreeMap<String, String>, String> {
    let Value::Table(table) = &value.value else {
        return Err(format!("is {}, and a table is needed, such as {{ name = \"value\" }}", kind(value)));
    };
    table.iter().map(|(key, value)| Ok((key.name.clone(), text(value)?))).collect()
}

fn kind(value: &Node) -> &'static str {
    match &value.value {
        Value::String(_) => "a string",
        Value::Integer(_) | Value::Float(_) => "a number",
        Value::Bool(_) => "true or false",
        Value::Date(_) => "a date",
        Value::List(_) => "a list",
        Value::Table(_) => "a table",
    }
}
