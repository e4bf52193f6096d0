//! `[[load]]`: requests at a steady rate.

use std::collections::BTreeMap;
use std::time::Duration;

use skein_model::region::Regions;
use skein_model::{AppName, RegionCode};

use super::table::Table;
use super::{CalledMachine, Expect, Load, Order, expect, value};

/// The default time that a client waits for an answer.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The default of [`Load::connections`].
const CONNECTIONS: u32 = 200;
/// The largest value of [`Load::connections`].
const MOST_CONNECTIONS: u32 = 2_000;

pub(super) fn default_load(app: &AppName, rate: f64, from: &[RegionCode]) -> Load {
    Load {
        app: app.clone(),
        order: Order::default(),
        expect: Expect::default(),
        rate,
        from: from.to_vec(),
        method: "GET".into(),
        path: "/".into(),
        headers: BTreeMap::new(),
        body: String::new(),
        answer_contains: String::new(),
        statuses: Vec::new(),
        calls: None,
        connections: CONNECTIONS,
        timeout: TIMEOUT,
        start: Duration::ZERO,
        end: None,
    }
}

pub(super) fn read(
    fields: &mut Table<'_, '_>,
    only_app: Option<&AppName>,
    regions: &[RegionCode],
) -> Option<Load> {
    let app = match only_app {
        Some(only) => fields.optional("app", value::parsed).or_else(|| Some(only.clone())),
        None => fields.required("app", "which of the apps gets the requests", value::parsed),
    };
    let rate = fields.required("rate", "how many requests are sent, for example \"100/s\"", value::rate);
    let from = fields.optional("from", |value| match value::list(value, value::region)? {
        list if list.is_empty() => Err("names no region".into()),
        list => Ok(list),
    });
    let method = fields.optional("method", |value| {
        let method = value::text(value)?;
        let is_valid = http::Method::from_bytes(method.as_bytes()).is_ok() && method != "CONNECT";
        if is_valid {
            Ok(method)
        } else {
            Err(format!("{method:?} is not a valid method: write for example \"POST\""))
        }
    });
    let path = fields.optional("path", |value| {
        let path = value::text(value)?;
        let is_valid = path.starts_with('/') && path.parse::<http::uri::PathAndQuery>().is_ok();
        if is_valid {
            Ok(path)
        } else {
            Err(format!("{path:?} is not a valid path: write for example \"/cart?id=1\""))
        }
    });
    let headers = fields.optional("headers", |value| {
        let headers = value::texts(value)?;
        for (name, value) in &headers {
            http::HeaderName::from_bytes(name.as_bytes())
                .map_err(|_| format!("{name:?} is not a valid header name"))?;
            http::HeaderValue::from_str(value).map_err(|_| format!("{value:?} can't be sent in a header"))?;
        }
        Ok(headers)
    });
    let body = fields.optional("body", value::text);
    let answer_contains = fields.optional("answer_contains", value::text);
    let statuses = fields.optional("statuses", value::statuses);
    let calls = fields.optional("calls", |value| called_machine(&value::text(value)?));
    if calls.is_some() && (path.is_some() || method.is_some()) {
        fields.error("calls", "sets the method and the path itself: leave them out");
    }
    let connections =
        fields.optional("connections", |value| value::count_between(value, 1, MOST_CONNECTIONS));
    let timeout = fields.optional("timeout", value::positive_duration);
    let start = fields.optional("start", value::duration);
    let end = fields.optional("end", value::positive_duration);
    let order = Order::read(fields);
    let expect = fields.table("expect", expect::of_requests).unwrap_or_default();
    let default = default_load(&app?, rate?, regions);
    Some(Load {
        order,
        expect,
        from: from.unwrap_or(default.from),
        method: method.unwrap_or(default.method),
        path: path.unwrap_or(default.path),
        headers: headers.unwrap_or_default(),
        body: body.unwrap_or_default(),
        answer_contains: answer_contains.unwrap_or_default(),
        statuses: statuses.unwrap_or_default(),
        calls,
        connections: connections.unwrap_or(default.connections),
        timeout: timeout.unwrap_or(default.timeout),
        start: start.unwrap_or_default(),
        end,
        ..default
    })
}

fn called_machine(text: &str) -> Result<CalledMachine, String> {
    let [app, region] = text.split_whitespace().collect::<Vec<_>>()[..] else {
        return Err("is an app and a region, such as \"shop lhr\"".into());
    };
    let app = app.parse::<AppName>().map_err(|error| error.to_string())?;
    let region = Regions::default().find(region).map_err(|error| error.to_string())?.code;
    Ok(CalledMachine { app, region })
}
