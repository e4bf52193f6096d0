//! The lease calls for this node's Machines.

use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};
use skein_clock as clock;
use skein_entropy as entropy;
use skein_model::MachineId;

use super::target::TargetMachine;
use crate::ApiState;
use crate::auth::Caller;
use crate::body::{JsonBody, Params, json, ok, ok_true};
use crate::error::ApiError;
use crate::forward::LEASE_NONCE;
use crate::lease::{Lease, LeaseError, Now};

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

impl From<LeaseError> for ApiError {
    fn from(error: LeaseError) -> Self {
        match error {
            LeaseError::Held(_) => Self::conflict(error.to_string()),
            LeaseError::None => Self::not_found("lease"),
        }
    }
}

fn now() -> Now {
    Now { monotonic: clock::monotonic_ms() / 1000, unix: clock::unix_ms() / 1000 }
}

fn nonce(headers: &HeaderMap) -> Option<&str> {
    headers.get(LEASE_NONCE)?.to_str().ok()
}

/// Refuses a change while another caller holds the Machine's lease.
pub(crate) fn check_lease(state: &ApiState, id: MachineId, headers: &HeaderMap) -> Result<(), ApiError> {
    Ok(state.leases(|leases| leases.allows(id, nonce(headers), now().monotonic))?)
}

/// Takes a lease of a new Machine.
pub(super) fn take_new(
    state: &ApiState,
    id: MachineId,
    caller: Caller,
    ttl: u64,
    description: String,
    version: String,
) -> Result<Lease, ApiError> {
    Ok(state
        .leases(|leases| leases.take(id, None, ttl, now(), || new_lease(caller, description, version)))?)
}

fn new_lease(caller: Caller, description: String, version: String) -> Lease {
    let nonce = HEXLOWER.encode(&entropy::secret::<8>());
    Lease { nonce, expires_at: 0, ends: 0, owner: caller.token.to_string(), description, version }
}

pub(super) async fn show(State(state): State<ApiState>, target: TargetMachine) -> Result<Response, ApiError> {
    target.machine(&state)?;
    let lease = state.leases(|leases| leases.get(target.id, now().monotonic).cloned());
    let lease = lease.ok_or_else(|| ApiError::not_found("lease"))?;
    Ok(ok(&Envelope { status: "success", data: &lease }))
}

pub(super) async fn take(
    State(state): State<ApiState>,
    target: TargetMachine,
    params: Params,
    headers: HeaderMap,
    JsonBody(body): JsonBody<TakeLease>,
) -> Result<Response, ApiError> {
    let machine = target.machine(&state)?;
    let in_query = params.get("ttl").map(str::parse::<u64>).transpose();
    let in_query = in_query.map_err(|_| ApiError::bad_request("ttl must be a number of seconds"))?;
    let ttl = in_query.or(body.ttl).unwrap_or(DEFAULT_TTL);
    let description = body.description.unwrap_or_default();
    let version = machine.instance_id.to_string();
    let new = || new_lease(target.caller, description, version);
    let lease = state.leases(|leases| leases.take(target.id, nonce(&headers), ttl, now(), new))?;
    Ok(json(StatusCode::CREATED, &Envelope { status: "success", data: &lease }))
}

pub(super) async fn release(
    State(state): State<ApiState>,
    target: TargetMachine,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    state.leases(|leases| leases.release(target.id, nonce(&headers), now().monotonic))?;
    Ok(ok_true())
}
