//! Errors of the API. They have one JSON form. This module maps refusals of the cluster store and errors of Machines to
//! HTTP statuses.

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use skein_api_types::ErrorJson;
use skein_api_types::address_check::AddressMismatch;
use skein_backups::BackupError;
use skein_control::{ControlError, LeaseError};
use skein_images::ImageError;
use skein_machine::MachineError;
use skein_machine::validate::InvalidConfig;
use skein_model::facts::Refusal;
use skein_model::wire::TerminalRefusal;
use skein_releases::TargetError;
use skein_releases::placement::PlacementError;
use skein_storage::cluster_store::ProposeError;

/// The error response of a failed call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ApiError {
    /// The HTTP status, by which clients of the Machines API distinguish errors.
    pub(crate) status: StatusCode,
    /// The message for users: what happened and what to do next.
    pub(crate) message: String,
    /// A code for programs, for errors that have one in the Machines API.
    pub(crate) code: Option<String>,
}

impl ApiError {
    pub(crate) fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self { status, message: message.into(), code: None }
    }

    /// Adds a code for programs.
    pub(crate) fn with_code(self, code: &'static str) -> Self {
        Self { code: Some(code.to_owned()), ..self }
    }

    /// 400: the request is malformed.
    pub(crate) fn bad_request(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    /// 401 with the text of the Machines API. The text does not reveal why the token is invalid.
    pub(crate) fn unauthenticated() -> Self {
        Self::new(StatusCode::UNAUTHORIZED, "Authenticate: token validation error")
    }

    /// 403: the token is valid but does not permit this call.
    pub(crate) fn forbidden(message: impl Into<String>) -> Self {
        Self::new(StatusCode::FORBIDDEN, message)
    }

    /// 404 `<resource> not found`.
    pub(crate) fn not_found(resource: &str) -> Self {
        Self::new(StatusCode::NOT_FOUND, format!("{resource} not found"))
    }

    /// 409: the request conflicts with the current state.
    pub(crate) fn conflict(message: impl Into<String>) -> Self {
        Self::new(StatusCode::CONFLICT, message)
    }

    /// 422: the request is well-formed but cannot be carried out.
    pub(crate) fn unprocessable(message: impl Into<String>) -> Self {
        Self::new(StatusCode::UNPROCESSABLE_ENTITY, message)
    }

    /// 501: this version does not support this part of the Machines API.
    pub(crate) fn not_supported(feature: &str) -> Self {
        Self::new(StatusCode::NOT_IMPLEMENTED, format!("{feature} is not supported by this version of Skein"))
    }

    /// 503: a retry may succeed.
    pub(crate) fn unavailable(message: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, message)
    }

    /// 504: the operation did not finish in time.
    pub(crate) fn too_late(message: impl Into<String>) -> Self {
        Self::new(StatusCode::GATEWAY_TIMEOUT, message)
    }

    /// 500: an internal error of Skein.
    pub(crate) fn internal(message: impl Into<String>) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, message)
    }
}

impl From<ControlError> for ApiError {
    fn from(error: ControlError) -> Self {
        let text = error.to_string();
        match error {
            ControlError::Request(_) => Self::bad_request(text),
            ControlError::Access(_) => Self::forbidden(text),
            ControlError::NotFound(_)
            | ControlError::UnknownNode { .. }
            | ControlError::Lease(LeaseError::None) => Self::new(StatusCode::NOT_FOUND, text),
            ControlError::NameTaken(..)
            | ControlError::MoveUndone
            | ControlError::ReleaseCommitted(_)
            | ControlError::NotEvacuated { .. }
            | ControlError::Lease(LeaseError::Held(_))
            | ControlError::Target(TargetError::NodesChanged) => Self::conflict(text),
            ControlError::Placement(error) | ControlError::Target(TargetError::Placement(error)) => {
                let is_full = matches!(error, PlacementError::Full(_));
                let refusal = if is_full { Self::unavailable(text) } else { Self::unprocessable(text) };
                refusal.with_code("insufficient_capacity")
            }
            ControlError::Interrupted(_)
            | ControlError::Encoding(_)
            | ControlError::Target(TargetError::Unreadable(_)) => Self::internal(text),
            ControlError::Volume(_)
            | ControlError::ImageGone(_)
            | ControlError::Addresses(_)
            | ControlError::Target(_) => Self::unprocessable(text),
            ControlError::Unsupported(feature) => Self::not_supported(feature),
            ControlError::Silence(_) | ControlError::Survey(_) => Self::unavailable(text),
            ControlError::Remote { status, message, code } => Self {
                status: StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_GATEWAY),
                message,
                code,
            },
            ControlError::Config(error) => error.into(),
            ControlError::Machine(error) => error.into(),
            ControlError::Image(error) => error.into(),
            ControlError::Backup(error) => error.into(),
            ControlError::Store(error) => error.into(),
        }
    }
}

impl From<InvalidConfig> for ApiError {
    fn from(error: InvalidConfig) -> Self {
        let text = format!("invalid machine config: {error}");
        match error {
            InvalidConfig::Run(error) => error.into(),
            InvalidConfig::Unsupported { .. } => Self::new(axum::http::StatusCode::NOT_IMPLEMENTED, text),
            InvalidConfig::Handlers { .. } | InvalidConfig::Problem { .. } => Self::unprocessable(text),
        }
    }
}

