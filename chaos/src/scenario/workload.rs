//! `[[workload]]`: clients that write and read, and what must hold for their history.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fly_toml::fields::{Node, Value};
use serde::{Deserialize, Serialize};
use skein_model::{AppName, RegionCode};

use super::table::Table;
use super::{request, value};
use crate::client::{RequestTemplate, Source, Template};
use crate::millis;
use crate::workloads::{Restriction, WorkloadKind};

/// The most operations that the rate of a workload may come to.
pub(super) const MAX_OPERATIONS: f64 = 2e6;
/// The defaults.
const RATE: f64 = 20.0;
const CLIENTS: u32 = 2;
const KEYS: u32 = 3;
const TIMEOUT: Duration = Duration::from_secs(5);
const SETTLE: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, PartialEq)]
pub struct Workload {
    /// What the report calls it.
    pub name: String,
    pub kind: WorkloadKind,
    pub app: AppName,
    /// The most operations per second, of all clients together.
    pub rate: f64,
    pub(crate) from: Vec<RegionCode>,
    /// The number of clients in each region.
    pub(crate) clients: u32,
    /// What `{key}` stands for. A set has one key.
    pub(crate) keys: Vec<String>,
    /// What each client sends first.
    pub(crate) setup: Vec<RequestTemplate>,
    pub(crate) write: RequestTemplate,
    /// Reads a key or an item. A set has this or `list`, or both.
    pub(crate) read: Option<RequestTemplate>,
    pub(crate) list: Option<RequestTemplate>,
    /// Where the answer to a write has the id of its item, in the order in which to look.
    pub(crate) id: Vec<Source>,
    /// The text before and after a value that counts in an answer.
    pub(crate) pattern: Option<[String; 2]>,
    pub(crate) timeout: Duration,
    /// How long the final reads are repeated while they fail or miss a write.
    pub(crate) settle: Duration,
    pub(crate) expect: Guarantees,
}

/// What must hold for a history.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Guarantees {
    pub no_lost_writes: bool,
    pub no_duplicates: bool,
    pub read_your_writes: bool,
    pub monotonic_reads: bool,
    pub linearizable: bool,
    #[serde(with = "millis::option")]
    pub max_staleness: Option<Duration>,
    /// How long the app may take for any answer, also for an error.
    #[serde(with = "millis::option")]
    pub answered_within: Option<Duration>,
}

pub(super) fn read(
    fields: &mut Table<'_, '_>,
    default_app: Option<&AppName>,
    regions: &[RegionCode],
) -> Option<Workload> {
    let kinds = WorkloadKind::names();
    let purpose = format!("what is written: \"{}\"", kinds.join("\" or \""));
    let kind_name = fields.required("kind", &purpose, |value| value::one_of(value, &kinds));
    let kind = kind_name.as_deref().and_then(WorkloadKind::named);
    let name = fields.optional("name", value::sentence).or(kind_name);
    let app = match default_app {
        Some(app) => fields.optional("app", value::parsed).or_else(|| Some(app.clone())),
        None => fields.required("app", "which of the apps gets the requests", value::parsed),
    };
    let rate = fields.optional("rate", value::rate).unwrap_or(RATE);
    let from =
        fields.optional("from", |value| value::one_or_more(value, value::region)).unwrap_or(regions.to_vec());
    let clients = fields.optional("clients", |value| value::count_between(value, 1, 100)).unwrap_or(CLIENTS);
    let keys = fields.optional("keys", keys);
    let headers = fields.optional("headers", request::headers).unwrap_or_default();
    let setup =
        fields.optional("setup", |value| value::one_or_more(value, request::read)).unwrap_or_default();
    let write = fields.required(
        "write",
        "how a value is written, such as 'POST /orders item={value}'",
        request::read,
    );
    let read = fields.optional("read", request::read);
    let list = fields.optional("list", request::read);
    let id = fields.optional("id", |value| Ok(vec![request::source(value)?]));
    let id = id.unwrap_or(vec![Source::Json("/id".into()), Source::Location]);
    let pattern = fields.optional("pattern", pattern);
    let timeout = fields.optional("timeout", value::positive_duration).unwrap_or(TIMEOUT);
    let settle = fields.optional("settle", value::duration).unwrap_or(SETTLE);
    let usual =
        Guarantees { no_lost_writes: true, no_duplicates: fields.has("list"), ..Guarantees::default() };
    let expect = fields.table("expect", |fields| guarantees(fields, &usual)).unwrap_or(usual);
    let write = write?;
    let keys = keys.unwrap_or_else(|| numbered_keys(if write.uses("key") { KEYS } else { 1 }));
    let mut workload = Workload {
        name: name?,
        kind: kind?,
        app: app?,
        rate,
        from,
        clients,
        keys,
        setup,
        write,
        read,
        list,
        id,
        pattern,
        timeout,
        settle,
        expect,
    };
    complete_requests(fields, &mut workload, &headers);
    report_contradictions(fields, &workload, regions);
    Some(workload)
}

