//! Leases of Machines. While a caller holds a Machine's lease, only requests with its nonce can change the Machine.
//!
//! The Machine's node keeps leases in memory, so they end when that node restarts. Leases expire by the monotonic
//! clock: setting the wall clock neither extends nor ends them.

use std::collections::BTreeMap;

use serde::Serialize;
use skein_model::MachineId;

/// The longest lease, in seconds.
const MAX_TTL: u64 = 24 * 3600;

/// A lease, in the form that the API returns.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Lease {
    /// The secret that permits changes to the Machine.
    pub(crate) nonce: String,
    /// The end of the lease in seconds since 1970, by the node's wall clock when the lease was taken or extended.
    pub(crate) expires_at: u64,
    /// The end of the lease in seconds on the node's monotonic clock, which decides.
    #[serde(skip)]
    pub(crate) ends: u64,
    /// The id of the holder's token.
    pub(crate) owner: String,
    /// The description that the holder gave.
    pub(crate) description: String,
    /// The Machine's version when the lease was taken.
    pub(crate) version: String,
}

/// Why a lease call or a change was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum LeaseError {
    /// Another caller holds the lease. A retry can succeed after its end.
    #[error("lease currently held by another caller, expires at {0} (seconds since 1970)")]
    Held(u64),
    /// The Machine has no lease.
    #[error("lease not found")]
    None,
}

/// The current time on both clocks, in seconds.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Now {
    /// Seconds on the node's monotonic clock, by which leases expire.
    pub(crate) monotonic: u64,
    /// Seconds since 1970, which clients are shown.
    pub(crate) unix: u64,
}

/// All leases of a node; `now` is in seconds on its monotonic clock.
#[derive(Debug, Default)]
pub(crate) struct Leases(BTreeMap<MachineId, Lease>);

impl Leases {
    /// The lease of a Machine, unless it has expired.
    pub(crate) fn get(&mut self, machine: MachineId, now: u64) -> Option<&Lease> {
        // Times are whole seconds, so a lease lasts until the end of its last second. Otherwise a lease of one second
        // could expire at once.
        self.0.retain(|_, lease| lease.ends >= now);
        self.0.get(&machine)
    }

    /// Checks whether a request with this nonce may change the Machine: always without a lease, else only with the
    /// lease's nonce.
    pub(crate) fn allows(
        &mut self,
        machine: MachineId,
        nonce: Option<&str>,
        now: u64,
    ) -> Result<(), LeaseError> {
        match self.get(machine, now) {
            Some(lease) if nonce != Some(lease.nonce.as_str()) => Err(LeaseError::Held(lease.expires_at)),
            _ => Ok(()),
        }
    }

    /// Takes a lease for `ttl` seconds, or extends the lease whose nonce is given.
    pub(crate) fn take(
        &mut self,
        machine: MachineId,
        nonce: Option<&str>,
        ttl: u64,
        now: Now,
        new: impl FnOnce() -> Lease,
    ) -> Result<Lease, LeaseError> {
        self.allows(machine, nonce, now.monotonic)?;
        let lease = self.0.entry(machine).or_insert_with(new);
        let ttl = ttl.clamp(1, MAX_TTL);
        lease.expires_at = now.unix + ttl;
        lease.ends = now.monotonic + ttl;
        Ok(lease.clone())
    }

    pub(crate) fn release(
        &mut self,
        machine: MachineId,
        nonce: Option<&str>,
        now: u64,
    ) -> Result<(), LeaseError> {
        self.allows(machine, nonce, now)?;
        self.0.remove(&machine).map(drop).ok_or(LeaseError::None)
    }

    /// Removes the lease of a destroyed Machine.
    pub(crate) fn forget(&mut self, machine: MachineId) {
        self.0.remove(&machine);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lease(nonce: &str) -> Lease {
        let text = String::new;
        Lease {
            nonce: nonce.into(),
            expires_at: 0,
            ends: 0,
            owner: text(),
            description: text(),
            version: text(),
        }
    }

    /// A time on both clocks; the wall clock is 1,000 seconds ahead.
    fn at(monotonic: u64) -> Now {
        Now { monotonic, unix: monotonic + 1_000 }
    }

    #[test]
    fn lease_expires_by_the_monotonic_clock() {
        let mut leases = Leases::default();
        let machine = MachineId::from_bits(1);
        for unix in [0, 5_000_000] {
            leases.take(machine, None, 30, Now { monotonic: 100, unix }, || lease("a")).unwrap();
            assert_eq!(leases.allows(machine, None, 130), Err(LeaseError::Held(unix + 30)));
            assert_eq!(leases.allows(machine, None, 131), Ok(()));
        }
    }

    #[test]
    fn a_lease_keeps_others_out_until_it_is_released_or_expires() {
        let mut leases = Leases::default();
        let machine = MachineId::from_bits(1);
        assert_eq!(leases.allows(machine, None, 100), Ok(()));
        let held = leases.take(machine, None, 30, at(100), || lease("a")).unwrap();
        assert_eq!(held.expires_at, 1_130);
        for nonce in [None, Some("b")] {
            assert_eq!(leases.allows(machine, nonce, 129), Err(LeaseError::Held(1_130)));
            assert_eq!(leases.take(machine, nonce, 30, at(129), || lease("b")), Err(LeaseError::Held(1_130)));
            assert_eq!(leases.release(machine, nonce, 129), Err(LeaseError::Held(1_130)));
        }
        assert_eq!(leases.allows(machine, Some("a"), 129), Ok(()));
        assert_eq!(leases.take(machine, Some("a"), 30, at(120), || lease("x")).unwrap().nonce, "a");
        assert_eq!(leases.release(machine, Some("a"), 121), Ok(()));
        assert_eq!(leases.release(machine, Some("a"), 121), Err(LeaseError::None));
        leases.take(machine, None, 30, at(200), || lease("c")).unwrap();
        assert!(leases.get(machine, 230).is_some(), "the lease lasts to the end of its last second");
        assert_eq!(leases.allows(machine, None, 231), Ok(()), "the lease has expired");
        assert!(leases.get(machine, 231).is_none());
    }

    #[test]
    fn lease_of_one_machine_does_not_affect_another() {
        let mut leases = Leases::default();
        leases.take(MachineId::from_bits(1), None, 30, at(0), || lease("a")).unwrap();
        assert_eq!(leases.allows(MachineId::from_bits(2), None, 1), Ok(()));
    }
}
