//! The actor that owns the DNS sockets, the upstream servers and the cache of their answers.
//!
//! Queries pass no mailbox: the tasks of the sockets and the packet router call [`Dns`]. If the actor fails, the cache
//! and the open TCP connections are lost, and the sockets stay bound. Until it is back, Machines still resolve private
//! names, and get SERVFAIL for public ones.

use std::sync::Arc;

use ractor::{Actor, ActorProcessingErr, ActorRef, RpcReplyPort};
use skein_model::node_faults::DnsFaults;
use skein_supervise::{
    ActorTasks, AddError, Address, Child, OnRestartLimit, RestartLimit, Supervised, SupervisorMessage,
};

use crate::client::DnsClient;
use crate::dns::Dns;
use crate::socket::{self, Sockets};
use crate::upstream::{Forwarder, ResolvConf, Upstream};

#[derive(Debug)]
enum DnsMessage {
    /// Begins to answer on a port.
    Serve(Port),
    /// `/etc/resolv.conf` names these servers. The cached answers of the previous ones are dropped.
    NewUpstream(Upstream),
    /// Replaces the faults that `skein chaos` injects into the upstream servers.
    SetFaults(DnsFaults),
    /// Asks for the ports and upstream servers, in words.
    Report(RpcReplyPort<String>),
}

/// Bound sockets, and the client that all their queries belong to.
#[derive(Debug, Clone)]
struct Port {
    sockets: Arc<Sockets>,
    client: DnsClient,
}

/// The orders that a restarted actor still follows.
#[derive(Debug, Clone, Default)]
struct Orders {
    ports: Vec<Port>,
    faults: DnsFaults,
}

/// The handle of the DNS actor.
#[derive(Debug, Clone)]
pub struct DnsServer(Address<DnsMessage, Orders>);

impl DnsServer {
    /// Starts the actor, without ports. If it keeps failing, `supervisor` fails too.
    pub async fn start(supervisor: &ActorRef<SupervisorMessage>, dns: Dns) -> Result<Self, AddError> {
        let server = Self(Address::new(Orders::default()));
        let child = Child {
            restart_limit: RestartLimit::default(),
            on_restart_limit: OnRestartLimit::Escalate,
            ..Child::of(DnsActor::KIND.to_owned(), DnsActor, (dns, server.clone()))
        };
        skein_supervise::add(supervisor, child).await.map(|()| server)
    }

    /// Answers queries on these sockets from now on. All of them belong to `client`.
    pub fn serve(&self, sockets: Sockets, client: DnsClient) {
        let port = Port { sockets: Arc::new(sockets), client };
        self.0.send(|orders| {
            orders.ports.push(port.clone());
            DnsMessage::Serve(port)
        });
    }

    /// Replaces the injected faults of the upstream servers.
    pub fn set_upstream_faults(&self, faults: DnsFaults) {
        self.0.send(|orders| {
            orders.faults = faults;
            DnsMessage::SetFaults(faults)
        });
    }
}

#[derive(Clone, Copy)]
struct DnsActor;

struct DnsState {
    dns: Dns,
    ports: Vec<Port>,
    /// `None` if the node has no upstream servers.
    upstream: Option<(Upstream, Arc<Forwarder>)>,
    tasks: ActorTasks,
}

impl DnsState {
    fn serve(&mut self, port: Port) {
        self.ports.push(port.clone());
        let dns = self.dns.clone();
        self.tasks.spawn(async move {
            let result = socket::serve(&dns, &port.sockets, port.client).await;
            result.map_err(|error| format!("the DNS server failed: {error}"))
        });
    }

    fn describe(&self) -> String {
        let addresses = self.ports.iter().filter_map(|port| port.sockets.local_addr().ok());
        let ports: String = addresses.map(|address| format!("on {address}, ")).collect();
        let upstream = self.upstream.as_ref().map_or("none".to_owned(), |(upstream, _)| upstream.addresses());
        format!("{ports}upstream: {upstream}")
    }
}

impl Actor for DnsActor {
    type Msg = DnsMessage;
    type State = DnsState;
    type Arguments = (Dns, DnsServer);

    async fn pre_start(
        &self,
        myself: ActorRef<DnsMessage>,
        (dns, DnsServer(address)): (Dns, DnsServer),
    ) -> Result<DnsState, ActorProcessingErr> {
        let Orders { ports, faults } = address.register(myself.clone());
        let upstream = dns.upstream().map(|upstream| {
            let forwarder = Arc::new(Forwarder::new(upstream));
            forwarder.set_faults(faults);
            dns.use_forwarder(&forwarder);
            (upstream.clone(), forwarder)
        });
        let mut tasks = ActorTasks::new(myself.get_cell());
        if dns.upstream().is_some_and(|upstream| upstream.is_of_system) {
            tasks.spawn(async move {
                let mut file = ResolvConf::default();
                while myself.cast(DnsMessage::NewUpstream(file.next().await)).is_ok() {}
                Ok(())
            });
        }
        if let Some(file) = dns.config().geo_database.clone() {
            let dns = dns.clone();
            tasks.spawn(async move { match dns.steering().places.follow(&file).await {} });
        }
        let mut state = DnsState { dns, ports: Vec::new(), upstream, tasks };
        ports.into_iter().for_each(|port| state.serve(port));
        Ok(state)
    }

    async fn handle(
        &self,
        _: ActorRef<DnsMessage>,
        message: DnsMessage,
        state: &mut DnsState,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            DnsMessage::Serve(port) => state.serve(port),
            DnsMessage::NewUpstream(new) => {
                if let Some((upstream, forwarder)) = &mut state.upstream {
                    forwarder.set_upstream(&new);
                    *upstream = new;
                }
            }
            DnsMessage::SetFaults(faults) => {
                if let Some((_, forwarder)) = &state.upstream {
                    forwarder.set_faults(faults);
                }
            }
            // Fails if the caller has given up.
            DnsMessage::Report(reply) => drop(reply.send(state.describe())),
        }
        Ok(())
    }
}

impl Supervised for DnsActor {
    const KIND: &str = "dns";

    fn report(reply: RpcReplyPort<String>) -> DnsMessage {
        DnsMessage::Report(reply)
    }
}
