//! Checks the configuration in a request.

use skein_api_types::machines::UpdateMachine;
use skein_machine::validate::check_and_set_defaults;
use skein_model::machine::MachineConfig;

use crate::error::{ControlError, RequestError};

pub(super) const LSVD: &str = "lsvd (volumes kept in object storage)";

/// Checks the request and takes the configuration out of it.
///
/// # Errors
/// If the configuration is missing or invalid, or the request sets an unsupported field.
pub(super) fn take_config(body: &mut UpdateMachine) -> Result<MachineConfig, ControlError> {
    if body.lsvd {
        return Err(ControlError::Unsupported(LSVD));
    }
    if body.lease_ttl.is_some_and(|ttl| ttl > 0) {
        return Err(ControlError::Unsupported(
            "lease_ttl in an update (take the lease first, with a call of its own)",
        ));
    }
    let mut config = body.config.take().ok_or(RequestError::Missing("config"))?;
    check_and_set_defaults(&mut config)?;
    Ok(config)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn update_refuses_unsupported_fields() {
        let take_config = |mut body: serde_json::Value| {
            body["config"] = serde_json::json!({"image": "skein/hello"});
            take_config(&mut serde_json::from_value(body).unwrap())
        };
        assert!(take_config(serde_json::json!({"lsvd": false, "lease_ttl": 0})).is_ok());
        for (name, value) in [("lsvd", serde_json::json!(true)), ("lease_ttl", serde_json::json!(30))] {
            let error = take_config(serde_json::json!({ name: value })).unwrap_err();
            assert!(matches!(error, ControlError::Unsupported(field) if field.starts_with(name)), "{error}");
        }
    }
}
