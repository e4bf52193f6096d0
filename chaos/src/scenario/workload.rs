//! Reads `[[workload]]`: clients that write and read, and what must hold for their history.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fly_toml::fields::{Node, Value};
use skein_model::{AppName, RegionCode};

use super::table::Table;
use super::{request, value};
use crate::client::{RequestTemplate, Source, Success, Template};
use crate::workloads::{Guarantees, Mode, Paging, Restriction, Workload, kind_named, kind_names};

/// The most operations that the rate of a workload may come to.
pub(super) const MAX_OPERATIONS: f64 = 2e6;
/// The defaults.
const RATE: f64 = 20.0;
const CLIENTS: u32 = 2;
const KEYS: u32 = 3;
const TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn read(
    fields: &mut Table<'_, '_>,
    default_app: Option<&AppName>,
    regions: &[RegionCode],
) -> Option<Workload> {
    let kinds = kind_names();
    let purpose = format!("what is written: \"{}\"", kinds.join("\" or \""));
    let kind_name = fields.required("kind", &purpose, |value| value::one_of(value, &kinds));
    let kind = kind_name.as_deref().and_then(kind_named);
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
    let create = fields.optional("create", request::read);
    let write = fields.required(
        "write",
        "how a value is written, such as 'POST /orders item={value}'",
        request::read,
    );
    let read = fields.optional("read", request::read);
    let list = fields.optional("list", request::read);
    let id = fields.optional("id", request::source);
    let id = id.map_or_else(|| vec![Source::Json("/id".into()), Source::Location], |source| vec![source]);
    let success = fields.optional("success", request::success);
    let paging = paging(fields, list.as_ref(), &setup);
    let pattern = fields.optional("pattern", pattern);
    let timeout = fields.optional("timeout", value::positive_duration).unwrap_or(TIMEOUT);
    let settle = fields.optional("settle", value::duration);
    let usual = kind.map(|kind| kind.usual_guarantees(&|key| fields.has(key))).unwrap_or_default();
    let expect = fields.table("expect", |fields| guarantees(fields, &usual)).unwrap_or(usual);
    let mut write = write?;
    if success.is_some() && write.success.is_some() {
        fields.error("success", "is in `write` too; keep one of them");
    }
    write.success = write.success.or(success);
    let kind = kind?;
    let keys = keys.unwrap_or_else(|| match kind.mode() {
        Mode::Reads(_) => numbered_keys(if write.uses("key") { KEYS } else { 1 }),
        Mode::Volleys => Vec::new(),
    });
    let mut workload = Workload {
        name: name?,
        kind,
        app: app?,
        rate,
        from,
        clients,
        keys,
        setup,
        create,
        write,
        read,
        list,
        paging,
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

/// A variable that `setup` saves keeps that meaning.
fn paging(fields: &mut Table<'_, '_>, list: Option<&RequestTemplate>, setup: &[RequestTemplate]) -> Paging {
    let first = fields.optional("first_page", |value| value::count_between(value, 0, 1));
    let page_size = fields.optional("page_size", |value| value::count_between(value, 1, 1_000_000));
    let next = fields.optional("next", request::source);
    let cursor = fields.optional("cursor", request::source);
    let is_saved = |name: &str| setup.iter().any(|request| request.save.contains_key(name));
    let uses = |name: &str| list.is_some_and(|list| list.uses(name)) && !is_saved(name);

    let variables = ["page", "offset", "cursor"].into_iter().filter(|name| uses(name)).count();
    if variables > 1 {
        fields.error("list", "takes only one of {page}, {offset} and {cursor}");
    }
    if fields.has("next") && (list.is_none() || variables > 0) {
        fields.error("next", "is for a `list` without {page}, {offset} and {cursor}");
    }
    if fields.has("first_page") && !uses("page") {
        fields.error("first_page", "has no effect: `list` has no {page}");
    }
    if fields.has("page_size") && !uses("offset") {
        fields.error("page_size", "has no effect: `list` has no {offset}");
    }
    match (fields.has("cursor"), uses("cursor")) {
        (true, false) => fields.error("cursor", "has no effect: `list` has no {cursor}"),
        (false, true) => fields.error("cursor", "is missing; it says where a page has the next {cursor}"),
        (true, true) | (false, false) => {}
    }

    match cursor {
        Some(source) => Paging::Cursor(source),
        None if uses("page") => Paging::Number { first: first.unwrap_or(1) },
        None if uses("offset") => Paging::Offset { page_size },
        None => Paging::Links(next),
    }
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
        writes_again: fields.optional("writes_again", value::boolean).unwrap_or(usual.writes_again),
        no_refused_writes: fields
            .optional("no_refused_writes", value::boolean)
            .unwrap_or(usual.no_refused_writes),
        no_foreign_values: fields
            .optional("no_foreign_values", value::boolean)
            .unwrap_or(usual.no_foreign_values),
        replicas_converge: fields
            .optional("replicas_converge", value::boolean)
            .unwrap_or(usual.replicas_converge),
        read_your_writes: fields.optional("read_your_writes", value::boolean).unwrap_or_default(),
        monotonic_reads: fields.optional("monotonic_reads", value::boolean).unwrap_or_default(),
        linearizable: fields.optional("linearizable", value::boolean).unwrap_or_default(),
        max_staleness: fields.optional("max_staleness", value::duration),
        answered_within: fields.optional("answered_within", value::positive_duration),
        winners: fields.optional("winners", |value| value::count_between(value, 1, 1_000)).or(usual.winners),
    }
}

/// Gives each request the common headers, and reports its unknown variables.
fn complete_requests(
    fields: &mut Table<'_, '_>,
    workload: &mut Workload,
    headers: &BTreeMap<String, Template>,
) {
    let setup = workload.setup.iter_mut().map(|request| ("setup", Some(request), &[][..]));
    let read_variables = match workload.kind.mode() {
        Mode::Reads(reads) => reads.read_variables(),
        // Any `read` is refused later, with a better message than one about its variables.
        Mode::Volleys => workload.kind.write_variables(),
    };
    let others = [
        ("create", workload.create.as_mut(), &["key"][..]),
        ("write", Some(&mut workload.write), workload.kind.write_variables()),
        ("read", workload.read.as_mut(), read_variables),
        ("list", workload.list.as_mut(), &["page", "offset", "cursor"]),
    ];
    let mut common = vec!["client".to_owned(), "region".to_owned()];
    for (key, request, own) in setup.chain(others) {
        let Some(request) = request else { continue };
        let known: Vec<&str> = own.iter().copied().chain(common.iter().map(String::as_str)).collect();
        let may_save = ["setup", "create"].contains(&key);
        for (name, value) in headers {
            // A login goes without the token that it fetches.
            if !may_save || value.variables().all(|name| known.contains(&name)) {
                request.headers.entry(name.clone()).or_insert_with(|| value.clone());
            }
        }
        let of_success = request.success.iter().flat_map(Success::variables);
        if let Some(unknown) = request.variables().chain(of_success).find(|name| !known.contains(name)) {
            let near = fly_toml::did_you_mean(unknown, known.iter().copied());
            fields.error(
                key,
                &format!("has the unknown variable {{{unknown}}}; here there are {}{near}", known.join(", ")),
            );
        }
        if !may_save && !request.save.is_empty() {
            fields.error(
                key,
                "has no `save`, which is for `setup` and `create`; `id` says where the id of an item is",
            );
        }
        if key != "setup" && request.again.is_some() {
            fields.error(key, "has no `again`, which is for `setup`; no other request is repeated");
        }
        common.extend(request.save.keys().cloned());
    }
}

fn report_contradictions(fields: &mut Table<'_, '_>, workload: &Workload, regions: &[RegionCode]) {
    let Workload { write, read, expect, .. } = workload;
    let read_uses = |name: &str| read.as_ref().is_some_and(|read| read.uses(name));
    let has_reads = matches!(workload.kind.mode(), Mode::Reads(_));
    let rules = [
        (
            has_reads && workload.create.is_some(),
            "create",
            "is for a claim; `setup` prepares other workloads",
        ),
        (has_reads && expect.winners.is_some(), "expect", "`winners` is for a claim"),
        (
            has_reads && !write.uses("value"),
            "write",
            "has no {value}, by which a read tells this write from others",
        ),
        (
            has_reads && !fields.has("read") && !fields.has("list"),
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
