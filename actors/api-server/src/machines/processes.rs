//! `GET …/ps`: lists the processes of a Machine.

use axum::response::Response;
use skein_control::machines::LocalMachine;
use skein_machine::ProcessStat;

use crate::body::{Params, ok};
use crate::error::ApiError;

pub(super) async fn list(target: LocalMachine, params: Params) -> Result<Response, ApiError> {
    let key = sort_key(params.get("sort_by").unwrap_or_default())?;
    let is_descending = match params.get("order").unwrap_or_default() {
        "" | "asc" => false,
        "desc" => true,
        other => return Err(ApiError::bad_request(format!("order must be asc or desc, not {other:?}"))),
    };
    let mut processes = target.processes().await?;
    processes.sort_by_key(key);
    if is_descending {
        processes.reverse();
    }
    Ok(ok(&processes))
}

/// The sort key for the query parameter `sort_by`.
fn sort_key(name: &str) -> Result<fn(&ProcessStat) -> u64, ApiError> {
    Ok(match name {
        "" | "pid" => |process| process.pid.unsigned_abs().into(),
        "stime" => |process| process.stime,
        "rtime" => |process| process.rtime,
        "cpu" => |process| process.cpu,
        "rss" => |process| process.rss,
        other => {
            let names = "pid, stime, rtime, cpu or rss";
            return Err(ApiError::bad_request(format!("sort_by must be {names}, not {other:?}")));
        }
    })
}
