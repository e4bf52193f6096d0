//! The lease calls for this node's Machines.

use axum::http::StatusCode;
use axum::response::Response;
use serde::{Deserialize, Serialize};
use skein_control::Lease;
use skein_control::machines::LocalMachine;

use crate::body::{JsonBody, Params, json, ok, ok_true};
use crate::error::ApiError;

/// The default duration of a lease, in seconds.
const DEFAULT_TTL: u64 = 30;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct TakeLease {
    ttl: Option<u64>,
    description: Option<String>,
}

/// The envelope in which clients expect a lease.
#[derive(Debug, Serialize)]
struct Envelope<'a> {
    status: &'static str,
    data: &'a Lease,
}

pub(super) async fn show(target: LocalMachine) -> Result<Response, ApiError> {
    let lease = target.lease()?;
    Ok(ok(&Envelope { status: "success", data: &lease }))
}

pub(super) async fn take(
    target: LocalMachine,
    params: Params,
    JsonBody(body): JsonBody<TakeLease>,
) -> Result<Response, ApiError> {
    let in_query = params.get("ttl").map(str::parse::<u64>).transpose();
    let in_query = in_query.map_err(|_| ApiError::bad_request("ttl must be a number of seconds"))?;
    let ttl = in_query.or(body.ttl).unwrap_or(DEFAULT_TTL);
    let lease = target.take_lease(ttl, body.description.unwrap_or_default())?;
    Ok(json(StatusCode::CREATED, &Envelope { status: "success", data: &lease }))
}

pub(super) async fn release(target: LocalMachine) -> Result<Response, ApiError> {
    target.release_lease()?;
    Ok(ok_true())
}
