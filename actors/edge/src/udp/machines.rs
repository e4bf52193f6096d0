//! Sockets to Machines without a network of their own. Each flow has a socket, whose port tells the Machine's program
//! the clients apart.

use std::cell::RefCell;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use skein_clock as clock;
use skein_descriptors::DescriptorShortage;
use skein_model::udp::{Direction, FlowKey, MAX_PAYLOAD, ServiceDatagram};
use skein_model::{MachineId, NodeNumber};
use socket2::SockRef;
use tokio::net::UdpSocket;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use crate::udp::flows::{Flows, Limits};

/// The maximum number of flows of all Machines together that have not been answered. Each flow takes a file descriptor.
const MAX_UNANSWERED: NonZeroUsize = NonZeroUsize::new(1_024).unwrap();
/// The maximum number of flows of all Machines together that have been answered.
const MAX_ANSWERED: NonZeroUsize = NonZeroUsize::new(16_384).unwrap();

thread_local! {
    /// The read buffer of a thread. A buffer per flow would take memory while the flow is idle.
    static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; MAX_PAYLOAD]);
}

/// Takes the responses of Machines.
pub(crate) trait Responder: Send + Sync + 'static {
    /// Sends a response to a client of the edge of node `edge`.
    fn respond(&self, edge: NodeNumber, response: &ServiceDatagram);
}

/// The sockets of all flows. Clones share them.
#[derive(Clone)]
pub(super) struct MachineSockets {
    flows: Arc<Mutex<Flows<MachineSocket>>>,
    idle: Duration,
    tasks: TaskTracker,
}

/// The socket of one flow. Dropping it ends the task that reads the socket.
struct MachineSocket {
    machine: MachineId,
    /// The address at which the Machine's program listens.
    to: SocketAddr,
    socket: Arc<UdpSocket>,
    /// The edge that received the last datagram of the client.
    edge: Arc<AtomicU32>,
    _stop: DropGuard,
}

impl MachineSockets {
    /// `tasks` tracks the tasks that read the sockets.
    pub(super) fn new(idle: Duration, tasks: TaskTracker) -> Self {
        let idle_ms = u64::try_from(idle.as_millis()).unwrap_or(u64::MAX);
        let limits = Limits { unanswered: MAX_UNANSWERED, answered: MAX_ANSWERED, idle_ms };
        Self { flows: Arc::new(Mutex::new(Flows::new(limits))), idle, tasks }
    }

    fn lock(&self) -> MutexGuard<'_, Flows<MachineSocket>> {
        self.flows.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends a datagram to the program of a Machine, which listens at `to`.
    ///
    /// # Errors
    /// [`io::ErrorKind::WouldBlock`] if the socket to the Machine has no room; others if the Machine can't be
    /// reached.
    pub(super) fn deliver(
        &self,
        responder: &Arc<impl Responder>,
        edge: NodeNumber,
        datagram: &ServiceDatagram,
        to: SocketAddr,
    ) -> io::Result<()> {
        let socket = self.find_or_open(responder, edge, datagram, to).inspect_err(|error| {
            if DescriptorShortage::is_cause_of(error) {
                DescriptorShortage::log("a datagram for a Machine was dropped");
            }
            tracing::debug!(machine = %datagram.machine, %error, "a UDP flow can't be opened");
        })?;
        // `UdpSocket::try_send` refuses the first datagram: it does not know yet that a new socket is writable.
        let socket = SockRef::from(&*socket);
        match socket.send(&datagram.payload) {
            // The kernel reports that no program listened for an earlier datagram. This one was not sent.
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                socket.send(&datagram.payload).map(drop)
            }
            sent => sent.map(drop),
        }
    }

    /// The socket of the datagram's flow.
    fn find_or_open(
        &self,
        responder: &Arc<impl Responder>,
        edge: NodeNumber,
        datagram: &ServiceDatagram,
        to: SocketAddr,
    ) -> io::Result<Arc<UdpSocket>> {
        let now_ms = clock::monotonic_ms();
        let ServiceDatagram { machine, flow, .. } = datagram;
        let mut flows = self.lock();
        if let Some(known) = flows.record_datagram(flow, now_ms)
            && (known.machine, known.to) == (*machine, to)
        {
            known.edge.store(edge.0, Ordering::Relaxed);
            return Ok(Arc::clone(&known.socket));
        }
        flows.end_idle(now_ms);
        let any: IpAddr =
            if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        let socket = std::net::UdpSocket::bind((any, 0))?;
        socket.connect(to)?;
        socket.set_nonblocking(true)?;
        let socket = Arc::new(UdpSocket::from_std(socket)?);
        let stop = CancellationToken::new();
        let edge = Arc::new(AtomicU32::new(edge.0));
        let responses = Responses {
            responder: Arc::clone(responder),
            sockets: self.clone(),
            socket: Arc::clone(&socket),
            edge: Arc::clone(&edge),
            machine: *machine,
            flow: *flow,
        };
        self.tasks.spawn(stop.clone().run_until_cancelled_owned(responses.forward()));
        let opened = MachineSocket {
            machine: *machine,
            to,
            socket: Arc::clone(&socket),
            edge,
            _stop: stop.drop_guard(),
        };
        flows.insert(*flow, opened, now_ms);
        Ok(socket)
    }
}

struct Responses<R> {
    responder: Arc<R>,
    sockets: MachineSockets,
    socket: Arc<UdpSocket>,
    edge: Arc<AtomicU32>,
    machine: MachineId,
    flow: FlowKey,
}

impl<R: Responder> Responses<R> {
    /// Sends the responses to the client's edge until the flow ends.
    async fn forward(self) {
        let Self { responder, sockets, socket, edge, machine, flow } = self;
        loop {
            match tokio::time::timeout(sockets.idle, socket.readable()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return,
                Err(_) => {
                    // This ends the flow, and with it this task, unless the client has sent something meanwhile.
                    sockets.lock().end_idle(clock::monotonic_ms());
                    continue;
                }
            }
            let received = BUFFER.with_borrow_mut(|buffer| {
                socket.try_recv(buffer).map(|length| Bytes::copy_from_slice(&buffer[..length]))
            });
            // The kernel reports ICMP errors about earlier datagrams, for example if the program was not
            // listening yet. They do not end the flow.
            let Ok(payload) = received else { continue };
            sockets.lock().record_response(&flow, clock::monotonic_ms());
            let response = ServiceDatagram { direction: Direction::ToClient, machine, flow, payload };
            responder.respond(NodeNumber(edge.load(Ordering::Relaxed)), &response);
        }
    }
}
