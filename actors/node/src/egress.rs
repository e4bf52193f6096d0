//! Static egress addresses: a Machine to which the cluster store has given a pair of them connects to other hosts from
//! these addresses only.
//!
//! The node whose server has the pair opens the connections, also those of Machines on other nodes of its region, which
//! reach it through the backhaul (`relay`). If it cannot be reached, the connections fail, and `reachability` adds
//! an event to the Machines. `assignments` assigns pairs to Machines. `node_address` finds the address for Machines
//! without a pair.

pub(super) mod assignments;
mod node_address;
pub(super) mod reachability;
mod relay;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket as StdUdpSocket};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use imbl::OrdMap;
use skein_cluster::BoxFuture;
use skein_cluster::backhaul::Backhaul;
use skein_descriptors::{self as descriptors, DescriptorUse};
use skein_entropy::Entropy;
use skein_machine::EgressAddresses;
use skein_model::facts::{AddressPair, Command, EgressAssignment, EgressPair, FAILOVER_LEVEL, Facts};
use skein_model::isolation::Isolation;
use skein_model::record::MachineRecord;
use skein_model::wire::{EgressOffer, OutboundDatagrams};
use skein_model::{AppId, MachineId, NodeNumber, Random as _};
use skein_splice::Stream;
use skein_storage::cluster_store::ClusterStore;
use skein_wireguard::UdpFlow;
use tokio::sync::watch;

use super::outside_address;
use super::udp_flows::nat::{InnerSocket, Nat};

/// The longest wait until this node knows which pair a new Machine has.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
/// An address of no host, from the documentation prefix of RFC 9637. Only the route to it matters.
const ELSEWHERE: Ipv6Addr = Ipv6Addr::new(0x3fff, 0, 0, 0, 0, 0, 0, 1);

/// The static egress addresses of a node. Clones share them.
#[derive(Clone)]
pub struct Egress {
    pub(super) own: NodeNumber,
    pub(super) cluster_store: ClusterStore,
    pub(super) backhaul: Backhaul,
    /// The addresses of this server that apps can get: `egress_addresses` in the configuration.
    pub(super) pool: Arc<[AddressPair]>,
    pub(super) isolation: Isolation,
    pub(super) nat: Nat,
    /// The records of this node's Machines, which start after this value is made.
    pub(super) records: Arc<OnceLock<watch::Receiver<OrdMap<MachineId, MachineRecord>>>>,
    /// Why connections can't leave from pairs of this region, by their IPv4 address.
    pub(super) problems: watch::Sender<BTreeMap<Ipv4Addr, String>>,
}

impl std::fmt::Debug for Egress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Egress").field("pool", &self.pool).finish_non_exhaustive()
    }
}

/// A connection to another host.
pub(super) struct OutsideConnection {
    pub(super) stream: Box<dyn Stream>,
    /// The address that the other host sees.
    pub(super) source: SocketAddr,
}

impl Egress {
    /// What this node offers to apps of its region.
    pub fn offer(&self) -> EgressOffer {
        let mut offer = EgressOffer { pairs: Vec::new(), missing: Vec::new(), isolation: self.isolation };
        for pair in self.pool.iter() {
            let missing = missing_addresses(pair);
            if missing.is_empty() {
                offer.pairs.push(*pair);
            }
            offer.missing.extend(missing);
        }
        offer
    }

    /// Logs the configured addresses that this server does not have.
    pub(super) fn check_pool(&self) {
        let missing = self.offer().missing;
        if !missing.is_empty() {
            tracing::warn!(
                ?missing,
                "no interface has these addresses of `egress_addresses`, so apps can't use them; add them with `ip addr add`"
            );
        }
    }

    /// Connects a Machine of this node to another host: from its pair, or from the address of this node if it has
    /// none.
    ///
    /// # Errors
    /// If the other host or the node of the pair can't be reached.
    pub(super) async fn connect(
        &self,
        machine: Option<MachineId>,
        to: SocketAddr,
    ) -> io::Result<OutsideConnection> {
        match self.pair_of(machine) {
            Some((machine, pair)) if pair.node != self.own => self.connect_remote(machine, &pair, to).await,
            pair => self.connect_here(pair.map(|(_, pair)| pair.addresses), to).await,
        }
    }