fn numbered_keys(count: u32) -> Vec<String> {
    (1..=count).map(|number| number.to_string()).collect()
}

fn keys(value: &Node) -> Result<Vec<String>, String> {
    if matches!(value.value, Value::Integer(_)) {
        return value::count_between(value, 1, 1_000).map(numbered_keys);
    }
    Ok(BTreeSet::from_iter(value::one_or_more(value, value::sentence)?).into_iter().collect())
}

fn pattern(value: &Node) -> Result<[String; 2], String> {
    let text = value::text(value)?;
    let (before, after) =
        text.split_once("{value}").ok_or("has no {value}: write for example \"<li>{value}\"")?;
    Ok([before.to_owned(), after.to_owned()])
}

fn guarantees(fields: &mut Table<'_, '_>, usual: &Guarantees) -> Guarantees {
    Guarantees {
        no_lost_writes: fields.optional("no_lost_writes", value::boolean).unwrap_or(usual.no_lost_writes),
        no_duplicates: fields.optional("no_duplicates", value::boolean).unwrap_or(usual.no_duplicates),
        read_your_writes: fields.optional("read_your_writes", value::boolean).unwrap_or_default(),
        monotonic_reads: fields.optional("monotonic_reads", value::boolean).unwrap_or_default(),
        linearizable: fields.optional("linearizable", value::boolean).unwrap_or_default(),
        max_staleness: fields.optional("max_staleness", value::duration),
        answered_within: fields.optional("answered_within", value::positive_duration),
    }
}

/// Gives each request the common headers, and reports its unknown variables.
fn complete_requests(
    fields: &mut Table<'_, '_>,
    workload: &mut Workload,
    headers: &BTreeMap<String, Template>,
) {
    let setup = workload.setup.iter_mut().map(|request| ("setup", Some(request), &[][..]));
    let others = [
        ("write", Some(&mut workload.write), workload.kind.write_variables()),
        ("read", workload.read.as_mut(), workload.kind.read_variables()),
        ("list", workload.list.as_mut(), &[]),
    ];
    let mut common = vec!["client".to_owned(), "region".to_owned()];
    for (key, request, own) in setup.chain(others) {
        let Some(request) = request else { continue };
        let known: Vec<&str> = own.iter().copied().chain(common.iter().map(String::as_str)).collect();
        for (name, value) in headers {
            // A login goes without the token that it fetches.
            if key != "setup" || value.variables().all(|name| known.contains(&name)) {
                request.headers.entry(name.clone()).or_insert_with(|| value.clone());
            }
        }
        if let Some(unknown) = request.variables().find(|name| !known.contains(name)) {
            let near = fly_toml::did_you_mean(unknown, known.iter().copied());
            fields.error(
                key,
                &format!("has the unknown variable {{{unknown}}}; here there are {}{near}", known.join(", ")),
            );
        }
        if key != "setup" && !request.save.is_empty() {
            fields.error(key, "has no `save`, which is for `setup`; `id` says where the id of an item is");
        }
        common.extend(request.save.keys().cloned());
    }
}

fn report_contradictions(fields: &mut Table<'_, '_>, workload: &Workload, regions: &[RegionCode]) {
    let Workload { write, read, expect, .. } = workload;
    let read_uses = |name: &str| read.as_ref().is_some_and(|read| read.uses(name));
    let rules = [
        (!write.uses("value"), "write", "has no {value}, by which a read tells this write from others"),
        (
            !fields.has("read") && !fields.has("list"),
            "read",
            "is missing; write it, or `list` for all items of a set",
        ),
        (fields.has("keys") && !write.uses("key"), "keys", "has no effect: `write` has no {key}"),
        (fields.has("id") && !read_uses("id"), "id", "has no effect: `read` has no {id}"),
        (expect.no_duplicates && !fields.has("list"), "expect", "`no_duplicates` needs the `list` of a set"),
        (
            expect.answered_within >= Some(workload.timeout),
            "timeout",
            "has to be longer than `answered_within`",
        ),
        (
            workload.from.iter().any(|region| !regions.contains(region)),
            "from",
            "has a region that this cluster lacks",
        ),
    ];
    let common = rules.map(|(is_broken, key, problem)| Restriction { is_broken, key, problem });
    let mut restrictions = workload.kind.restrictions(workload).into_iter().chain(common);
    if let Some(Restriction { key, problem, .. }) = restrictions.find(|rule| rule.is_broken) {
        fields.error(key, problem);
    }
}
