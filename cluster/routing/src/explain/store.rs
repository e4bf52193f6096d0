//! Stores the newest request records of an edge (the proxy that clients connect to) in two ring buffers, without ever
//! blocking a request.
//!
//! Each slot is a mutex. A request only uses `try_lock`: while a reader holds a slot, the request takes the
//! next one. Notable records (errors and retries) have their own ring, so that the many successful requests
//! do not overwrite them.

use std::cmp::Reverse;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError, TryLockError};

use super::{RequestRecord, RequestRef};

/// The ring of ordinary records has this many times the slots of the ring of notable ones.
const ORDINARY_PER_NOTABLE: usize = 4;
/// How many slots are tried before a record is dropped. A reader holds one slot at a time.
const MAX_TRIES: usize = 8;
/// The newest requests of a trace that are compared.
const MAX_OF_TRACE: usize = 256;
/// The number of slots that are allocated at once.
const CHUNK_SLOTS: usize = 64;

/// The newest records.
#[derive(Debug)]
pub struct RequestRecords {
    ordinary: Ring,
    notable: Ring,
}

impl RequestRecords {
    /// Creates a ring for `requests` ordinary records, and one for a quarter as many notable records. Each
    /// ring has at least one slot. A slot takes about 450 bytes. Slots are allocated when they are first
    /// needed, and are never freed.
    pub fn new(requests: usize) -> Self {
        Self { ordinary: Ring::new(requests), notable: Ring::new(requests / ORDINARY_PER_NOTABLE) }
    }

    /// The number of slots for ordinary and for notable records.
    pub fn limits(&self) -> (usize, usize) {
        (self.ordinary.slots, self.notable.slots)
    }

    /// Stores a record in place of the oldest one. Never blocks.
    pub fn insert(&self, record: RequestRecord) {
        let ring = if record.is_notable() { &self.notable } else { &self.ordinary };
        ring.insert(record);
    }

    /// Returns a copy of the record that matches. Of several, it is the newest flow, or the outermost request.
    pub fn find(&self, request_ref: RequestRef) -> Option<RequestRecord> {
        if matches!(request_ref, RequestRef::Trace(_)) {
            return RequestRecord::outermost(self.newest(MAX_OF_TRACE, |record| request_ref.matches(record)));
        }
        let found = self.ordinary.find(request_ref).into_iter().chain(self.notable.find(request_ref));
        found.max_by_key(|record| record.request_id)
    }

    /// Returns the newest matching records, at most `limit`, the newest first.
    pub fn newest(&self, limit: usize, matches: impl Fn(&RequestRecord) -> bool) -> Vec<RequestRecord> {
        let mut found = self.ordinary.newest(limit, &matches);
        found.extend(self.notable.newest(limit, &matches));
        found.sort_by_key(|record| Reverse(record.request_id));
        found.truncate(limit);
        found
    }

    /// The position behind the newest records.
    pub fn end(&self) -> Cursor {
        let end = |ring: &Ring| ring.next.load(Ordering::Relaxed);
        Cursor { ordinary: end(&self.ordinary), notable: end(&self.notable) }
    }

    /// Returns records that were stored since the last call with this cursor, evenly distributed if there are more than
    /// `limit`. Notable records fill up to half of the sample.
    pub fn sample(&self, cursor: &mut Cursor, limit: usize) -> Vec<RequestRecord> {
        let mut sample = self.notable.sample(&mut cursor.notable, limit / 2);
        sample.extend(self.ordinary.sample(&mut cursor.ordinary, limit - sample.len()));
        sample
    }
}

/// The position up to which the records were sampled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cursor {
    ordinary: usize,
    notable: usize,
}

#[derive(Debug)]
struct Ring {
    /// Slots are allocated in chunks, when the first record for a chunk arrives.
    chunks: Box<[OnceLock<Box<Chunk>>]>,
    /// The number of slots that are used. The last chunk can have more.
    slots: usize,
    /// The number of the next record.
    next: AtomicUsize,
}

/// A record with its number, which grows with each insert. Record `n` belongs in slot `n % slots`. If a reader holds
/// that slot at the time of the insert, the slot keeps its older record.
type Slot = Mutex<Option<(usize, RequestRecord)>>;

type Chunk = [Slot; CHUNK_SLOTS];

impl Ring {
    fn new(slots: usize) -> Self {
        let slots = slots.max(1);
        let chunks = (0..slots.div_ceil(CHUNK_SLOTS)).map(|_| OnceLock::new()).collect();
        Self { chunks, slots, next: AtomicUsize::new(0) }
    }

    fn slot(&self, number: usize) -> &Slot {
        let new = || Box::new(std::array::from_fn(|_| Mutex::default()));
        &self.chunks[number / CHUNK_SLOTS].get_or_init(new)[number % CHUNK_SLOTS]
    }

    fn insert(&self, record: RequestRecord) {
        for _ in 0..MAX_TRIES {
            let number = self.next.fetch_add(1, Ordering::Relaxed);
            let slot = match self.slot(number % self.slots).try_lock() {
                Ok(slot) => slot,
                Err(TryLockError::Poisoned(slot)) => slot.into_inner(),
                Err(TryLockError::WouldBlock) => continue,
            };
            replace(slot, (number, record));
            return;
        }
    }

    fn find(&self, request_ref: RequestRef) -> Option<RequestRecord> {
        let matching = |slot: &Slot| {
            let slot = slot.lock().unwrap_or_else(PoisonError::into_inner);
            slot.as_ref().filter(|(_, record)| request_ref.matches(record)).map(|(_, record)| record.clone())
        };
        let chunks = self.chunks.iter().filter_map(OnceLock::get);
        chunks.flat_map(|chunk| chunk.iter()).filter_map(matching).max_by_key(|record| record.request_id)
    }

    /// Returns a copy of the record in the slot for this number, if it matches. `matches` also gets the number that the
    /// record has.
    fn get(&self, number: usize, matches: impl Fn(usize, &RequestRecord) -> bool) -> Option<RequestRecord> {
        let slot = self.slot(number % self.slots).lock().unwrap_or_else(PoisonError::into_inner);
        slot.as_ref().filter(|(stored, record)| matches(*stored, record)).map(|(_, record)| record.clone())
    }

    fn newest(&self, limit: usize, matches: impl Fn(&RequestRecord) -> bool) -> Vec<RequestRecord> {
        let end = self.next.load(Ordering::Relaxed);
        let numbers = (end.saturating_sub(self.slots)..end).rev();
        numbers.filter_map(|number| self.get(number, |_, record| matches(record))).take(limit).collect()
    }

    fn sample(&self, from: &mut usize, limit: usize) -> Vec<RequestRecord> {
        let end = self.next.load(Ordering::Relaxed);
        let new = end.saturating_sub(std::mem::replace(from, end)).min(self.slots);
        let count = new.min(limit);
        // The last of `count` equal sections of the new records ends with the newest one.
        let numbers = (1..=count).map(|section| end - new + section * new / count - 1);
        // An older record was in an earlier sample, and a newer one will be in the next.
        numbers.filter_map(|number| self.get(number, |stored, _| stored == number)).collect()
    }
}

fn replace(mut slot: MutexGuard<'_, Option<(usize, RequestRecord)>>, record: (usize, RequestRecord)) {
    *slot = Some(record);
}
