//! Reads the requests of workloads and probes.

use std::collections::BTreeMap;

use fly_toml::fields::{Node, Value};
use http::{HeaderName, HeaderValue};

use super::value;
use crate::client::{RequestTemplate, Source, Success, Template, json_pointer};

/// Reads `"POST /path body"`, or a table with that line as `request`, or with the page of a `form`.
pub(super) fn read(value: &Node) -> Result<RequestTemplate, String> {
    let Value::Table(table) = &value.value else { return RequestTemplate::of_line(&value::text(value)?) };
    let field = |name: &str| table.iter().find(|(key, _)| key.name == name).map(|(_, value)| value);
    let mut request = match (field("request"), field("form")) {
        (Some(line), None) => RequestTemplate::of_line(&value::text(line)?)?,
        (None, Some(page)) => form(page, field("fields"))?,
        (Some(_), Some(_)) => return Err("has both `request` and `form`; write one of them".into()),
        (None, None) => {
            return Err(
                "has no `request`: write for example { request = \"GET /orders\" }, or a `form`".into()
            );
        }
    };

    for (key, value) in table {
        match key.name.as_str() {
            "request" | "form" => {}
            "fields" if request.form.is_some() => {}
            "fields" => return Err("has `fields` without the `form` that they are typed into".into()),
            "headers" => request.headers = headers(value)?,
            "save" => request.save = sources(value)?,
            "success" => {
                request.success = Some(success(value).map_err(|problem| format!("`success` {problem}"))?)
            }
            "again" => {
                request.again = Some(value::boolean(value).map_err(|problem| format!("`again` {problem}"))?)
            }
            other => {
                return Err(format!(
                    "has the unknown field {other:?}; there are request, form, fields, headers, save, success, again"
                ));
            }
        }
    }
    Ok(request)
}

fn form(page: &Node, fields: Option<&Node>) -> Result<RequestTemplate, String> {
    let path = value::text(page)?;
    let is_path = path.starts_with('/') && !path.trim_end().contains(char::is_whitespace);
    if !is_path {
        return Err(format!(
            "`form` is the path of the page that has the form, such as \"/notes/new\", and not {path:?}"
        ));
    }
    let fields =
        fields.ok_or("has no `fields`: write what is typed, such as fields = { title = \"{value}\" }")?;

    let mut request = RequestTemplate::of_line(&format!("GET {path}"))?;
    request.form =
        Some(value::texts(fields)?.into_iter().map(|(name, text)| (name, Template::new(&text))).collect());
    Ok(request)
}

fn sources(value: &Node) -> Result<BTreeMap<String, Source>, String> {
    value::texts(value)?.into_iter().map(|(name, text)| Ok((name, Source::parse(&text)?))).collect()
}

pub(super) fn source(value: &Node) -> Result<Source, String> {
    Source::parse(&value::sentence(value)?)
}

/// Reads the text that a successful response contains, or a table of conditions.
pub(super) fn success(value: &Node) -> Result<Success, String> {
    let text = |value: &Node| value::sentence(value).map(|text| Some(Template::new(&text)));
    let Value::Table(table) = &value.value else {
        return Ok(Success { contains: text(value)?, ..Success::default() });
    };

    let mut success = Success::default();
    for (key, value) in table {
        match key.name.as_str() {
            "status" => {
                success.statuses =
                    value::one_or_more(value, |status| Ok(value::count_between(status, 200, 599)? as u16))?;
            }
            "contains" => success.contains = text(value)?,
            "lacks" => success.lacks = text(value)?,
            "json" if matches!(value.value, Value::Table(_)) => json_fields("", value, &mut success.json)?,
            "json" => return Err("needs a table as `json`, such as { ok = true }".into()),
            other => {
                return Err(format!(
                    "has the unknown field {other:?}; there are status, contains, lacks, json"
                ));
            }
        }
    }
    if success == Success::default() {
        return Err("is empty: write for example { json = { ok = true } }".into());
    }
    Ok(success)
}

/// Adds the expected fields below a JSON pointer.
fn json_fields(
    pointer: &str,
    value: &Node,
    fields: &mut BTreeMap<String, serde_json::Value>,
) -> Result<(), String> {
    let expected = match &value.value {
        Value::Table(table) => {
            for (key, value) in table {
                json_fields(&format!("{pointer}{}", json_pointer(&key.name)), value, fields)?;
            }
            return Ok(());
        }
        Value::String(text) | Value::Date(text) => text.as_str().into(),
        Value::Integer(number) => (*number).into(),
        Value::Float(number) => (*number).into(),
        Value::Bool(is_true) => (*is_true).into(),
        Value::List(items) if items.is_empty() => serde_json::Value::Array(Vec::new()),
        Value::List(_) => {
            return Err("compares single fields: name an item of a list by its index, such as \"a.0\"".into());
        }
    };
    fields.insert(pointer.to_owned(), expected);
    Ok(())
}

/// Reads a table of headers. Their names become lower case.
pub(super) fn headers(value: &Node) -> Result<BTreeMap<String, Template>, String> {
    let header = |(name, text): (String, String)| {
        let name: HeaderName = name.parse().map_err(|_| format!("{name:?} is not a valid header name"))?;
        HeaderValue::from_str(&text).map_err(|_| format!("{text:?} can't be sent in a header"))?;
        Ok((name.to_string(), Template::new(&text)))
    };
    value::texts(value)?.into_iter().map(header).collect()
}