impl From<BackupError> for ApiError {
    fn from(error: BackupError) -> Self {
        let status = match error {
            BackupError::Invalid(_) | BackupError::Damaged(_) => StatusCode::UNPROCESSABLE_ENTITY,
            BackupError::NotFound(_) => StatusCode::NOT_FOUND,
            BackupError::Store { .. } | BackupError::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self::new(status, error.to_string())
    }
}

impl From<Refusal> for ApiError {
    fn from(refusal: Refusal) -> Self {
        let text = refusal.to_string();
        match refusal {
            Refusal::NameTaken(_) => Self::unprocessable(text).with_code("name_taken"),
            Refusal::NotFound(_) => Self::new(StatusCode::NOT_FOUND, text),
            Refusal::OwnReplaySource
            | Refusal::TooManyReplaySources
            | Refusal::TooManySecrets
            | Refusal::TooManyFlycast
            | Refusal::TooManyPolicies
            | Refusal::TooManyEgress
            | Refusal::EgressFull(_)
            | Refusal::TooManyVolumes
            | Refusal::TooManyImages
            | Refusal::BelowBaseDomain(_)
            | Refusal::TooManyHostnames => Self::unprocessable(text),
            Refusal::PoolEmpty(_) => Self::unprocessable(text).with_code("insufficient_capacity"),
            Refusal::AlreadyInitialized
            | Refusal::HostnameTaken(_)
            | Refusal::LeaseHeld(_)
            | Refusal::MachineHasEgress { .. }
            | Refusal::EgressCannotMove(_)
            | Refusal::SecretKindDiffers(_)
            | Refusal::ImageInUse
            | Refusal::OrgHasApps(_)
            | Refusal::ClusterInUse(_)
            | Refusal::KeysOutdated
            | Refusal::PortTaken(_)
            | Refusal::PoolOverlaps(..)
            | Refusal::PoolHasServer(_)
            | Refusal::SecondIpv6Pool(_)
            | Refusal::PoolInUse(..)
            | Refusal::ReleaseUnderWay(_)
            | Refusal::KeyTaken => Self::conflict(text),
            Refusal::NotInitialized => Self::unavailable(text),
            Refusal::JoinTokenInvalid | Refusal::JoinTokenExpired | Refusal::JoinTokenUsed => {
                Self::forbidden(text)
            }
        }
    }
}

impl From<AddressMismatch> for ApiError {
    fn from(error: AddressMismatch) -> Self {
        Self::unprocessable(error.to_string())
    }
}

impl From<ProposeError> for ApiError {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::Refused(refusal) => refusal.into(),
            ProposeError::NoQuorum { .. }
            | ProposeError::LevelTooLow { .. }
            | ProposeError::Timeout
            | ProposeError::DiskFull
            | ProposeError::Stopped(_) => Self::unavailable(error.to_string()),
        }
    }
}

impl From<ImageError> for ApiError {
    fn from(error: ImageError) -> Self {
        let status = match error {
            ImageError::NotFound(_) => StatusCode::NOT_FOUND,
            ImageError::Invalid(_) | ImageError::Mismatch(_) => StatusCode::BAD_REQUEST,
            ImageError::Denied(_) => StatusCode::FORBIDDEN,
            ImageError::InUse(_) => StatusCode::CONFLICT,
            ImageError::DiskFull => StatusCode::INSUFFICIENT_STORAGE,
            ImageError::Unavailable(_) | ImageError::Unresolved(_) => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self::new(status, error.to_string())
    }
}

impl From<MachineError> for ApiError {
    fn from(error: MachineError) -> Self {
        let status = StatusCode::from_u16(error.status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        Self::new(status, error.to_string())
    }
}

impl From<TerminalRefusal> for ApiError {
    fn from(TerminalRefusal { status, error }: TerminalRefusal) -> Self {
        Self::new(StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR), error)
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let body = ErrorJson { error: self.message, code: self.code };
        let mut response = super::body::json(self.status, &body);
        if self.status == StatusCode::SERVICE_UNAVAILABLE {
            response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
        }
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn status_and_body(error: ApiError) -> (u16, serde_json::Value) {
        let response = error.into_response();
        let status = response.status().as_u16();
        let bytes = axum::body::to_bytes(response.into_body(), 10_000).await.unwrap();
        (status, serde_json::from_slice(&bytes).unwrap())
    }

    #[tokio::test]
    async fn a_taken_name_is_422_with_the_code_that_clients_match() {
        let (status, body) = status_and_body(Refusal::NameTaken("shop".into()).into()).await;
        assert_eq!(status, 422);
        assert_eq!(body, serde_json::json!({"error": "the name \"shop\" is taken", "status": "name_taken"}));
    }

    #[tokio::test]
    async fn error_without_a_quorum_names_the_number_of_reachable_voters() {
        let (status, body) = status_and_body(ProposeError::NoQuorum { reached: 1, voters: 3 }.into()).await;
        assert_eq!(status, 503);
        assert!(
            body["error"].as_str().unwrap().contains("only 1 of the cluster store's 3 voters are reached"),
            "{body}"
        );
    }

    #[test]
    fn error_for_a_machine_without_an_egress_address_is_a_plain_sentence() {
        let error = ApiError::from(MachineError::NoEgressAddress("all are in use".into()));
        assert_eq!((error.status.as_u16(), &*error.message), (412, "all are in use"));
    }

    #[tokio::test]
    async fn an_error_without_a_code_has_no_status_member() {
        let (status, body) = status_and_body(ApiError::not_found("machine")).await;
        assert_eq!((status, body), (404, serde_json::json!({"error": "machine not found"})));
    }
}
