//! The limits for the telemetry of one Machine.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use skein_cluster::metrics::{Labels, Table};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

use super::stamp::Sender;

const BYTES_PER_MS: u64 = 1_000;
/// What a Machine may send at once after a pause, in bytes.
const BURST_BYTES: u64 = 8_000_000;
/// Each process of a Machine has a connection for each signal.
const MAX_CONNECTIONS: usize = 64;
/// The messages that are read at the same time.
const MAX_MESSAGES: usize = 8;

#[derive(Debug)]
pub(super) struct Account {
    pub(super) sender: Sender,
    debt: Mutex<ExcessBytes>,
    connections: Arc<Semaphore>,
    messages: Semaphore,
    refusals: Table<&'static str, AtomicU64>,
}

/// The bytes that a Machine has sent beyond its rate.
#[derive(Debug, Default)]
struct ExcessBytes {
    bytes: u64,
    at_ms: u64,
}

impl Account {
    pub(super) fn new(sender: Sender) -> Self {
        Self {
            sender,
            debt: Mutex::default(),
            connections: Arc::new(Semaphore::new(MAX_CONNECTIONS)),
            messages: Semaphore::new(MAX_MESSAGES),
            refusals: Table::default(),
        }
    }

    pub(super) fn admit_connection(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.connections).try_acquire_owned().inspect_err(|_| self.count("connections")).ok()
    }

    pub(super) fn admit_message(&self, now_ms: u64) -> Option<SemaphorePermit<'_>> {
        let mut debt = self.debt.lock().unwrap_or_else(PoisonError::into_inner);
        let repaid = now_ms.saturating_sub(debt.at_ms).saturating_mul(BYTES_PER_MS);
        *debt = ExcessBytes { bytes: debt.bytes.saturating_sub(repaid), at_ms: now_ms.max(debt.at_ms) };
        if debt.bytes >= BURST_BYTES {
            return None;
        }
        self.messages.try_acquire().ok()
    }

    pub(super) fn charge(&self, bytes: usize) {
        self.debt.lock().unwrap_or_else(PoisonError::into_inner).bytes += bytes as u64;
    }

    pub(super) fn count(&self, reason: &'static str) {
        self.refusals.of(&reason).fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn refusals(&self) -> Vec<(Labels, u64)> {
        let Sender { app, machine, .. } = &self.sender;
        let sample = |(reason, count): (&&str, &Arc<AtomicU64>)| {
            let labels = vec![
                ("app", app.name.to_string()),
                ("instance", machine.to_string()),
                ("reason", (*reason).to_owned()),
            ];
            (labels, count.load(Ordering::Relaxed))
        };
        self.refusals.all().iter().map(sample).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::receiver::stamp::tests::sender;

    #[test]
    fn machine_sends_a_burst_and_then_at_its_rate() {
        let account = Account::new(sender());
        let send = |now_ms| account.admit_message(now_ms).map(|_| account.charge(1_000_000)).is_some();
        assert_eq!((0..20).filter(|_| send(5_000)).count(), 8);
        assert_eq!((5_000..15_000).filter(|now_ms| send(*now_ms)).count(), 10);
    }

    #[test]
    fn connection_beyond_the_limit_is_refused_and_counted() {
        let account = Account::new(sender());
        let mut open: Vec<_> = (0..100).map_while(|_| account.admit_connection()).collect();
        assert_eq!((open.len(), account.refusals()[0].1), (MAX_CONNECTIONS, 1));
        open.pop();
        assert!(account.admit_connection().is_some());
    }
}
