//! Divides the descriptors for the connections that Machines open.
//!
//! All of them together get half of the limit. Each may have as many as are still free of that half, so one that leaks
//! connections stops at a quarter of the limit, and several still leave some for the others.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;
use std::sync::{Mutex, PoisonError};

static SHARES: Mutex<Shares> = Mutex::new(Shares { held: BTreeMap::new(), sum: 0 });

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Holder {
    /// A Machine or a WireGuard peer of this node, by its private address.
    Local(Ipv6Addr),
    /// A Machine that uses an egress address of this node, by the bits of its id.
    Remote(u64),
}

#[derive(Default)]
struct Shares {
    held: BTreeMap<Holder, u64>,
    sum: u64,
}

impl Shares {
    fn take(&mut self, holder: Holder, limit: u64) -> bool {
        let fits = self.held.get(&holder).unwrap_or(&0) + self.sum < limit / 2;
        if fits {
            *self.held.entry(holder).or_default() += 1;
            self.sum += 1;
        }
        fits
    }

    fn give_back(&mut self, holder: Holder) {
        self.sum -= 1;
        if let Some(held @ 2..) = self.held.remove(&holder) {
            self.held.insert(holder, held - 1);
        }
    }
}

/// Counts one descriptor until it is dropped.
#[derive(Debug)]
pub struct Share(Holder);

impl Share {
    /// `None` if the holder has used up its share. Shares apply once the process has [raised its limit](super::raise_limit).
    pub fn take(holder: Holder) -> Option<Self> {
        let limit = if super::INHERITED.get().is_some() { super::limit() } else { u64::MAX };
        let fits = SHARES.lock().unwrap_or_else(PoisonError::into_inner).take(holder, limit);
        if !fits && super::is_warning_due() {
            tracing::warn!(
                ?holder,
                "a Machine has used up its share of the node's open files; it may leak connections"
            );
        }
        fits.then(|| Self(holder))
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        SHARES.lock().unwrap_or_else(PoisonError::into_inner).give_back(self.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machines_that_leak_leave_room_for_others_and_get_back_what_they_close() {
        let holder = Holder::Remote;
        let leak = |shares: &mut Shares, number| {
            (0..9_999).take_while(|_| shares.take(holder(number), 4_096)).count()
        };
        let mut shares = Shares::default();
        assert_eq!([1, 2, 3].map(|number| leak(&mut shares, number)), [1_024, 512, 256]);
        (0..256).for_each(|_| shares.give_back(holder(3)));
        assert_eq!(shares.held.len(), 2);
        assert_eq!(leak(&mut shares, 3), 256);
    }
}
