//! The table that relates the connections of clients to those in the namespace. Packets read it without a lock.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use arc_swap::ArcSwap;
use imbl::HashMap;
use skein_model::sixpn::{FlowAddresses, PrivateAddress};
use tokio::net::TcpStream;
use tokio::sync::{Notify, mpsc, oneshot};

use super::kept::KeptConnection;
use super::layout::Number;
use crate::outside::OutboundFlow;

/// Takes the connections that are handed over to the next process.
pub(super) type Collector = mpsc::UnboundedSender<KeptConnection>;

/// One connection, as its client and as the namespace see it.
#[derive(Debug)]
pub(super) struct Translation {
    pub(super) flow: OutboundFlow,
    pub(super) number: Number,
    /// The sequence number of the client's SYN. A SYN with another one begins another connection.
    pub(super) first_sequence: u32,
    /// Notified when the namespace gets a reset. The listener does not report one that ends a handshake.
    pub(super) reset: Notify,
    /// Whether the socket is closed. The entry then only serves the last packets.
    is_closed: AtomicBool,
    /// Whether the client's interface may be missing, because the node is restarting.
    is_paused: AtomicBool,
    /// Asks the task of a connection that can be handed over to do that.
    hand_over: Mutex<Option<oneshot::Sender<Collector>>>,
    /// Takes the socket from the listener to the task of the connection.
    waiter: Mutex<Option<oneshot::Sender<TcpStream>>>,
}

impl Translation {
    pub(super) fn new(flow: OutboundFlow, number: Number, first_sequence: u32) -> Self {
        Self {
            flow,
            number,
            first_sequence,
            reset: Notify::new(),
            is_closed: false.into(),
            is_paused: false.into(),
            hand_over: Mutex::default(),
            waiter: Mutex::default(),
        }
    }

    /// The addresses in the namespace.
    pub(super) fn inner(&self) -> FlowAddresses {
        self.number.addresses(self.flow.addresses)
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }

    pub(super) fn mark_closed(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_paused(&self) -> bool {
        self.is_paused.load(Ordering::Relaxed)
    }

    pub(super) fn set_paused(&self, is_paused: bool) {
        self.is_paused.store(is_paused, Ordering::Relaxed);
    }

    pub(super) fn expect_hand_over(&self) -> oneshot::Receiver<Collector> {
        let (sender, request) = oneshot::channel();
        *self.hand_over.lock().unwrap_or_else(PoisonError::into_inner) = Some(sender);
        request
    }

    pub(super) fn expect_socket(&self) -> oneshot::Receiver<TcpStream> {
        let (waiter, socket) = oneshot::channel();
        *self.waiter.lock().unwrap_or_else(PoisonError::into_inner) = Some(waiter);
        socket
    }

    pub(super) fn take_waiter(&self) -> Option<oneshot::Sender<TcpStream>> {
        self.waiter.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    fn key(&self) -> (PrivateAddress, FlowAddresses) {
        (self.flow.caller, self.flow.addresses)
    }
}

#[derive(Debug, Default)]
pub(super) struct Translations {
    indexes: ArcSwap<Indexes>,
    /// The numbers that were given out.
    count: AtomicU32,
}

#[derive(Debug, Clone, Default)]
struct Indexes {
    /// Of several connections with the same addresses, this has the latest.
    by_client: HashMap<(PrivateAddress, FlowAddresses), Arc<Translation>>,
    by_number: HashMap<Number, Arc<Translation>>,
}

impl Translations {
    pub(super) fn beginning_at(next_number: u32) -> Self {
        Self { indexes: ArcSwap::default(), count: next_number.into() }
    }

    pub(super) fn next_number(&self) -> u32 {
        self.count.load(Ordering::Relaxed)
    }

    /// Asks each connection that can be handed over to send itself to `collector`.
    pub(super) fn request_hand_over(&self, collector: &Collector) {
        for translation in self.indexes.load_full().by_number.values() {
            let request = translation.hand_over.lock().unwrap_or_else(PoisonError::into_inner).take();
            if let Some(request) = request {
                // The connection may have ended.
                drop(request.send(collector.clone()));
            }
        }
    }

    /// A number that no entry has. The limits of descriptors keep the table far smaller than the range of numbers.
    pub(super) fn unused_number(&self) -> Number {
        loop {
            let number = Number::from_count(self.count.fetch_add(1, Ordering::Relaxed));
            if self.by_number(number).is_none() {
                return number;
            }
        }
    }

    pub(super) fn insert(&self, translation: &Arc<Translation>) {
        self.indexes.rcu(|indexes| Indexes {
            by_client: indexes.by_client.update(translation.key(), Arc::clone(translation)),
            by_number: indexes.by_number.update(translation.number, Arc::clone(translation)),
        });
    }

    pub(super) fn remove(&self, translation: &Translation) {
        self.indexes.rcu(|indexes| {
            let mut indexes = Indexes::clone(indexes);
            indexes.by_number.remove(&translation.number);
            let key = translation.key();
            if indexes.by_client.get(&key).is_some_and(|latest| latest.number == translation.number) {
                indexes.by_client.remove(&key);
            }
            indexes
        });
    }

    pub(super) fn by_client(
        &self,
        client: PrivateAddress,
        addresses: FlowAddresses,
    ) -> Option<Arc<Translation>> {
        self.indexes.load().by_client.get(&(client, addresses)).cloned()
    }

    pub(super) fn by_number(&self, number: Number) -> Option<Arc<Translation>> {
        self.indexes.load().by_number.get(&number).cloned()
    }

    pub(super) fn len(&self) -> usize {
        self.indexes.load().by_number.len()
    }
}

#[cfg(test)]
mod tests {
    use skein_model::{NetworkId, NodeNumber};

    use super::*;

    /// Adds a connection of a Machine. All have the same addresses.
    fn add(table: &Translations, machine: u32) -> Arc<Translation> {
        let caller = PrivateAddress { network: NetworkId(1), node: NodeNumber(1), number: machine };
        let addresses =
            FlowAddresses { from: "172.19.0.2:40000".parse().unwrap(), to: "192.0.2.1:80".parse().unwrap() };
        let flow = OutboundFlow { caller, addresses };
        let translation = Arc::new(Translation::new(flow, table.unused_number(), 0));
        table.insert(&translation);
        translation
    }

    fn found(table: &Translations, like: &Translation) -> Option<Number> {
        table.by_client(like.flow.caller, like.flow.addresses).map(|found| found.number)
    }

    #[test]
    fn machines_with_the_same_addresses_have_separate_entries() {
        let table = Translations::default();
        let [first, second] = [1, 2].map(|machine| add(&table, machine));
        assert_ne!(first.inner(), second.inner());
        assert_eq!(
            [found(&table, &first), found(&table, &second)],
            [Some(first.number), Some(second.number)]
        );
    }

    #[test]
    fn removal_of_an_earlier_connection_keeps_the_later_one_from_the_same_port() {
        let table = Translations::default();
        let [earlier, later] = [1, 1].map(|machine| add(&table, machine));

        table.remove(&earlier);
        assert_eq!((found(&table, &later), table.len()), (Some(later.number), 1));

        table.remove(&later);
        assert_eq!((found(&table, &later), table.len()), (None, 0));
    }

    #[test]
    fn number_of_an_open_connection_is_skipped_when_the_numbers_wrap_around() {
        let table = Translations::default();
        let old = add(&table, 1);
        table.count.store(1 << 24, Ordering::Relaxed);
        assert_ne!(add(&table, 2).number, old.number);
    }
}
