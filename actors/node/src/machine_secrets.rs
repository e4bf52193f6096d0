//! The secrets with which Machines without a network of their own prove who they are to a service on loopback.

use data_encoding::HEXLOWER;
use ring::hmac;
use skein_cluster::identity::DataKey;
use skein_model::MachineId;

#[derive(Debug, Clone)]
pub(super) struct MachineSecrets(hmac::Key);

impl MachineSecrets {
    /// The secrets for one `service` are of no use at another.
    pub(super) fn new(data_key: &DataKey, service: &str) -> Self {
        Self(hmac::Key::new(hmac::HMAC_SHA256, &data_key.derive(service)))
    }

    pub(super) fn password(&self, machine: MachineId) -> String {
        HEXLOWER.encode(hmac::sign(&self.0, machine.to_string().as_bytes()).as_ref())
    }

    /// The Machine to which the credentials belong.
    pub(super) fn check(&self, user: &str, password: &str) -> Option<MachineId> {
        let machine: MachineId = user.parse().ok()?;
        let signature = HEXLOWER.decode(password.as_bytes()).ok()?;
        hmac::verify(&self.0, machine.to_string().as_bytes(), &signature).ok()?;
        Some(machine)
    }
}
