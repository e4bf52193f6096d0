//! `skein snapshot`: writes the dashboard with the last minutes into one file, which can be opened without the cluster.

use std::collections::BTreeSet;
use std::fs::OpenOptions;
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use axum::routing::get;
use clap::Args;
use serde_json::{Value, json};
use skein_api_client::{CallError, Client};
use skein_api_types::SnapshotJson;
use skein_chaos::FaultCalls as _;
use skein_dashboard::shape::select;
use skein_dashboard::{SecretFilter, snapshot_html};
use skein_testbed::{Testbed, refusal};

use super::ctx::{Ctx, testbed_client};
use super::out;

/// The maximum number of traces that are added, those of the newest requests.
const MAX_TRACES: usize = 200;
/// The maximum length of all traces, in bytes.
const MAX_TRACE_BYTES: usize = 4 << 20;
/// The maximum number of missing parts that are named.
const MAX_NAMED: usize = 3;

/// The arguments of `skein snapshot`.
#[derive(Debug, Args)]
pub(crate) struct SnapshotArgs {
    /// The HTML file to write; - is stdout
    file: PathBuf,
    /// Replaces the file if it exists
    #[arg(short, long)]
    force: bool,
}

pub(crate) async fn run(args: SnapshotArgs, ctx: &Ctx) -> anyhow::Result<()> {
    let SnapshotArgs { file, force } = args;
    let is_stdout = file.as_os_str() == "-";
    if !is_stdout && !force && file.exists() {
        bail!("{} exists already; choose another name, or replace it with --force", file.display());
    }
    let snapshot = take(&ctx.client()?).await?;
    if let Some(line) = missing_parts(&snapshot.missing) {
        out::note(&line);
    }
    if is_stdout && ctx.json {
        return out::json(&snapshot);
    }
    let page = skein_dashboard::snapshot(&serde_json::to_string(&snapshot).context("write JSON")?);
    if is_stdout {
        return out::data(&page);
    }
    write(&file, &page, force)?;
    let count = |path: &str| snapshot.responses.get(path).and_then(Value::as_array).map_or(0, Vec::len);
    let requests = count("/skein/v1/requests");
    if ctx.json {
        let bytes = page.len();
        let missing = &snapshot.missing;
        return out::json(&json!({ "file": file, "bytes": bytes, "requests": requests, "missing": missing }));
    }
    out::data(&format!(
        "{}: {} KB with {requests} requests; open it in a browser",
        file.display(),
        page.len().div_ceil(1_000)
    ))
}

/// Writes a snapshot to a file, which it replaces.
pub(crate) async fn save(client: &Client, file: &Path) -> anyhow::Result<()> {
    let snapshot = serde_json::to_string(&take(client).await?).context("write JSON")?;
    write(file, &skein_dashboard::snapshot(&snapshot), true)
}

/// Names the paths that could not be read. `None` if the snapshot is complete.
fn missing_parts(missing: &BTreeSet<String>) -> Option<String> {
    let named: Vec<&str> = missing.iter().take(MAX_NAMED).map(String::as_str).collect();
    let more = match missing.len().saturating_sub(MAX_NAMED) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    let named = named.join(", ");
    (!missing.is_empty())
        .then(|| format!("the snapshot is incomplete: the cluster did not return {named}{more}"))
}

fn write(file: &Path, page: &str, force: bool) -> anyhow::Result<()> {
    let mut options = OpenOptions::new();
    options.write(true).truncate(force).create(force).create_new(!force);
    let written = options.open(file).and_then(|mut file| file.write_all(page.as_bytes()));
    match written {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let directory = file.parent().unwrap_or(file);
            bail!("there is no directory {} to write the snapshot to", directory.display())
        }
        other => other.with_context(|| format!("write the snapshot to {}", file.display())),
    }
}

/// Takes a snapshot of a cluster. In a cluster of `skein up`, it includes the faults and the traces.
async fn take(client: &Client) -> Result<SnapshotJson, CallError> {
    let mut snapshot = client.snapshot().await?;
    let call = client.testbed().untyped();
    let path = call.path().to_owned();
    match call.await {
        Ok(testbed) => add_testbed(client, (path, testbed), &mut snapshot).await?,
        // The API of a node has no such path, and a testbed accepts only the operator's token.
        Err(CallError::Refused { status: 401 | 403 | 404, .. }) => {}
        Err(error) => return Err(error),
    }
    Ok(snapshot)
}

async fn add_testbed(
    client: &Client,
    (path, testbed): (String, Value),
    snapshot: &mut SnapshotJson,
) -> Result<(), CallError> {
    let filter = SecretFilter::new(std::iter::empty(), std::iter::empty());
    let mut add = |path: String, mut response: Value| {
        filter.apply(&mut response);
        snapshot.responses.insert(path, response);
    };
    add(path, select(testbed, &json!({ "name": null })));
    let call = client.faults().untyped();
    add(call.path().to_owned(), call.await?);
    let mut ids = Vec::new();
    for request in
        snapshot.responses.get("/skein/v1/requests").and_then(Value::as_array).into_iter().flatten()
    {
        ids.extend(request["id"].as_str().map(str::to_owned));
    }
    let mut bytes = 0;
    for id in ids.into_iter().take(MAX_TRACES) {
        let call = client.trace(&id, None).untyped();
        let path = call.path().to_owned();
        // A request without a trace is shown with the steps of its edge.
        let Some(trace) = call.optional().await? else { continue };
        let mut trace = select(trace, &trace_shape());
        filter.apply(&mut trace);
        bytes += trace.to_string().len();
        if bytes > MAX_TRACE_BYTES {
            break;
        }
        snapshot.responses.insert(path, trace);
    }
    Ok(())
}

/// The fields of a trace that a snapshot contains. Apps send spans, too, and their other attributes may contain
/// anything.
fn trace_shape() -> Value {
    json!({
        "spans": {
            "span_id": null,
            "parent_span_id": null,
            "name": null,
            "kind": null,
            "service": null,
            "instance": null,
            "start_unix_ns": null,
            "end_unix_ns": null,
            "error": null,
            "sent_by": null,
            "attributes": {
                "skein.request.unsampled": null,
                "skein.route.candidates": null,
                "skein.error.code": null,
                "http.response.status_code": null,
                "skein.machine.id": null,
                "skein.region": null,
                "skein.replay.hop": null,
                "skein.request.id": null,
            },
        },
    })
}

/// `GET /skein/v1/testbed/snapshot`: the same file, for the button of the dashboard. The testbed's API proxy checks the
/// token.
pub(crate) fn router(testbed: Testbed) -> axum::Router {
    axum::Router::new().route("/snapshot", get(download)).with_state(testbed)
}

async fn download(State(testbed): State<Testbed>) -> Response {
    let snapshot = async {
        let snapshot = take(&testbed_client(&testbed.describe())?).await?;
        anyhow::Ok(serde_json::to_string(&snapshot)?)
    };
    match snapshot.await {
        Ok(json) => snapshot_html(&json),
        Err(error) => refusal(StatusCode::BAD_GATEWAY, &format!("{error:#}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_parts_are_named_in_one_line() {
        let line = |paths: &[&str]| missing_parts(&paths.iter().map(|&path| path.to_owned()).collect());
        assert_eq!(line(&[]), None);
        let expected = "the snapshot is incomplete: the cluster did not return /a";
        assert_eq!(line(&["/a"]).unwrap(), expected);
        assert_eq!(line(&["/a", "/b", "/c", "/d", "/e"]).unwrap(), format!("{expected}, /b, /c and 2 more"));
    }
}
