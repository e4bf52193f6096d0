//! Links each Machine to the hub of its network while it runs, and gives the router the packets that hubs divert.

use std::collections::BTreeMap;
use std::io::{self, Read as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use skein_cluster::interface::{self, Interface};
use skein_cluster::{BoxFuture, packet_batch};
use skein_model::NetworkId;
use skein_model::sixpn::PrivateAddress;
use skein_netlink::Netlink;
use skein_tun::offload;
use tokio::io::Interest;
use tokio::runtime::Handle;
use tokio::sync::{Mutex, watch};
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

use super::machine_end::MachineEnd;
use super::namespace::{Hub, HubNamespace};
use super::table::Hubs;
use crate::delivery::Delivery;
use crate::packets::packet;

/// The number of packets or whole frames after which the task that reads a hub's interface yields to others.
const BURST: usize = 64;
/// How often, and with which pause, a new link is asked whether it runs.
const LINK_POLLS: u32 = 1_000;
const LINK_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Makes and enters network namespaces, for which a process with several threads may lack the rights.
pub trait Namespaces: Send + Sync {
    fn make_hub(&self) -> BoxFuture<'_, io::Result<HubNamespace>>;

    /// Opens a socket in the network namespace of a Machine. `None` if that namespace was not prepared for a link.
    fn enter<'a>(&'a self, machine: &'a OwnedFd) -> BoxFuture<'a, io::Result<Option<Netlink>>>;
}

/// Routes a frame of a Machine, and returns in how many pieces.
pub(crate) type RouteFrame = Arc<dyn Fn(&Interface, &mut [u8]) -> usize + Send + Sync>;

pub(crate) struct HubLinks {
    hubs: Arc<Hubs>,
    delivery: Arc<Delivery>,
    namespaces: Box<dyn Namespaces>,
    /// The run of each Machine that has a link. One link is made or removed at a time, under this lock.
    linked: Mutex<BTreeMap<PrivateAddress, Weak<Interface>>>,
    /// Changes when a Machine is attached.
    attached: watch::Sender<()>,
    has_warned: AtomicBool,
    /// Its tasks end with the interface of their Machine, or with their hub.
    runtime: Handle,
}

impl HubLinks {
    pub(crate) fn new(hubs: Arc<Hubs>, delivery: Arc<Delivery>, namespaces: Box<dyn Namespaces>) -> Self {
        Self {
            hubs,
            delivery,
            namespaces,
            linked: Mutex::default(),
            attached: watch::Sender::new(()),
            has_warned: false.into(),
            runtime: Handle::current(),
        }
    }

    /// Links a Machine that the router has attached, as soon as another Machine of its network runs on this node.
    pub(crate) fn add(
        self: &Arc<Self>,
        machine: PrivateAddress,
        interface: &Arc<Interface>,
        route: RouteFrame,
    ) {
        let removed = interface.removed();
        let interface = Arc::downgrade(interface);
        let this = Arc::clone(self);
        self.attached.send_replace(());
        self.runtime.spawn(async move {
            if removed.run_until_cancelled(this.until_neighbour(machine)).await.is_none() {
                return;
            }
            match this.link(machine, &interface, route).await {
                Ok(()) => removed.cancelled().await,
                // The Machine has stopped meanwhile.
                Err(_) if removed.is_cancelled() => {}
                Err(error) => this.report(machine, &error),
            }
            this.unlink(machine, &interface).await;
        });
    }

    async fn until_neighbour(&self, machine: PrivateAddress) {
        let mut attached = self.attached.subscribe();
        while !self.delivery.has_neighbour(machine) && attached.changed().await.is_ok() {}
    }

    /// The reason is usually the host's, and so the same for all Machines.
    fn report(&self, machine: PrivateAddress, error: &io::Error) {
        const TEXT: &str =
            "the kernel can't forward the packets of a Machine, so the node does, which is slower";
        let address = machine.address();
        if self.has_warned.swap(true, Ordering::Relaxed) {
            tracing::debug!(%address, %error, "{TEXT}");
        } else {
            tracing::warn!(%address, %error, "{TEXT}");
        }
    }

    async fn link(
        &self,
        machine: PrivateAddress,
        run: &Weak<Interface>,
        route: RouteFrame,
    ) -> io::Result<()> {
        let mut linked = self.linked.lock().await;
        let namespace = run.upgrade().ok_or(io::ErrorKind::NotFound)?.namespace()?;
        let Some(netlink) = self.namespaces.enter(&namespace).await? else { return Ok(()) };
        linked.insert(machine, Weak::clone(run));
        if !self.hubs.contains(machine.network) {
            self.start_hub(machine.network, route).await?;
        }

        let hubs = Arc::clone(&self.hubs);
        let end = MachineEnd { machine, netlink };
        spawn_blocking(move || connect(&hubs, &end, &namespace).or_else(|error| end.remove().and(Err(error))))
            .await?
    }

    async fn unlink(&self, machine: PrivateAddress, run: &Weak<Interface>) {
        let mut linked = self.linked.lock().await;
        // The next run of the Machine may have taken its port.
        if !linked.get(&machine).is_some_and(|linked| linked.ptr_eq(run)) {
            return;
        }
        linked.remove(&machine);
        let hubs = Arc::clone(&self.hubs);
        if let Err(error) = spawn_blocking(move || hubs.close_port(machine)).await {
            tracing::debug!(%error, "the port of a Machine was not closed");
        }
    }

    async fn start_hub(&self, network: NetworkId, route: RouteFrame) -> io::Result<()> {
        let namespace = self.namespaces.make_hub().await?;
        let removed = CancellationToken::new();
        let reader = removed.clone().drop_guard();
        let (hub, device) = spawn_blocking(|| Hub::new(namespace, reader)).await??;
        self.hubs.insert(network, hub);

        let hubs = Arc::clone(&self.hubs);
        let delivery = Arc::clone(&self.delivery);
        self.runtime.spawn(async move {
            let reading = read_diverted(device, &delivery, route);
            if let Some(Err(error)) = removed.run_until_cancelled(reading).await {
                tracing::error!(%error, "a hub can't be read and is removed; the node forwards its packets");
                hubs.remove(network);
            }
        });
        Ok(())
    }
}

/// Makes the link of a Machine, in an order that loses no packet. Blocks.
fn connect(hubs: &Hubs, end: &MachineEnd, namespace: &OwnedFd) -> io::Result<()> {
    let network = end.machine.network;
    // Some libraries derive unique ids from a hardware address. The first byte marks it as locally administered.
    let mut hardware_address = [0x02; 6];
    fastrand::fill(&mut hardware_address[1..]);

    // The kernel may still be removing the hub of an earlier process.
    end.remove()?;
    let port = hubs.with(network, |hub| hub.add_link(namespace.as_fd(), hardware_address))?;
    end.bring_up(hardware_address)?;
    for _ in 0..LINK_POLLS {
        if hubs.with(network, |hub| hub.is_running(port))? {
            hubs.open_port(end.machine, port);
            return end.add_route();
        }
        std::thread::sleep(LINK_POLL_INTERVAL);
    }
    Err(io::ErrorKind::TimedOut.into())
}

async fn read_diverted(device: OwnedFd, delivery: &Delivery, route: RouteFrame) -> io::Result<()> {
    let device = interface::watch_device(device)?;
    let mut buffer = vec![0; offload::MAX_FRAME];
    let mut route_burst = |mut device: &std::fs::File| {
        let mut count = 0;
        while count < BURST {
            let length = device.read(&mut buffer)?;
            let frame = &mut buffer[..length];
            // The hub has checked the source.
            let sender = frame.get(offload::HEADER..).and_then(packet::private_source);
            let interface = sender.and_then(|sender| delivery.interface(sender));
            count += interface.map_or(1, |interface| route(&interface, frame));
        }
        Ok(())
    };
    loop {
        device.async_io(Interest::READABLE, |device| packet_batch::run(|| route_burst(device))).await?;
        tokio::task::yield_now().await;
    }
}
