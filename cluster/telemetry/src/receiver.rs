//! Receives the telemetry of this node's Machines, and passes it on to the collectors.
//!
//! It runs on the exporter's thread, so a Machine that floods it delays no request.

mod account;
mod stamp;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use http::Request;
use http::request::Parts;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use skein_clock as clock;
use skein_cluster::metrics::Families;
use skein_model::MachineId;
use skein_otlp::{Call, Limits, Refusal};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use self::account::Account;
pub use self::stamp::Sender;
use crate::exporter::Exporter;
use crate::forward::Collectors;

/// The header with which a Machine without a network of its own proves who it is.
pub const MACHINE_HEADER: &str = "skein-machine";

/// With the node's attributes, a message still fits the 4 MiB that a server of gRPC accepts by default.
const LIMITS: Limits = Limits { bytes: 4_000_000, fields: 250_000 };
/// The node adds its attributes to each resource, and an SDK sends one.
const MAX_RESOURCES: usize = 256;
/// The least that a message counts towards the rate of its Machine, in bytes.
const MIN_COST: usize = 4 << 10;
const BODY_TIMEOUT: Duration = Duration::from_secs(30);
/// The connections whose Machine is known only from their requests.
const MAX_ANONYMOUS_CONNECTIONS: usize = 512;

/// What the node knows of its Machines.
pub trait Senders: std::fmt::Debug + Send + Sync {
    /// `None` unless the Machine is on this node.
    fn sender(&self, machine: MachineId) -> Option<Sender>;
    /// The Machine to which a value of [`MACHINE_HEADER`] belongs.
    fn check_secret(&self, secret: &str) -> Option<MachineId>;
    /// Whether a node, or an app of another organization, has this name as a service.
    fn is_foreign_name(&self, sender: &Sender, name: &str) -> bool;
}

/// Clones share their state.
#[derive(Debug, Clone)]
pub struct Receiver {
    exporter: Exporter,
    senders: Arc<dyn Senders>,
    accounts: Arc<Mutex<BTreeMap<MachineId, Arc<Account>>>>,
    anonymous_connections: Arc<Semaphore>,
}

impl Receiver {
    pub fn new(exporter: Exporter, senders: Arc<dyn Senders>) -> Self {
        let anonymous_connections = Arc::new(Semaphore::new(MAX_ANONYMOUS_CONNECTIONS));
        Self { exporter, senders, accounts: Arc::default(), anonymous_connections }
    }

    /// Serves HTTP and gRPC on a connection of `machine`, or else of whichever Machine each request names. Returns
    /// `false` if there are too many connections, or the node has no collector.
    pub fn serve(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        machine: Option<MachineId>,
    ) -> bool {
        if !self.exporter.has(Collectors::All) {
            return false;
        }
        let Some(permit) = self.admit_connection(machine) else { return false };
        let this = self.clone();
        let service = service_fn(move |request| {
            let this = this.clone();
            async move { Ok::<_, Infallible>(this.respond(request, machine).await) }
        });
        self.exporter.runtime().spawn(async move {
            let mut builder = auto::Builder::new(TokioExecutor::new());
            // Without a timeout for heads: an SDK keeps its idle connection, and would lose a batch if that were closed.
            builder.http1().timer(TokioTimer::new()).header_read_timeout(None);
            if let Err(error) = builder.serve_connection(TokioIo::new(stream), service).await {
                tracing::debug!(%error, "a connection for telemetry failed");
            }
            drop(permit);
        });
        true
    }

    fn admit_connection(&self, machine: Option<MachineId>) -> Option<OwnedSemaphorePermit> {
        match machine {
            Some(machine) => self.account(machine)?.admit_connection(),
            None => Arc::clone(&self.anonymous_connections).try_acquire_owned().ok(),
        }
    }

    /// The accounts, without those of Machines that no longer exist.
    fn accounts(&self) -> MutexGuard<'_, BTreeMap<MachineId, Arc<Account>>> {
        let mut accounts = self.accounts.lock().unwrap_or_else(PoisonError::into_inner);
        accounts.retain(|machine, _| self.senders.sender(*machine).is_some());
        accounts
    }

    fn account(&self, machine: MachineId) -> Option<Arc<Account>> {
        let sender = self.senders.sender(machine)?;
        let known = self.accounts.lock().unwrap_or_else(PoisonError::into_inner).get(&machine).cloned();
        known.or_else(|| {
            Some(Arc::clone(self.accounts().entry(machine).or_insert_with(|| Arc::new(Account::new(sender)))))
        })
    }

    fn machine_of(&self, head: &Parts) -> Option<MachineId> {
        self.senders.check_secret(head.headers.get(MACHINE_HEADER)?.to_str().ok()?)
    }

    async fn respond(&self, request: Request<Incoming>, machine: Option<MachineId>) -> Response {
        let (head, body) = request.into_parts();
        let call = Call::new(&head);
        let Some(account) =
            machine.or_else(|| self.machine_of(&head)).and_then(|machine| self.account(machine))
        else {
            return call.respond(Err(Refusal::UnknownSender));
        };
        let mut cost = 0;
        let result = match account.admit_message(clock::monotonic_ms()) {
            Some(_permit) => {
                let result = self.receive(&call, Body::new(body), &account.sender, &mut cost).await;
                account.charge(cost.max(MIN_COST));
                result
            }
            None => Err(Refusal::TooFast),
        };
        if let Err(refusal) = &result {
            account.count(refusal.reason());
        }
        call.respond(result.map(|()| 0))
    }

    async fn receive(
        &self,
        call: &Call,
        body: Body,
        sender: &Sender,
        cost: &mut usize,
    ) -> Result<(), Refusal> {
        let read = tokio::time::timeout(BODY_TIMEOUT, call.read(body, LIMITS, cost)).await;
        let mut message = read.map_err(|_| Refusal::Malformed("it did not arrive in time".into()))??;
        if message.resources() > MAX_RESOURCES {
            return Err(Refusal::TooLarge { limit: MAX_RESOURCES, unit: "resources" });
        }
        // An SDK sends all signals by default, and would fill the app's log with errors about one that is turned off.
        if message.items() > 0 && self.exporter.takes(message.signal()) {
            stamp::apply(&mut message, sender, &|name| self.senders.is_foreign_name(sender, name));
            *cost = self.exporter.forward(sender.app.name.as_str(), &message).max(*cost);
        }
        Ok(())
    }

    /// The counters of refused messages and connections.
    pub fn metrics(&self) -> Families {
        let samples: Vec<_> = self.accounts().values().flat_map(|account| account.refusals()).collect();
        let mut families = Families::default();
        families.counters(
            "skein_telemetry_refused",
            "Messages and connections of a Machine's telemetry that were refused.",
            samples,
        );
        families
    }
}
