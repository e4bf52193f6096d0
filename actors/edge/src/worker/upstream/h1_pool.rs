//! The pool of idle HTTP/1.1 connections to Machines.
//!
//! Each thread has a shard and reuses the connections that it returned, so the lock of a shard is almost
//! never contended. A task closes connections that are idle for too long or were closed by the Machine. The
//! lock is held only to add, remove or check connections.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use skein_clock as clock;
use skein_cluster::Destination;
use tokio_util::task::TaskTracker;

use crate::worker::upstream::h1_connection::H1Connection;

/// The maximum number of idle connections per address and shard. Further ones are closed.
const MAX_IDLE: usize = 256;

/// The idle HTTP/1.1 connections of a worker, in one shard per thread.
#[derive(Debug)]
pub(crate) struct H1Pool {
    shards: Box<[Mutex<Shard>]>,
    idle_timeout: Duration,
    /// Tracks the sweeping task, which runs only while the pool has connections.
    tasks: TaskTracker,
    sweeping: AtomicBool,
}

type Shard = BTreeMap<Destination, Vec<(Instant, H1Connection)>>;

thread_local! {
    static THREAD_INDEX: Cell<Option<usize>> = const { Cell::new(None) };
}
static THREAD_COUNT: AtomicUsize = AtomicUsize::new(0);

impl H1Pool {
    pub(crate) fn new(idle_timeout: Duration, tasks: TaskTracker) -> Self {
        let shards = (0..Self::shard_count()).map(|_| Mutex::default()).collect();
        Self { shards, idle_timeout, tasks, sweeping: AtomicBool::new(false) }
    }

    fn with<T>(&self, shard: usize, f: impl FnOnce(&mut Shard) -> T) -> T {
        let shard = &self.shards[shard % self.shards.len()];
        f(&mut shard.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// The number of shards, which is enough for the threads of this host.
    pub(super) fn shard_count() -> usize {
        2 * std::thread::available_parallelism().map_or(4, usize::from)
    }

    /// The number of this thread, from 0.
    pub(super) fn thread_index() -> usize {
        THREAD_INDEX.with(|cell| {
            cell.get().unwrap_or_else(|| {
                let index = THREAD_COUNT.fetch_add(1, Ordering::Relaxed);
                cell.set(Some(index));
                index
            })
        })
    }

    /// Takes an open connection to `address` that this thread returned, and its idle time. The most recently
    /// used connection comes first, so that the surplus connections of a burst expire.
    pub(crate) fn take(&self, address: Destination, now: Instant) -> Option<(Duration, H1Connection)> {
        self.take_from(Self::thread_index(), address, now)
    }

    /// As [`Self::take`], but from the connections of all threads, this thread's first. Slower, because a
    /// connection's I/O is driven by the runtime that opened it.
    pub(crate) fn take_from_any(
        &self,
        address: Destination,
        now: Instant,
    ) -> Option<(Duration, H1Connection)> {
        let thread_index = Self::thread_index();
        (thread_index..thread_index + self.shards.len()).find_map(|shard| self.take_from(shard, address, now))
    }

    fn take_from(
        &self,
        shard: usize,
        address: Destination,
        now: Instant,
    ) -> Option<(Duration, H1Connection)> {
        self.with(shard, |shard| {
            let idle = shard.get_mut(&address)?;
            while let Some((since, mut connection)) = idle.pop() {
                let idle_time = now.saturating_duration_since(since);
                if idle_time < self.idle_timeout && connection.is_open() {
                    return Some((idle_time, connection));
                }
            }
            None
        })
    }

    /// Returns a connection to the pool after a complete exchange.
    pub(crate) fn put(self: &Arc<Self>, mut connection: H1Connection, now: Instant) {
        if !connection.is_open() {
            return;
        }
        self.with(Self::thread_index(), |shard| {
            let idle = shard.entry(connection.address()).or_default();
            if idle.len() < MAX_IDLE {
                idle.push((now, connection));
            }
        });
        if !self.sweeping.load(Ordering::Relaxed) && !self.sweeping.swap(true, Ordering::AcqRel) {
            self.tasks.spawn(Arc::clone(self).sweep_while_used());
        }
    }

    async fn sweep_while_used(self: Arc<Self>) {
        loop {
            tokio::time::sleep(self.idle_timeout / 4).await;
            self.sweep(clock::now());
            if self.len() == 0 {
                self.sweeping.store(false, Ordering::Release);
                // A connection that was returned before `sweeping` was cleared has started no task. Check
                // again.
                if self.len() == 0 || self.sweeping.swap(true, Ordering::AcqRel) {
                    return;
                }
            }
        }
    }

    /// Closes the connections that are idle for too long or were closed by the Machine.
    fn sweep(&self, now: Instant) {
        for index in 0..self.shards.len() {
            self.with(index, |shard| {
                shard.retain(|_, idle| {
                    idle.retain_mut(|(since, connection)| {
                        now.saturating_duration_since(*since) < self.idle_timeout && connection.is_open()
                    });
                    !idle.is_empty()
                });
            });
        }
    }

    /// The number of idle connections.
    pub(crate) fn len(&self) -> usize {
        (0..self.shards.len())
            .map(|index| self.with(index, |shard| shard.values().map(Vec::len).sum::<usize>()))
            .sum()
    }
}
