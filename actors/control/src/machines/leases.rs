//! The leases of this node's Machines, for a caller and by the node's clocks.

use data_encoding::HEXLOWER;
use skein_clock as clock;
use skein_entropy as entropy;
use skein_model::MachineId;
use skein_model::machine::MachineJson;

use crate::caller::Call;
use crate::control::Control;
use crate::forward::LEASE_NONCE;
use crate::lease::{Lease, LeaseError, Now};

fn now() -> Now {
    Now { monotonic: clock::monotonic_ms() / 1000, unix: clock::unix_ms() / 1000 }
}

fn nonce(call: &Call) -> Option<&str> {
    call.headers.get(LEASE_NONCE)?.to_str().ok()
}

impl Control {
    /// Refuses a change while another caller holds the Machine's lease.
    pub(super) fn check_lease(&self, call: &Call, id: MachineId) -> Result<(), LeaseError> {
        self.leases(|leases| leases.allows(id, nonce(call), now().monotonic))
    }

    pub(super) fn lease_of(&self, id: MachineId) -> Result<Lease, LeaseError> {
        self.leases(|leases| leases.get(id, now().monotonic).cloned()).ok_or(LeaseError::None)
    }

    pub(super) fn take_lease(
        &self,
        call: &Call,
        machine: &MachineJson,
        ttl: u64,
        description: String,
    ) -> Result<Lease, LeaseError> {
        let new = || Lease {
            nonce: HEXLOWER.encode(&entropy::secret::<8>()),
            expires_at: 0,
            ends: 0,
            owner: call.caller.token.to_string(),
            description,
            version: machine.instance_id.to_string(),
        };
        self.leases(|leases| leases.take(machine.id, nonce(call), ttl, now(), new))
    }

    pub(super) fn release_lease(&self, call: &Call, id: MachineId) -> Result<(), LeaseError> {
        self.leases(|leases| leases.release(id, nonce(call), now().monotonic))
    }
}