    /// Connects a Machine of this node to another host, and returns the source address that the
    /// other host sees.
    ///
    /// # Errors
    /// As for the Machine's own connections.
    pub async fn source_address(&self, machine: MachineId, to: SocketAddr) -> io::Result<SocketAddr> {
        self.connect(Some(machine), to).await.map(|connection| connection.source)
    }

    /// Whether a Machine may have a connection from an address of this node: one of its pair, or one that no app can get.
    pub(super) fn permits_source(&self, machine: Option<MachineId>, source: IpAddr) -> bool {
        !self.is_reserved(source)
            || self.pair_of(machine).is_some_and(|(_, pair)| pair.addresses.source_for(source) == source)
    }

    /// As [`Self::connect`], by UDP.
    ///
    /// # Errors
    /// If the node of the pair can't be reached, or no route leads to `to`.
    pub(super) async fn open_udp(
        &self,
        machine: Option<MachineId>,
        inner: InnerSocket,
        to: SocketAddr,
    ) -> io::Result<Box<dyn UdpFlow>> {
        match self.pair_of(machine) {
            Some((machine, pair)) if pair.node != self.own => {
                self.open_remote_udp(
                    pair.node,
                    OutboundDatagrams { machine, from: inner.1, to, is_service: false },
                )
                .await
            }
            pair => self.open_udp_here(pair.map(|(_, pair)| pair.addresses), inner, to),
        }
    }

    /// Returns the loopback address that stands for a Machine's pair in a testbed, after asking the node of the pair
    /// whether it is in service. `None` if the Machine has no such pair.
    ///
    /// # Errors
    /// If the node of the pair can't be reached. Any node of a testbed could bind the address, but on servers the
    /// connection would fail.
    pub(super) async fn check_stand_in(&self, machine: MachineId) -> io::Result<Option<IpAddr>> {
        let facts = self.cluster_store.state();
        let Some((_, pair)) = self.pair_of(Some(machine)).filter(|(_, pair)| pair.addresses.is_simulated())
        else {
            return Ok(None);
        };
        reachability::check(self, &facts, &pair).await?;
        Ok(Some(pair.addresses.v4.into()))
    }

    fn pair_of(&self, machine: Option<MachineId>) -> Option<(MachineId, Arc<EgressPair>)> {
        let machine = machine?;
        let facts = self.cluster_store.state();
        let assigned = facts.egress_of_machine(machine).map(|pair| pair.app);
        let app = assigned.or_else(|| Some(self.records.get()?.borrow().get(&machine)?.app))?;
        self.choose(&facts, app, machine).map(|pair| (machine, Arc::clone(pair)))
    }

