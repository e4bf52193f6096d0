//! Validates the values of an instruction's fields, for both forms of an instruction.

use std::time::Duration;

use http::header::{HeaderName, HeaderValue};
use http::uri::PathAndQuery;
use skein_model::id::AppName;
use skein_model::machine::GoDuration;
use skein_model::region::Regions;

use super::{Fallback, Replay, ReplayError};
use crate::headers;

/// The maximum length of an invalid value in its error, in characters.
const MAX_QUOTED_CHARS: usize = 80;

pub(super) fn invalid(field: &'static str, value: &str, takes: &'static str) -> ReplayError {
    ReplayError::Value { field, value: value.chars().take(MAX_QUOTED_CHARS).collect(), takes }
}

/// Parses a list of regions. [`validate`] checks later whether they exist.
pub(super) fn regions(value: &str) -> Result<Vec<String>, ReplayError> {
    let names: Vec<String> =
        value.split(',').map(str::trim).filter(|name| !name.is_empty()).map(str::to_owned).collect();
    if names.is_empty() {
        Err(ReplayError::Region(value.chars().take(MAX_QUOTED_CHARS).collect()))
    } else {
        Ok(names)
    }
}

pub(super) fn instance(field: &'static str, value: &str) -> Result<String, ReplayError> {
    let is_letter = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
    let is_word = !value.is_empty() && value.bytes().all(is_letter);
    if is_word { Ok(value.to_owned()) } else { Err(invalid(field, value, "a Machine's id")) }
}

pub(super) fn app(value: &str) -> Result<String, ReplayError> {
    match value.parse::<AppName>() {
        Ok(_) => Ok(value.to_owned()),
        Err(_) => Err(invalid("app", value, "an app's name")),
    }
}

/// The state must be a valid header value, so that it cannot add another header to the request.
pub(super) fn state(value: &str) -> Result<String, ReplayError> {
    let is_valid = value.is_ascii() && HeaderValue::from_str(value).is_ok();
    if is_valid {
        Ok(value.to_owned())
    } else {
        Err(invalid("state", value, "visible ASCII characters, spaces and tabs"))
    }
}

pub(super) fn timeout(value: &str) -> Result<Duration, ReplayError> {
    match value.parse::<GoDuration>() {
        Ok(GoDuration(timeout)) if !timeout.is_zero() => Ok(timeout),
        Ok(_) | Err(_) => Err(invalid("timeout", value, "a duration above zero, such as 10s or 800ms")),
    }
}

pub(super) fn fallback(value: &str) -> Result<Fallback, ReplayError> {
    [Fallback::ForceSelf, Fallback::PreferSelf]
        .into_iter()
        .find(|fallback| fallback.as_str() == value)
        .ok_or_else(|| invalid("fallback", value, "force_self or prefer_self"))
}

/// The path and query, as they appear in a request line.
pub(super) fn path(value: &str) -> Result<PathAndQuery, ReplayError> {
    let takes =
        "a path that begins with /, optionally with a query, in ASCII characters without spaces and #";
    let is_valid =
        value.starts_with('/') && value.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'#');
    let path = is_valid.then(|| value.parse::<PathAndQuery>().ok()).flatten();
    path.ok_or_else(|| invalid("transform.path", value, takes))
}

pub(super) fn header_to_delete(name: &str) -> Result<HeaderName, ReplayError> {
    let field = "transform.delete_headers";
    let name =
        HeaderName::from_bytes(name.as_bytes()).map_err(|_| invalid(field, name, "names of headers"))?;
    if headers::is_fixed_in_replay(name.as_str()) { Err(reserved(field, &name)) } else { Ok(name) }
}

pub(super) fn header_to_set(name: &str, value: &str) -> Result<(HeaderName, HeaderValue), ReplayError> {
    let field = "transform.set_headers";
    let name =
        HeaderName::from_bytes(name.as_bytes()).map_err(|_| invalid(field, name, "a header's name"))?;
    if headers::is_fixed_in_replay(name.as_str()) || headers::is_set_by_proxy(name.as_str()) {
        return Err(reserved(field, &name));
    }
    // The error does not contain the value, since the value may be secret.
    let value = HeaderValue::from_str(value.trim_matches([' ', '\t']))
        .map_err(|_| invalid(field, name.as_str(), "its value must be text without control characters"))?;
    Ok((name, value))
}

fn reserved(field: &'static str, name: &HeaderName) -> ReplayError {
    ReplayError::Reserved { field, name: name.as_str().chars().take(MAX_QUOTED_CHARS).collect() }
}

/// Checks the complete instruction: its regions exist, and it names a target.
pub(super) fn validate(replay: Replay, table: &Regions) -> Result<Replay, ReplayError> {
    let sample_region = table.iter().next().map(|region| region.code);
    let known = |name: &&String| sample_region.is_some_and(|region| table.matches(name, region).is_some());
    if let Some(unknown) = replay.regions.iter().find(|name| !known(name)) {
        return Err(ReplayError::Region(unknown.chars().take(MAX_QUOTED_CHARS).collect()));
    }
    let has_target = !replay.regions.is_empty()
        || replay.instance.is_some()
        || replay.prefer_instance.is_some()
        || replay.app.is_some()
        || replay.elsewhere;
    if has_target { Ok(replay) } else { Err(ReplayError::Empty) }
}
