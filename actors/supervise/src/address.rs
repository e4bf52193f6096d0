//! The address of a supervised actor, which stays valid through its restarts.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use ractor::{ActorRef, Message};

/// Sends messages of type `M` to the current actor of a child. Clones share the address.
///
/// A crash loses the actor's state and its mailbox. The address therefore keeps the orders `O` that must outlast
/// it, such as "this port is closed", and the next actor starts from them.
pub struct Address<M, O>(Arc<Mutex<(Option<ActorRef<M>>, O)>>);

impl<M: Message, O: Clone> Address<M, O> {
    /// An address without an actor.
    pub fn new(orders: O) -> Self {
        Self(Arc::new(Mutex::new((None, orders))))
    }

    /// Makes `actor` the receiver of further messages, and returns the orders up to now. An actor calls this in
    /// `pre_start`.
    pub fn register(&self, actor: ActorRef<M>) -> O {
        let mut guard = self.lock();
        guard.0 = Some(actor);
        guard.1.clone()
    }

    /// Sends the message that `order` returns. `order` also records what a restarted actor has to know of it.
    pub fn send(&self, order: impl FnOnce(&mut O) -> M) {
        let (actor, orders) = &mut *self.lock();
        let message = order(orders);
        if let Some(actor) = actor {
            // An error means that the actor has ended. The next one gets the orders.
            drop(actor.cast(message));
        }
    }

    /// The orders up to now.
    pub fn orders(&self) -> O {
        self.lock().1.clone()
    }

    fn lock(&self) -> MutexGuard<'_, (Option<ActorRef<M>>, O)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<M, O> Clone for Address<M, O> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<M, O> fmt::Debug for Address<M, O> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Address")
    }
}