    /// The pair of a Machine of this node. Connections use it before the cluster store has recorded it, so a pair of this
    /// node needs no quorum. The node of any other pair waits for the record.
    fn choose<'f>(&self, facts: &'f Facts, app: AppId, machine: MachineId) -> Option<&'f Arc<EgressPair>> {
        let problems = self.problems.borrow();
        facts.choose_egress(app, machine, self.own, |pair| !problems.contains_key(&pair.addresses.v4))
    }

    /// The command that records a Machine's pair. Nodes of earlier versions know only one that chooses by chance.
    fn assignment(&self, facts: &Facts, machine: MachineId, pair: &EgressPair) -> Command {
        let app = pair.app;
        if facts.level() >= FAILOVER_LEVEL {
            Command::UseEgress {
                app,
                assignment: EgressAssignment { machine, node: self.own, v4: pair.addresses.v4 },
            }
        } else {
            let random = Entropy::default().next_u64() as u32;
            Command::AssignEgress { app, node: self.own, machines: [machine].into(), random }
        }
    }

    async fn connect_here(&self, pair: Option<AddressPair>, to: SocketAddr) -> io::Result<OutsideConnection> {
        let to = outside_address::check(to)?;
        let stream = match self.source(pair, to.ip())? {
            Some(source) => descriptors::connect_from(source, to, DescriptorUse::Client).await?,
            None => descriptors::connect(to, DescriptorUse::Client).await?,
        };
        Ok(OutsideConnection { source: stream.local_addr()?, stream: Box::new(stream) })
    }

    fn open_udp_here(
        &self,
        pair: Option<AddressPair>,
        inner: InnerSocket,
        to: SocketAddr,
    ) -> io::Result<Box<dyn UdpFlow>> {
        let to = SocketAddr::new(to.ip().to_canonical(), to.port());
        let is_own = match outside_address::check(to) {
            Ok(_) => false,
            Err(_) if outside_address::is_own(to.ip())? => true,
            Err(error) => return Err(error),
        };
        self.nat.open(inner, self.source(pair, to.ip())?, to, is_own)
    }

    /// The address that a connection from this node is bound to; `None` to let the kernel choose.
    fn source(&self, pair: Option<AddressPair>, to: IpAddr) -> io::Result<Option<IpAddr>> {
        // Stand-ins are loopback addresses, which no other host could answer.
        if let Some(pair) = pair.filter(|pair| !pair.is_simulated()) {
            return Ok(Some(pair.source_for(to)));
        }
        if self.pool.iter().all(AddressPair::is_simulated) {
            return Ok(None);
        }
        node_address::source_for(to, |ip| self.is_reserved(ip)).map(Some)
    }

    /// Whether an app has the address, or can get it from this node.
    fn is_reserved(&self, ip: IpAddr) -> bool {
        let facts = self.cluster_store.state();
        let allocated = facts.egress().map(|pair| &pair.addresses);
        self.pool.iter().chain(allocated).any(|pair| pair.source_for(ip) == ip)
    }
}

impl EgressAddresses for Egress {
    fn assign(&self, machine: MachineId, app: AppId) -> BoxFuture<'static, Result<(), String>> {
        let this = self.clone();
        Box::pin(async move {
            let facts = this.cluster_store.state();
            let Some(pair) = this.choose(&facts, app, machine).filter(|pair| pair.machine.is_none()) else {
                return Ok(());
            };
            if this.isolation == Isolation::Portable {
                return Err(format!(
                    "the app has static egress addresses in this region, and {PORTABLE_HAS_NO_EGRESS}"
                ));
            }
            let command = this.assignment(&facts, machine, pair);
            let (_, index) = this.cluster_store.propose(command).await.map_err(|error| error.to_string())?;
            let mut applied = this.cluster_store.watch();
            let caught_up = applied.wait_for(|(applied, _)| *applied >= index);
            match tokio::time::timeout(CATCH_UP_TIMEOUT, caught_up).await {
                Ok(Ok(_)) => Ok(()),
                Ok(Err(_)) | Err(_) => {
                    Err("this node does not follow the cluster store; try again".to_owned())
                }
            }
        })
    }

    fn public_ip(&self, machine: MachineId) -> Option<Ipv6Addr> {
        let pair = self.pair_of(Some(machine)).map(|(_, pair)| pair.addresses.v6);
        pair.or_else(|| match node_address::source_for(ELSEWHERE.into(), |ip| self.is_reserved(ip)) {
            Ok(IpAddr::V6(source)) if !source.is_loopback() => Some(source),
            Ok(_) | Err(_) => None,
        })
    }
}

/// Why `portable` Machines can't have static egress addresses.
pub const PORTABLE_HAS_NO_EGRESS: &str = "this node's Machines can't use static egress addresses: with the \
    isolation `portable` they connect from the node's address (`skein doctor` shows what `netns` needs)";

/// The addresses of the pair that no interface of this server has.
fn missing_addresses(pair: &AddressPair) -> Vec<IpAddr> {
    if pair.is_simulated() {
        return Vec::new();
    }
    let addresses = [IpAddr::V4(pair.v4), IpAddr::V6(pair.v6)];
    addresses.into_iter().filter(|ip| StdUdpSocket::bind((*ip, 0)).is_err()).collect()
}
