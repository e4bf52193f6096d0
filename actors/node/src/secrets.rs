//! The encryption of the secrets that become environment variables of Machines.

use std::collections::BTreeMap;

use skein_cluster::identity::DataKey;
pub use skein_cluster::sealed::secret_context as context;
use skein_model::facts::Secret;

/// Decrypts the secrets of an app as environment variables. A secret that can't be decrypted is left out and logged by
/// name.
pub fn environment<'a>(
    key: &DataKey,
    secrets: impl Iterator<Item = &'a std::sync::Arc<Secret>>,
) -> BTreeMap<String, String> {
    let open = |secret: &Secret| {
        let plain = key.open(context(secret.app, &secret.name), &secret.sealed).ok()?;
        String::from_utf8(plain).ok()
    };
    let mut variables = BTreeMap::new();
    for secret in secrets {
        match open(secret) {
            Some(value) => drop(variables.insert(secret.name.to_string(), value)),
            None => tracing::error!(app = %secret.app, secret = %secret.name, "a secret can't be decrypted"),
        }
    }
    variables
}
