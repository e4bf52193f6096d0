//! Reads the requests of workloads and probes.

use std::collections::BTreeMap;

use fly_toml::fields::{Node, Value};
use http::{HeaderName, HeaderValue};

use super::value;
use crate::client::{RequestTemplate, Source, Template};

/// Reads `"POST /path body"`, or a table with that line as `request`, and `headers` or `save`.
pub(super) fn read(value: &Node) -> Result<RequestTemplate, String> {
    let Value::Table(table) = &value.value else { return RequestTemplate::of_line(&value::text(value)?) };
    let line = table.iter().find(|(key, _)| key.name == "request");
    let (_, line) = line.ok_or("has no `request`: write for example { request = \"GET /orders\" }")?;
    let mut request = RequestTemplate::of_line(&value::text(line)?)?;
    for (key, value) in table.iter() {
        match key.name.as_str() {
            "request" => {}
            "headers" => request.headers = headers(value)?,
            "save" => {
                request.save =
                    value::texts(value)?.into_iter().map(|(name, text)| (name, Source::new(&text))).collect()
            }
            other => {
                return Err(format!("has the unknown field {other:?}; there are request, headers, save"));
            }
        }
    }
    Ok(request)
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
