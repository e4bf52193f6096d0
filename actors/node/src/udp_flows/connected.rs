//! A UDP flow with a socket of its own, which hears only its destination.

use std::cell::RefCell;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use bytes::Bytes;
use skein_cluster::BoxFuture;
use skein_model::udp::MAX_PAYLOAD;
use skein_wireguard::{UdpEvent, UdpFlow};
use tokio::io::Interest;
use tokio::net::UdpSocket;

thread_local! {
    /// The read buffer of a thread. A buffer per socket would take memory while the socket is idle.
    static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; MAX_PAYLOAD]);
}

/// Takes a datagram that waits at the socket, and returns it with its sender.
pub(super) fn try_receive(socket: &UdpSocket) -> io::Result<(SocketAddr, Bytes)> {
    BUFFER.with_borrow_mut(|buffer| {
        socket
            .try_recv_from(buffer)
            .map(|(length, sender)| (sender, Bytes::copy_from_slice(&buffer[..length])))
    })
}

/// The address with which a socket lets the kernel choose its source for `to`.
pub(super) fn any_source(to: SocketAddr) -> IpAddr {
    if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() }
}

struct ConnectedFlow(UdpSocket);

/// Opens a flow to `to`, from `source` if there is one.
pub(crate) async fn open(source: Option<IpAddr>, to: SocketAddr) -> io::Result<Box<dyn UdpFlow>> {
    let socket = UdpSocket::bind((source.unwrap_or(any_source(to)), 0)).await?;
    socket.connect(to).await?;
    Ok(Box::new(ConnectedFlow(socket)))
}

impl UdpFlow for ConnectedFlow {
    fn send<'a>(&'a mut self, payload: &'a [u8]) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async { self.0.send(payload).await.map(drop) })
    }

    fn receive(&mut self) -> BoxFuture<'_, io::Result<UdpEvent>> {
        Box::pin(async {
            loop {
                if self.0.ready(Interest::READABLE | Interest::ERROR).await?.is_error() {
                    return Err(self.0.take_error()?.unwrap_or(io::ErrorKind::ConnectionRefused.into()));
                }
                match try_receive(&self.0) {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                    received => {
                        return received.map(|(_, payload)| UdpEvent::Datagram { other_port: None, payload });
                    }
                }
            }
        })
    }
}
