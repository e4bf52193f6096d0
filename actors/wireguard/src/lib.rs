//! The private network of Machines: the router of a node, the WireGuard tunnels to other nodes and to users'
//! laptops, and connections that leave the network.
//!
//! `crate::packets::packet` decides how a packet is handled, and this crate carries out the decision.
//! Both ends of a tunnel check the source address of each packet: it must belong to a Machine of the other
//! node or to a WireGuard peer, unless the other node relays the packet for a third one. The modules form
//! layers. Each imports only from those below it:
//!
//! | module | what it does |
//! |---|---|
//! | `router` | decides about each packet |
//! | `flows`, `link_probes` | connections that end at this node; whether the tunnels to other nodes work |
//! | `kernel` | ends connections in Linux's TCP, in a network namespace of the node |
//! | `faults` | the faults that `skein chaos` injects between apps |
//! | `hub` | lets the kernel forward packets between the Machines of this node |
//! | `size_probes` | the largest packet that each tunnel carries |
//! | `delivery` | delivers packets to Machines, peers and other nodes |
//! | `peer_actor` | the actor of each node and laptop that may have a tunnel |
//! | `mesh`, `peers` | the tunnels; where users' laptops are |
//! | `policies`, `flow_table` | network policies; the open connections |
//! | `service_clients`, `session`, `stack` | the clients of UDP services; the handshakes of a tunnel; TCP in user space |
//! | `endpoints`, `outcome`, `outside` | remote sides of tunnels; outcomes; the interface to the binary |

pub mod packets;

mod delivery;
mod endpoints;
mod faults;
mod flow_table;
mod flows;
mod hub;
mod kernel;
mod link_probes;
mod mesh;
mod outcome;
mod outside;
mod peer_actor;
mod peers;
mod policies;
mod router;
mod service_clients;
mod session;
mod size_probes;
mod stack;
mod stand_in;

pub use endpoints::{MeshSecret, TunnelEndpoint, TunnelRemote};
pub use hub::{HUB_DEVICE, HubNamespace, Namespaces};
pub use kernel::{KeptConnection, TcpNamespace, layout};
pub use mesh::Mesh;
pub use outside::{OutboundFlow, OutsideNetwork, SocketServer, UdpEvent, UdpFlow};
pub use peers::{NodePeer, Peer};
pub use policies::Filters;
pub use router::{KernelPaths, PacketRouter};
pub use size_probes::TunnelTest;
