//! The JSON types of secrets.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use skein_model::SecretName;

/// A secret, without its value.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SecretJson {
    pub name: SecretName,
    pub digest: String,
    pub created_at: String,
    #[serde(default)]
    pub updated_at: String,
}

/// The request that changes several secrets at once.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct UpdateSecrets {
    /// `null` removes a secret.
    pub values: BTreeMap<String, Option<String>>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SetSecret {
    pub value: Option<String>,
}

/// The secrets of an app.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SecretList {
    pub secrets: Vec<SecretJson>,
}
