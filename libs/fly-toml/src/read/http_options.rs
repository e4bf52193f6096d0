//! `http_options` of a service or port.

use serde_json::Value as Json;

use crate::model::{HttpOptions, HttpResponseOptions, ReplayCacheRule};
use crate::platform::Setting;
use crate::report::Report;
use crate::tree::{Value, short};
use crate::value::{Fields, Item, NumberUnit};

pub(super) fn http_options(item: &Item<'_>, report: &mut Report<'_>) -> Option<HttpOptions> {
    let mut fields = item.fields(report)?;
    let mut options = HttpOptions {
        compress: fields.take("compress").and_then(|item| item.boolean(report)),
        response: fields.take("response").and_then(|item| response(&item, report)),
        h2_backend: fields.take("h2_backend").and_then(|item| item.boolean(report)).unwrap_or_default(),
        idle_timeout: fields.take("idle_timeout").and_then(|item| whole_seconds(&item, report)),
        headers_read_timeout: fields
            .take("headers_read_timeout")
            .and_then(|item| whole_seconds(&item, report)),
        ..HttpOptions::default()
    };
    if let Some(item) = fields.take("replay_cache") {
        let tables = item.tables(report);
        options.replay_cache = Some(tables.into_iter().map(|fields| replay_cache(fields, report)).collect());
    }
    fields.finish(report);
    Some(options)
}

/// A duration in seconds, rounded up: the Machines API takes whole seconds here.
fn whole_seconds(item: &Item<'_>, report: &mut Report<'_>) -> Option<u64> {
    let time = item.duration(NumberUnit::Seconds, report)?.0;
    Some(time.as_secs() + u64::from(time.subsec_nanos() > 0))
}

/// Reads a rule of `replay_cache`. An incomplete rule is not an error: examples in the documentation show
/// single options.
fn replay_cache(mut fields: Fields<'_>, report: &mut Report<'_>) -> ReplayCacheRule {
    let mut required = |name| {
        let item = fields.take(name);
        if item.is_none() {
            let message = format!("a replay cache without `{name}` has no effect");
            report.warn(fields.span.clone(), &fields.path, message);
        }
        item
    };
    let path_prefix = required("path_prefix");
    let name = required("name");
    let kind = required("type");
    let ttl_seconds = required("ttl_seconds");
    let path_prefix = path_prefix.and_then(|item| {
        let path = item.string("a path such as \"/api\", perhaps behind a host", report)?;
        report.check_setting(Setting::ReplayCachePath(&path), item.span(), &item.path);
        Some(path)
    });
    let ttl_seconds = ttl_seconds.and_then(|item| {
        let seconds = whole_seconds(&item, report)?;
        report.check_setting(Setting::ReplayCacheSeconds(seconds), item.span(), &item.path);
        Some(seconds)
    });
    let rule = ReplayCacheRule {
        allow_bypass: fields.take("allow_bypass").and_then(|item| item.boolean(report)),
        name: name.and_then(|item| item.string("a cookie's or header's name", report)),
        path_prefix,
        ttl_seconds,
        kind: kind.and_then(|item| item.one_of(&["cookie", "header"], report)),
        ..ReplayCacheRule::default()
    };
    fields.finish(report);
    rule
}

fn response(item: &Item<'_>, report: &mut Report<'_>) -> Option<HttpResponseOptions> {
    let mut fields = item.fields(report)?;
    let mut options = HttpResponseOptions {
        pristine: fields.take("pristine").and_then(|item| item.boolean(report)).unwrap_or(false),
        ..HttpResponseOptions::default()
    };
    if let Some(headers) = fields.take("headers").and_then(|item| item.fields(report)) {
        for (name, span, item) in headers.all() {
            if http::HeaderName::from_bytes(name.as_bytes()).is_err() {
                let message = format!("{:?} can't be the name of a header", short(&name));
                report.error(span, &item.path, message);
            }
            options.headers.extend(response_header(&item, report).map(|value| (name, value)));
        }
    }
    fields.finish(report);
    Some(options)
}

fn response_header(item: &Item<'_>, report: &mut Report<'_>) -> Option<Json> {
    match &item.node.value {
        Value::Bool(false) => Some(Json::Bool(false)),
        Value::List(_) => {
            let texts = item.strings("a list of strings", report)?;
            texts.iter().for_each(|text| check_header_value(text, item, report));
            Some(texts.into())
        }
        Value::String(text) => {
            check_header_value(text, item, report);
            Some(text.clone().into())
        }
        Value::Bool(true) | Value::Integer(_) | Value::Float(_) | Value::Date(_) | Value::Table(_) => {
            item.report_mismatch("a string or a list of strings, or false to remove it", report);
            None
        }
    }
}

fn check_header_value(text: &str, item: &Item<'_>, report: &mut Report<'_>) {
    if http::HeaderValue::from_str(text).is_err() {
        report.error(item.span(), &item.path, "a header's value can't have control characters".into());
    }
}
