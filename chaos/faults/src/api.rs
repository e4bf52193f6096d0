//! The routes for faults and for the leases of scenarios, below `/skein/v1/testbed`. They are part of the
//! testbed's API server ([`skein_testbed::ApiProxy`]), which checks the token.

use axum::extract::rejection::JsonRejection;
use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use axum::routing::{delete, get, post};
use axum::{Json, Router};
use http::StatusCode;
use skein_api_client::ErrorChain;
use skein_events::Event;
use skein_testbed::refusal;

use crate::engine::Faults;
use crate::error::ChaosError;
use crate::json::InjectJson;
use crate::{catalog, lease};

/// `GET`, `POST` and `DELETE /faults`, `DELETE /faults/{id}`, `GET /faults/history`, the forms of all faults at
/// `GET /faults/forms`, the leases of scenarios below `/runs`, and `POST /events` for their traces.
pub fn router(faults: Faults) -> Router {
    let runs = lease::router(faults.clone());
    Router::new()
        .route("/faults", get(list).post(inject).delete(heal_all))
        .route("/faults/history", get(history))
        .route("/faults/forms", get(async || Json(catalog::usages())))
        .route("/faults/{id}", delete(heal))
        .route("/events", post(add_events))
        .with_state(faults)
        .merge(runs)
}

impl IntoResponse for ChaosError {
    fn into_response(self) -> Response {
        let text = ErrorChain(&self).to_string();
        refusal(StatusCode::from_u16(self.status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR), &text)
    }
}

async fn list(State(faults): State<Faults>) -> Response {
    Json(faults.list()).into_response()
}

async fn history(State(faults): State<Faults>) -> Response {
    Json(faults.history()).into_response()
}

async fn add_events(State(faults): State<Faults>, body: Result<Json<Vec<Event>>, JsonRejection>) -> Response {
    match body {
        Ok(Json(events)) => {
            faults.add_events(events);
            Json(serde_json::json!({ "ok": true })).into_response()
        }
        Err(error) => refusal(StatusCode::BAD_REQUEST, &error.body_text()),
    }
}

async fn inject(State(faults): State<Faults>, body: Result<Json<InjectJson>, JsonRejection>) -> Response {
    match body {
        Ok(Json(body)) => {
            answer(faults.clone().uninterrupted(async move { faults.inject(body).await }).await)
        }
        Err(error) => refusal(StatusCode::BAD_REQUEST, &error.body_text()),
    }
}

async fn heal(State(faults): State<Faults>, Path(id): Path<String>) -> Response {
    answer(faults.clone().uninterrupted(async move { faults.heal(&id).await }).await)
}

async fn heal_all(State(faults): State<Faults>) -> Response {
    answer(faults.clone().uninterrupted(async move { faults.heal_all().await }).await)
}

fn answer(result: Result<impl serde::Serialize, ChaosError>) -> Response {
    match result {
        Ok(value) => Json(value).into_response(),
        Err(error) => error.into_response(),
    }
}
