//! The JSON form of a replay instruction, in the body of a response.
//!
//! The body is a JSON object of at most [`MAX_INSTRUCTION`] bytes. Names are case-sensitive, `null` counts as
//! missing, unknown names are ignored, and the last value of a repeated name is used.

use serde_json::{Map, Value};
use skein_model::region::Regions;

use super::{JsonCacheFields, MAX_INSTRUCTION, Replay, ReplayError, Transform, value};

/// Parses an instruction.
///
/// # Errors
/// [`ReplayError`]. The function never panics, and allocates at most a small multiple of the input.
pub fn parse(bytes: &[u8], regions: &Regions) -> Result<Replay, ReplayError> {
    if bytes.len() > MAX_INSTRUCTION {
        return Err(ReplayError::TooLong(bytes.len()));
    }
    let json: Value =
        serde_json::from_slice(bytes).map_err(|error| ReplayError::NotJson(error.to_string()))?;
    let Value::Object(object) = &json else {
        return Err(ReplayError::NotJson(format!("it is {}", kind(&json))));
    };
    let fields = Fields { object, prefix: "" };
    let text = |name| fields.text(name);
    let transform = fields.object("transform", "transform.")?.map(transform).transpose()?;
    let cache = fields.object("cache", "cache.")?;
    // Existing apps set the field in either place.
    let in_cache = cache.map(|cache| cache.boolean("cache.allow_bypass")).transpose()?.flatten();
    let allow_bypass = fields.boolean("allow_bypass")?.unwrap_or_default() || in_cache.unwrap_or_default();
    let replay = Replay {
        regions: text("region")?.map(value::regions).transpose()?.unwrap_or_default(),
        instance: text("instance")?.map(|id| value::instance("instance", id)).transpose()?,
        prefer_instance: text("prefer_instance")?
            .map(|id| value::instance("prefer_instance", id))
            .transpose()?,
        app: text("app")?.map(value::app).transpose()?,
        state: text("state")?.map(value::state).transpose()?,
        elsewhere: fields.boolean("elsewhere")?.unwrap_or_default(),
        timeout: text("timeout")?.map(value::timeout).transpose()?,
        fallback: text("fallback")?.map(value::fallback).transpose()?,
        transform: transform.map(Box::new),
        cache: cache.map(|cache| cache_fields(&cache)).transpose()?,
        allow_bypass,
    };
    value::validate(replay, regions)
}

fn transform(fields: Fields<'_>) -> Result<Transform, ReplayError> {
    let delete = "transform.delete_headers";
    let set = "transform.set_headers";
    let mut transform = Transform {
        path: fields.text("transform.path")?.map(value::path).transpose()?,
        ..Transform::default()
    };
    for item in fields.list(delete)? {
        let name = item.as_str().ok_or_else(|| wrong_type(delete, item, "a list of headers' names"))?;
        transform.delete_headers.push(value::header_to_delete(name)?);
    }
    for item in fields.list(set)? {
        let part = |name| item.get(name).and_then(Value::as_str);
        let (Some(name), Some(text)) = (part("name"), part("value")) else {
            // The error does not contain the value, since the value may be secret.
            return Err(value::invalid(set, kind(item), "a list of objects with the strings name and value"));
        };
        transform.set_headers.push(value::header_to_set(name, text)?);
    }
    Ok(transform)
}

fn cache_fields(fields: &Fields<'_>) -> Result<JsonCacheFields, ReplayError> {
    let ttl = "cache.ttl";
    let seconds =
        |found: &Value| found.as_u64().ok_or_else(|| wrong_type(ttl, found, "a whole number of seconds"));
    Ok(JsonCacheFields {
        prefix: fields.text("cache.prefix")?.map(str::to_owned),
        ttl: fields.get(ttl).map(seconds).transpose()?,
        invalidate: fields.boolean("cache.invalidate")?.unwrap_or_default(),
    })
}

/// The fields of an object. Lookups use the full name, for example `cache.ttl`.
#[derive(Clone, Copy)]
struct Fields<'v> {
    object: &'v Map<String, Value>,
    /// The prefix of the full name, including the dot.
    prefix: &'static str,
}

impl<'v> Fields<'v> {
    fn get(&self, name: &'static str) -> Option<&'v Value> {
        let key = name.strip_prefix(self.prefix).unwrap_or(name);
        self.object.get(key).filter(|found| !found.is_null())
    }

    fn text(&self, name: &'static str) -> Result<Option<&'v str>, ReplayError> {
        let text = |found: &'v Value| found.as_str().ok_or_else(|| wrong_type(name, found, "a string"));
        self.get(name).map(text).transpose()
    }

    fn boolean(&self, name: &'static str) -> Result<Option<bool>, ReplayError> {
        let boolean = |found: &Value| found.as_bool().ok_or_else(|| wrong_type(name, found, "true or false"));
        self.get(name).map(boolean).transpose()
    }

    fn list(&self, name: &'static str) -> Result<&'v [Value], ReplayError> {
        match self.get(name) {
            None => Ok(&[]),
            Some(Value::Array(list)) => Ok(list),
            Some(other) => Err(wrong_type(name, other, "a list")),
        }
    }

    fn object(&self, name: &'static str, prefix: &'static str) -> Result<Option<Fields<'v>>, ReplayError> {
        match self.get(name) {
            None => Ok(None),
            Some(Value::Object(object)) => Ok(Some(Self { object, prefix })),
            Some(other) => Err(wrong_type(name, other, "an object")),
        }
    }
}

fn wrong_type(field: &'static str, found: &Value, takes: &'static str) -> ReplayError {
    match found {
        Value::String(text) => value::invalid(field, text, takes),
        Value::Bool(_) | Value::Number(_) => value::invalid(field, &found.to_string(), takes),
        Value::Null | Value::Array(_) | Value::Object(_) => value::invalid(field, kind(found), takes),
    }
}

fn kind(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "true or false",
        Value::Number(_) => "a number",
        Value::String(_) => "a string",
        Value::Array(_) => "a list",
        Value::Object(_) => "an object",
    }
}

#[cfg(test)]
mod tests;
