//! `[[ready]]`: a request or command that has to succeed before the run begins.

use std::time::Duration;

use skein_model::{AppName, RegionCode};

use super::surroundings::Surroundings;
use super::table::Table;
use super::types::{Probe, Ready, ReadyRequest};
use super::{request, step, value};

/// The default of [`Ready::within`]. A database cluster needs up to a minute to form.
const WITHIN: Duration = Duration::from_secs(120);
/// The default of [`Ready::timeout`].
const TIMEOUT: Duration = Duration::from_secs(10);
/// The variables that a request can use.
const VARIABLES: [&str; 1] = ["region"];

pub(super) fn read(
    fields: &mut Table<'_, '_>,
    default_app: Option<&AppName>,
    regions: &[RegionCode],
    surroundings: &Surroundings<'_>,
) -> Option<Ready> {
    let within = fields.optional("within", value::positive_duration).unwrap_or(WITHIN);
    let timeout = fields.optional("timeout", value::positive_duration).unwrap_or(TIMEOUT);
    let answer_contains = fields.optional("answer_contains", value::text).unwrap_or_default();
    let command = step::read_own_command(fields, surroundings);
    let request = read_request(fields, default_app, regions);

    if ["request", "shell", "exec"].iter().filter(|key| fields.has(key)).count() != 1 {
        let problem = "write one probe: `request` such as \"GET /health\", `shell` for a command on this host, or \
                       `exec` for one in a Machine";
        fields.error("request", problem);
    }
    let probe = request.map(Box::new).map(Probe::Request).or(command.map(Probe::Command))?;
    Some(Ready { probe, answer_contains, timeout, within })
}

fn read_request(
    fields: &mut Table<'_, '_>,
    default_app: Option<&AppName>,
    regions: &[RegionCode],
) -> Option<ReadyRequest> {
    let template = fields.optional("request", request::read);
    let app = fields.optional("app", value::parsed).or_else(|| default_app.cloned());
    let from = fields.optional("from", |value| value::one_or_more(value, value::region));
    let from = from.unwrap_or_else(|| regions.to_vec());
    let statuses = fields.optional("statuses", value::statuses).unwrap_or_default();
    if !fields.has("request") {
        if let Some(key) = ["app", "from", "statuses"].into_iter().find(|key| fields.has(key)) {
            fields.error(key, "has no effect without `request`");
        }
        return None;
    }

    let template = template?;
    if app.is_none() && !fields.has("app") {
        fields.error("app", "is missing; it says which of the apps gets the request");
    }
    if let Some(region) = from.iter().find(|region| !regions.contains(region)) {
        fields.error("from", &format!("{region} is not a region of this cluster"));
    }
    if let Some(unknown) = template.variables().find(|name| !VARIABLES.contains(name)) {
        fields
            .error("request", &format!("has the unknown variable {{{unknown}}}; here there is only region"));
    }
    if !template.save.is_empty() {
        fields.error("request", "has no `save`, which is for the `setup` of a workload");
    }
    if template.form.is_some() || template.success.is_some() || template.again.is_some() {
        fields.error(
            "request",
            "takes only `request` and `headers`; `statuses` and `answer_contains` describe success",
        );
    }
    Some(ReadyRequest { app: app?, from, template, statuses })
}
